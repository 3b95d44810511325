"""Drives a real supervisor process and its cluster from a test."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable
from functools import cached_property

from kvtop.linux.procfs import process_exists
from kvtop.util.http_client import HttpError
from kvtop.workload.clerk.clerk import Cluster
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.status import NodeReport
from kvtop.workload.supervisor.protocol import (
    Command,
    Event,
    Serving,
    Start,
    Started,
    Stop,
    event_from_json,
    to_json,
)
from tests.collectors.helpers import of_kind, until
from tests.workload.fetch_status import fetch_status

PATIENCE = 40.0
"""The timeout in seconds for anything that must eventually happen. It is long because CI hosts are
busy."""


class SupervisedCluster:
    """An async context manager that runs a cluster under a real supervisor process.

    For kvtop's own store, entering waits for a leader.
    """

    def __init__(self, start: Start | None) -> None:
        self.start = start
        self.events: list[Event] = []
        self.process: asyncio.subprocess.Process
        self._reader: asyncio.Task[None]

    async def __aenter__(self) -> SupervisedCluster:
        self.process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "kvtop.workload.supervisor.main",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,
            limit=1 << 20,
        )
        self._reader = asyncio.create_task(self._read())
        if self.start is not None:
            self.send(self.start)
            await self.wait_for(Serving if self.start.cluster == "raft" else Started)
        return self

    async def __aexit__(self, *error: object) -> None:
        if "connections" in vars(self):
            await self.connections.close()
        if self.process.returncode is None:
            self.send(Stop())
        await asyncio.wait_for(self.process.wait(), PATIENCE)
        await self._reader

    def send(self, command: Command) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(to_json(command).encode() + b"\n")

    async def wait_for[E: Event](
        self, kind: type[E], accept: Callable[[E], bool] = lambda event: True, since: int = 0
    ) -> E:
        """Wait for the first matching event at or after position ``since``, and return it."""

        def first_match() -> E | None:
            return next(filter(accept, of_kind(self.events[since:], kind)), None)

        return await until(first_match, PATIENCE)

    def all[E: Event](self, kind: type[E]) -> list[E]:
        return of_kind(self.events, kind)

    @property
    def pids(self) -> list[int]:
        return [event.pid for event in self.all(Started)]

    def started(self, name: str) -> Started:
        return [event for event in self.all(Started) if event.name == name][-1]

    @cached_property
    def connections(self) -> Cluster:
        nodes = {e.name: e.port for e in self.all(Started) if e.port is not None}
        return Cluster({int(n[4:]): NodeAddress("127.0.0.1", port) for n, port in nodes.items()})

    async def _fetch_report(self, name: str) -> NodeReport:
        """Fetch a node's status once. Raises HttpError if the node does not respond."""
        port = self.started(name).status_port
        assert port is not None
        return await fetch_status("127.0.0.1", port, 2.0)

    async def report(self, name: str) -> NodeReport:
        """Wait until a node responds, and return its status. It may start after the others."""
        return await self.wait_report(name, lambda report: True)

    async def leader(self, other_than: str = "") -> NodeReport:
        """Wait until there is a leader, and return the status of the one with the highest term."""
        async with asyncio.timeout(PATIENCE):
            while True:
                reports = []
                for name in {e.name for e in self.all(Started) if e.kind == "node"}:
                    with contextlib.suppress(HttpError):
                        reports.append(await self._fetch_report(name))
                leaders = [r for r in reports if r.role == "leader" and r.name != other_than]
                if leaders:
                    return max(leaders, key=lambda report: report.term)
                await asyncio.sleep(0.05)

    async def wait_report(self, name: str, accept: Callable[[NodeReport], bool]) -> NodeReport:
        """Poll a node until its status satisfies ``accept``, and return that status."""
        async with asyncio.timeout(PATIENCE):
            while True:
                with contextlib.suppress(HttpError):
                    if accept(report := await self._fetch_report(name)):
                        return report
                await asyncio.sleep(0.05)

    async def _read(self) -> None:
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            self.events.append(event_from_json(line))


async def wait_all_gone(pids: list[int]) -> None:
    """Wait until none of the processes exists."""
    await until(lambda: not any(map(process_exists, pids)), PATIENCE)
