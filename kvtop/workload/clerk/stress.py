"""A process of stress clients that runs until it is stopped: ``python -m ...clerk.stress TASK``.

The supervisor starts it with the JSON task from `plan.client_commands`, and changes its target rate
through standard input. After each interval it prints one JSON object (see `_report`). Intervals end
at multiples of their length on CLOCK_MONOTONIC, so the results of several processes can be summed.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import uvloop

from kvtop.util.async_tasks import cancel
from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.util.process import die_with_parent
from kvtop.util.signals import not_ignored
from kvtop.workload.clerk.clerk import (
    ATTEMPT_SECONDS,
    Backoff,
    Clerk,
    ClerkError,
    Cluster,
    DeadlinePassed,
    Refused,
)
from kvtop.workload.clerk.load import Client, Load, Mix
from kvtop.workload.etcd import api
from kvtop.workload.rpc.addresses import NodeAddress, parse_peers
from kvtop.workload.supervisor.control import listen_for_commands
from kvtop.workload.supervisor.protocol import MAX_BACKLOG_SECONDS, Command, SetLoad
from kvtop.workload.tracing import RequestTracer, write_trace

_TRACER_TICK_SECONDS = 0.1
_DEADLINE_SECONDS = 5.0
_ERROR_LOG_SECONDS = 1.0
"""The minimum time between two logged errors. A broken cluster causes thousands of them."""
_TIMER_SLACK_SECONDS = 0.001
"""Extra time to sleep before a report, because the event loop's timers can fire this much too
early."""


class EtcdClient:
    """An etcd client that uses one member until a request fails, and then the next.

    Client N starts at member N, which spreads the clients. Followers forward writes to the leader.
    A request without a response is retried, which is harmless because puts are idempotent here.
    """

    def __init__(self, members: Sequence[NodeAddress], number: int) -> None:
        self._members = members
        self._member = number % len(members)
        self._connection = self._connect()

    async def get(self, key: bytes) -> None:
        """Read a key."""
        await self._retry(lambda connection: api.get(connection, key, ATTEMPT_SECONDS))

    async def put(self, key: bytes, value: bytes) -> None:
        """Write a key."""
        await self._retry(lambda connection: api.put(connection, key, value, ATTEMPT_SECONDS))

    def _connect(self) -> HttpConnection:
        address = self._members[self._member]
        return HttpConnection(address.host, address.port)

    async def _retry(self, send: Callable[[HttpConnection], Awaitable[None]]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _DEADLINE_SECONDS
        backoff = Backoff()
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
                if loop.time() + backoff.seconds >= deadline:
                    message = f"no result within {_DEADLINE_SECONDS:g} s: {error}"
                    raise DeadlinePassed(message) from None
            await backoff.sleep()


class TargetRate:
    """Holds the target request rate of all client processes, and gives this process its share."""

    def __init__(self, load: Load, total_clients: int) -> None:
        self.total = 0.0
        self._load = load
        self._share = load.mix.clients / total_clients

    def apply(self, command: Command) -> None:
        """Change the rate if the supervisor's command asks for that."""
        if isinstance(command, SetLoad):
            self.total = command.rate
            self._load.set_rate(command.rate * self._share)


async def _run(task: dict[str, Any]) -> None:
    stopping = asyncio.Event()
    for number in not_ignored(signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    targets = parse_peers(task["targets"])
    cluster, members = Cluster(targets), list(targets.values())

    def connect(number: int) -> Client:
        if task["cluster"] == "etcd":
            return EtcdClient(members, number)
        return Clerk(cluster, deadline=_DEADLINE_SECONDS)

    load = Load(Mix(**task["mix"]), connect, _ErrorLog().write, MAX_BACKLOG_SECONDS)
    target = TargetRate(load, task["total_clients"])
    target.apply(SetLoad(task["total_rate"]))
    listen_for_commands(target.apply)
    if task["trace"]:
        load.tracer = RequestTracer(write_trace)
        _tick(load.tracer, time.monotonic())
    clients = asyncio.create_task(load.run())
    reports = asyncio.create_task(_report(load, target, task["interval"]))
    await stopping.wait()
    await cancel(clients, reports)
    await cluster.close()


def _tick(tracer: RequestTracer, due: float) -> None:
    now = time.monotonic()
    tracer.tick(due, now)
    next_due = now + _TRACER_TICK_SECONDS
    asyncio.get_running_loop().call_later(_TRACER_TICK_SECONDS, _tick, tracer, next_due)


def next_interval_end(last_end: float, now: float, interval: float) -> float:
    """Return when the next reporting interval ends, skipping any that were missed in a pause.

    Intervals end at multiples of ``interval``.
    """
    return max(last_end + interval, (now // interval + 1) * interval)


async def _report(load: Load, target: TargetRate, interval: float) -> None:
    ended = time.monotonic()
    due = ended - ended % interval
    while True:
        due = next_interval_end(due, time.monotonic(), interval)
        await asyncio.sleep(max(0.0, due - time.monotonic()) + _TIMER_SLACK_SECONDS)
        began, ended = ended, time.monotonic()
        counts = load.take_counts()
        line = {
            "event": "interval",
            "time": ended,
            "interval": ended - began,
            "errors": counts.errors,
            "reads": counts.reads.to_json(),
            "writes": counts.writes.to_json(),
            "clients": load.mix.clients,
            "target_rate": target.total,
            "is_traced": load.tracer is not None,
        }
        sys.stdout.write(json.dumps(line, separators=(",", ":")) + "\n")
        sys.stdout.flush()


class _ErrorLog:
    def __init__(self) -> None:
        self._last_written = 0.0

    def write(self, error: ClerkError) -> None:
        now = time.monotonic()
        if now - self._last_written >= _ERROR_LOG_SECONDS:
            self._last_written = now
            print(f"WARNING: {error}", file=sys.stderr, flush=True)


def main() -> int:
    """Run the clients until SIGTERM or SIGINT, and return the exit code."""
    task = json.loads(sys.argv[1])
    die_with_parent(task["parent"])
    uvloop.run(_run(task))
    return 0


if __name__ == "__main__":
    sys.exit(main())
