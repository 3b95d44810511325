"""The session whose collectors run on other machines."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.config.values import Address, host_labels
from kvtop.events import Event
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.remote.collectors import MultiHostCollectors, RemoteCollectors
from kvtop.remote.connection import AgentCallFailed, ConnectionFailed
from kvtop.remote.host import Host
from kvtop.remote.merging import Merger
from kvtop.remote.messages import ErrorKind
from kvtop.session.base import Session
from kvtop.session.errors import StartError
from kvtop.session.recorder import open_recorder
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util.async_tasks import cancel

if TYPE_CHECKING:
    from kvtop.workload.external.monitor import ExternalStore

_SLOW_HOST_TIMEOUT = 3.0
"""How long to delay the start for the remaining hosts, once one host has responded."""


class RemoteSession(Session):
    """A run on one or more ``--ssh`` hosts."""

    collectors: RemoteCollectors | MultiHostCollectors
    host_type: type[Host] = Host
    is_live = True

    def __init__(
        self, config: Config, reconnect: bool = False, own: ExternalStore | None = None
    ) -> None:
        """Prepare a session.

        With ``reconnect``, a lost connection is retried indefinitely; without it, the run on that
        host ends. ``own`` is an external cluster, whose hosts replace those of ``--ssh``.
        """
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
        self._is_multi_host = len(config.ssh) > 1
        self._names = host_labels(config.ssh) if self._is_multi_host else ()
        self._merger = Merger(self._names)
        self.hosts = [
            self.host_type(
                config,
                address,
                self._ring.table,
                partial(self._merge_and_emit, number) if self._is_multi_host else self.emit,
                reconnect=reconnect,
                name=self._names[number - 1] if self._is_multi_host else "",
                nodes=nodes.get(address),
            )
            for number, address in enumerate(config.ssh, 1)
        ]

    async def start(self) -> None:
        """Connect to the hosts. Raises StartError or UsageError if none can be profiled."""
        connecting = {host: asyncio.create_task(host.connect()) for host in self.hosts}
        try:
            infos = await self._wait_for_hosts(connecting)
        except BaseException:
            await cancel(*connecting.values())
            raise
        self.state = RunState(self._merge_infos(infos), self._ring)
        for host in self.hosts:
            host.attach_state(self.state)
        per_host = [host.collectors for host in self.hosts]
        if self._is_multi_host:
            self.collectors = MultiHostCollectors(per_host, self._names, self.state, self._merger)
        else:
            self.collectors = per_host[0]
        self.recorder = open_recorder(self.state, self.config)
        for host, task in connecting.items():
            host.start_forwarding(task)
        # Let each host report its status before the screen is first drawn.
        await asyncio.sleep(0)

    async def stop(self) -> None:
        """Close all connections, and finish the recording if there is one."""
        await asyncio.gather(*(host.stop() for host in self.hosts))
        if self.recorder is not None:
            await self.recorder.stop()

    def emit(self, event: Event) -> None:
        """Apply an event to the run state."""
        self.ended = all(host.ended for host in self.hosts)
        self.failed = all(host.failed for host in self.hosts)
        super().emit(event)

    @property
    def incomplete(self) -> bool:
        """Whether kvtop has given up on any host."""
        return any(host.failed for host in self.hosts)

    @property
    def epilogue(self) -> str:
        """The connection problems to print when kvtop exits."""
        return "; ".join(
            f"{host.name}: {host.exit_message}" if host.name else host.exit_message
            for host in self.hosts
            if host.exit_message
        )

    @property
    def banner(self) -> str:
        """The text for the header, which names the disconnected hosts."""
        outages = {host.name: host.outage for host in self.hosts if host.outage is not None}
        if not outages:
            return super().banner
        since = min(outages.values(), key=lambda outage: outage.since).time_of_day
        if not self._is_multi_host:
            return f" CONNECTION LOST {since} "
        return f"{super().banner} MISSING {', '.join(outages)} · {since} "

    async def _wait_for_hosts(self, tasks: dict[Host, asyncio.Task[RunInfo]]) -> list[RunInfo]:
        """Return the descriptions of the hosts that have connected. Raise if there are none."""
        pending = set(tasks.values())
        infos: list[RunInfo] = []
        while pending:
            self.waiting_for = ", ".join(host.name for host in tasks if tasks[host] in pending)
            # A session that reconnects can let slow hosts join later.
            timeout = _SLOW_HOST_TIMEOUT if infos and self._reconnect else None
            done, pending = await asyncio.wait(
                pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            infos += [task.result() for task in done if task.exception() is None]
        self.waiting_for = ""
        if not infos:
            raise _combine_errors([error for task in tasks.values() if (error := task.exception())])
        return infos

    def _merge_infos(self, infos: Sequence[RunInfo]) -> RunInfo:
        if not self._is_multi_host:
            return infos[0]
        names = ", ".join(self._names)
        python_frames = (info.python_frames for info in infos if info.python_frames != "off")
        return replace(
            infos[0],
            title=names,
            host=names,
            kernel=_join_distinct(info.kernel for info in infos),
            perf_version=_join_distinct(info.perf_version for info in infos),
            python_frames=next(python_frames, "off"),
            started=min(info.started for info in infos),
            cpus=min(info.cpus or 1 for info in infos),
            cpu=_join_distinct(info.cpu for info in infos),
            remote=names,
            hosts=self._names,
        )

    def _merge_and_emit(self, host_number: int, event: Event) -> None:
        merged = self._merger.merge(host_number, event)
        if merged is not None:
            self.emit(merged)


def _combine_errors(errors: Sequence[BaseException]) -> BaseException:
    """Return the exception to raise when every host has failed to start."""
    kinds = set()
    for error in errors:
        if isinstance(error, AgentCallFailed):
            kinds.add(error.kind)
        elif isinstance(error, ConnectionFailed):
            kinds.add(ErrorKind.FAILED)
        else:
            return error
    message = _join_distinct(map(str, errors), separator=" ")
    if ErrorKind.FAILED in kinds:
        return StartError(message)
    if kinds == {ErrorKind.NO_TARGET}:
        return NoTargetError(message)
    return UsageError(message)


def _join_distinct(texts: Iterable[str], separator: str = ", ") -> str:
    return separator.join(dict.fromkeys(texts))
