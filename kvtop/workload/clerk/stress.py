"""The process of stress clients: ``python -m kvtop.workload.clerk.stress JSON``.

The supervisor starts it, and `supervisor/plan.py` writes the JSON: addresses and the load.

Every interval it prints one JSON object: ``{"event": "interval", "time", "interval",
"operations", "errors", "reads", "writes", "clients", "target_rate", "latency": histogram}``.
Intervals end at multiples of their length on CLOCK_MONOTONIC, so that several processes can be
added up. The supervisor changes the target rate through standard input.
"""

from __future__ import annotations

import asyncio
import json
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import uvloop

from kvtop.util.async_tasks import cancel
from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.workload.clerk.clerk import (
    ATTEMPT_SECONDS,
    Clerk,
    ClerkError,
    Cluster,
    DeadlinePassed,
    Refused,
)
from kvtop.workload.clerk.load import Client, Load, Mix
from kvtop.workload.etcd import api
from kvtop.workload.process import die_with_parent
from kvtop.workload.rpc.peers import NodeAddress, parse_peers
from kvtop.workload.supervisor.control import listen_for_commands
from kvtop.workload.supervisor.protocol import Command, SetLoad
from kvtop.workload.tracing import Tracer, write_trace

_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.01, 0.3
_TICK_SECONDS, _DEADLINE_SECONDS = 0.1, 5.0
MAX_BACKLOG_SECONDS = 0.1
"""Short stalls are made up for, so that the target rate is met. After an outage, the burst adds at
most a fifth to one half-second interval."""


class EtcdClient:
    """A client of etcd that asks one member until that fails, then the next.

    Client N begins at member N, so the members share the clients; followers pass writes on to the
    leader. A write that got no answer is sent again, which makes no difference to a ``put``.
    """

    def __init__(self, members: Sequence[NodeAddress], number: int) -> None:
        self._members = members
        self._member = number % len(members)
        self._connection = self._connect()

    async def get(self, key: bytes) -> None:
        await self._retry(lambda connection: api.get(connection, key, ATTEMPT_SECONDS))

    async def put(self, key: bytes, value: bytes) -> None:
        await self._retry(lambda connection: api.put(connection, key, value, ATTEMPT_SECONDS))

    def _connect(self) -> HttpConnection:
        address = self._members[self._member]
        return HttpConnection(address.host, address.port)

    async def _retry(self, send: Callable[[HttpConnection], Awaitable[None]]) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + _DEADLINE_SECONDS
        pause = _MIN_PAUSE_SECONDS
        while True:
            try:
                await send(self._connection)
                return
            except api.EtcdRefused as error:
                raise Refused(str(error)) from None
            except HttpError as error:
                self._connection.close()
                self._member = (self._member + 1) % len(self._members)
                self._connection = self._connect()
                if loop.time() + pause >= end:
                    text = f"no result within {_DEADLINE_SECONDS:g} s: {error}"
                    raise DeadlinePassed(text) from None
            await asyncio.sleep(pause * random.uniform(0.5, 1.0))
            pause = min(2 * pause, _MAX_PAUSE_SECONDS)


class TargetRate:
    """The target of all client processes together, of which this process generates its share."""

    def __init__(self, load: Load, total_clients: int) -> None:
        self.total = 0.0
        self._load = load
        self._share = load.mix.clients / total_clients

    def apply(self, command: Command) -> None:
        if isinstance(command, SetLoad):
            self.total = command.rate
            self._load.set_rate(command.rate * self._share)


async def _run(task: dict[str, Any]) -> None:
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    targets = parse_peers(task["targets"])
    cluster, members = Cluster(targets), list(targets.values())

    def connect(number: int) -> Client:
        if task["cluster"] == "etcd":
            return EtcdClient(members, number)
        return Clerk(cluster, deadline=_DEADLINE_SECONDS)

    load = Load(Mix(**task["mix"]), connect, _log_error, MAX_BACKLOG_SECONDS)
    target = TargetRate(load, task["total_clients"])
    target.apply(SetLoad(task["total_rate"]))
    listen_for_commands(target.apply)
    if task["trace"]:
        tracer = Tracer(write_trace)
        load.slowest = tracer.slowest
        _tick(tracer, time.monotonic())
    clients = asyncio.create_task(load.run())
    reports = asyncio.create_task(_report(load, target, task["interval"]))
    await stopping.wait()
    await cancel(clients, reports)
    await cluster.close()


def _tick(tracer: Tracer, due: float) -> None:
    now = time.monotonic()
    tracer.tick(due, now)
    asyncio.get_running_loop().call_later(_TICK_SECONDS, _tick, tracer, now + _TICK_SECONDS)


def next_interval_end(last_end: float, now: float, interval: float) -> float:
    """Return when the next interval ends, a multiple of ``interval`` even after a long pause."""
    return max(last_end + interval, (now // interval + 1) * interval)


async def _report(load: Load, target: TargetRate, interval: float) -> None:
    ended = time.monotonic()
    due = ended - ended % interval
    while True:
        due = next_interval_end(due, time.monotonic(), interval)
        # The loop's timers may fire up to a millisecond early.
        await asyncio.sleep(max(0.0, due - time.monotonic()) + 0.001)
        before, ended = ended, time.monotonic()
        counts = load.take_counts()
        line = {
            "event": "interval",
            "time": ended,
            "interval": ended - before,
            "operations": counts.operations,
            "errors": counts.errors,
            "reads": counts.reads,
            "writes": counts.writes,
            "clients": load.mix.clients,
            "target_rate": target.total,
            "latency": counts.latency.to_json(),
        }
        sys.stdout.write(json.dumps(line, separators=(",", ":")) + "\n")
        sys.stdout.flush()


_last_error = 0.0


def _log_error(error: ClerkError) -> None:
    """At most one line a second: a broken cluster fails thousands of operations."""
    global _last_error
    now = time.monotonic()
    if now - _last_error >= 1.0:
        _last_error = now
        print(f"WARNING: {error}", file=sys.stderr, flush=True)


def main() -> int:
    task = json.loads(sys.argv[1])
    die_with_parent(task["parent"])
    uvloop.run(_run(task))
    return 0


if __name__ == "__main__":
    sys.exit(main())
