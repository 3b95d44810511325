"""The session whose collectors run on other machines."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.config.values import Address, host_labels
from kvtop.events import Event
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.remote.collectors import HostsCollectors, RemoteCollectors
from kvtop.remote.connection import AgentCallFailed, ConnectionFailed
from kvtop.remote.host import Host
from kvtop.remote.merging import Merger
from kvtop.session.base import Session, StartError
from kvtop.session.recorder import open_recorder
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util.async_tasks import cancel

if TYPE_CHECKING:
    from kvtop.workload.external.monitor import ExternalStore


class RemoteSession(Session):
    """``start`` connects and lets the agents begin; from then on their events arrive here.

    With ``reconnect`` a broken connection is made anew, as often as it takes. Without it, the run
    on that host has ended.
    """

    collectors: RemoteCollectors | HostsCollectors
    host_type: type[Host] = Host

    def __init__(
        self, config: Config, reconnect: bool = False, own: ExternalStore | None = None
    ) -> None:
        """``own`` is a user's own store: its hosts are watched, in place of those of --ssh."""
        nodes: dict[Address, dict[str, Any]] = {}
        if own is not None:
            # Imported only here, so that --attach has data sooner.
            from kvtop.remote.nodes import pack_store

            nodes = pack_store(own)
            config = replace(config, ssh=tuple(nodes))
        super().__init__(config)
        assert config.ssh
        self._reconnect = reconnect
        self._ring = SampleRing(StackTable())
        self._names = host_labels(config.ssh) if len(config.ssh) > 1 else ()
        self._merger = Merger(self._names)
        self.hosts = [
            self.host_type(
                config,
                address,
                self._ring.table,
                partial(self._take, number) if self._names else self.emit,
                reconnect=reconnect,
                name=self._names[number - 1] if self._names else "",
                nodes=nodes.get(address),
            )
            for number, address in enumerate(config.ssh, 1)
        ]

    async def start(self) -> None:
        tasks = {host: asyncio.create_task(host.connect()) for host in self.hosts}
        try:
            infos = await self._wait_for_answers(tasks)
        except BaseException:
            await cancel(*tasks.values())
            raise
        self.state = RunState(self._merge_infos(infos), self._ring)
        for host in self.hosts:
            host.prepare(self.state)
        by_host = [host.collectors for host in self.hosts]
        self.collectors = by_host[0]
        if self._names:
            self.collectors = HostsCollectors(by_host, self._names, self.state, self._merger)
        self.recorder = open_recorder(self.state, self.config)
        for host, task in tasks.items():
            host.go_on(task)
        # Each host reports its state before the screen is drawn.
        await asyncio.sleep(0)

    async def _wait_for_answers(self, tasks: dict[Host, asyncio.Task[RunInfo]]) -> list[RunInfo]:
        """Wait for the hosts to answer. Raises StartError or UsageError if none does."""
        waiting = set(tasks.values())
        infos: list[RunInfo] = []
        while waiting:
            self.waiting_for = ", ".join(host.name for host in tasks if tasks[host] in waiting)
            # Once one host has answered, late ones may still join, if connections are made anew.
            timeout = 3.0 if infos and self._reconnect else None
            done, waiting = await asyncio.wait(
                waiting, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            infos += [task.result() for task in done if task.exception() is None]
        self.waiting_for = ""
        if infos:
            return infos
        problems = [task.exception() for task in tasks.values()]
        for problem in problems:
            if not isinstance(problem, ConnectionFailed | AgentCallFailed) and problem is not None:
                raise problem
        kinds = {p.kind if isinstance(p, AgentCallFailed) else "failed" for p in problems}
        text = " ".join(dict.fromkeys(map(str, problems)))
        if "failed" in kinds:
            raise StartError(text)
        raise NoTargetError(text) if kinds == {"target"} else UsageError(text)

    def _merge_infos(self, infos: Sequence[RunInfo]) -> RunInfo:
        if not self._names:
            return infos[0]
        names = ", ".join(self._names)
        frames = dict.fromkeys(info.python_frames for info in infos)
        return replace(
            infos[0],
            title=names,
            host=names,
            kernel=", ".join(dict.fromkeys(info.kernel for info in infos)),
            perf_version=", ".join(dict.fromkeys(info.perf_version for info in infos)),
            python_frames=next((info for info in frames if info != "off"), "off"),
            started=min(info.started for info in infos),
            cpus=min(info.cpus or 1 for info in infos),
            cpu=", ".join(dict.fromkeys(info.cpu for info in infos)),
            remote=names,
            hosts=self._names,
        )

    async def stop(self) -> None:
        await asyncio.gather(*(host.stop() for host in self.hosts))
        if self.recorder is not None:
            await self.recorder.stop()

    def _take(self, number: int, event: Event) -> None:
        merged = self._merger.take(number, event)
        if merged is not None:
            self.emit(merged)

    def emit(self, event: Event) -> None:
        self.ended = all(host.ended for host in self.hosts)
        self.failed = all(host.failed for host in self.hosts)
        super().emit(event)

    @property
    def incomplete(self) -> bool:
        return any(host.failed for host in self.hosts)

    @property
    def epilogue(self) -> str:
        ended = [host for host in self.hosts if host.goodbye]
        return "; ".join(f"{h.name}: {h.goodbye}" if h.name else h.goodbye for h in ended)

    @property
    def banner(self) -> str:
        lost = [host for host in self.hosts if host.loss is not None]
        if not lost:
            return super().banner
        if not self._names:
            return lost[0].loss.banner if lost[0].loss is not None else ""
        since = min(host.loss.clock for host in lost if host.loss is not None)
        return f"{super().banner} MISSING {', '.join(host.name for host in lost)} · {since} "
