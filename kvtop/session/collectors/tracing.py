"""Traces threads and requests with BPF, and profiles the servers that slow requests wait for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvtop.collectors.peers.directory import PeerDirectory
from kvtop.collectors.source_code import SourceCollector
from kvtop.config.settings import Config
from kvtop.model.events import Health
from kvtop.model.state.run_state import RunState
from kvtop.session.collectors.tasks import CollectorTasks
lazy from kvtop.collectors.bpf.collector import BpfCollector
lazy from kvtop.collectors.privacy import ForeignProcesses
lazy from kvtop.session.upstreams import UpstreamProfiler


class Tracing:
    """Runs the BPF tracer, and profiles the upstream servers that it finds."""

    def __init__(
        self,
        config: Config,
        state: RunState,
        tasks: CollectorTasks,
        *,
        sources: SourceCollector,
        peers: Callable[[], PeerDirectory],
    ) -> None:
        self._config = config
        self._state = state
        self._tasks = tasks
        self._sources = sources
        self._peers = peers
        self.tracer: BpfCollector | None = None
        """The BPF collector. None before `launch`, or with ``--no-bpf``."""
        self._task: asyncio.Task[None] | None = None
        self.upstreams: UpstreamProfiler | None = None

    def launch(
        self,
        *,
        requests: bool,
        launcher: int = 0,
        unprofiled_pids: Sequence[int] = (),
        foreign_pids: ForeignProcesses | None = None,
    ) -> None:
        """Start tracing the targets' threads, and any processes that the PID ``launcher`` starts.

        With ``requests``, also measure requests and profile the servers that they wait for.
        ``unprofiled_pids`` are the processes beyond the limit on targets, whose requests are still
        counted. The requests of ``foreign_pids``, which belong to other users, are not.
        """
        config, targets = self._config, tuple(self._state.targets.values())
        if requests and (config.no_bpf or config.no_requests):
            option = "--no-bpf" if config.no_bpf else "--no-requests"
            reason = f"Requests are not measured: {option} is set."
            self._tasks.report(BpfCollector.name, Health.UNAVAILABLE, reason)
        if config.no_bpf:
            return
        max_hops = config.hops if requests and config.traces_requests else None
        self.tracer = BpfCollector(
            targets,
            max_hops,
            self._profile_upstreams,
            launcher=launcher,
            unprofiled_pids=unprofiled_pids,
            lower_rates_after=None if config.keeps_rates else self._tasks.startup,
            peers=self._peers,
            foreign_pids=foreign_pids,
        )
        self._task = self._tasks.launch(self.tracer)

    def _profile_upstreams(self, pids: Sequence[int]) -> None:
        # A peer may be a target already.
        pids = [pid for pid in pids if pid not in self._state.target_pids]
        if not pids:
            return
        if self.upstreams is None:
            self.upstreams = UpstreamProfiler(
                self._state,
                self._config,
                self._tasks.launch,
                self._tasks.emit,
                self._sources.note_samples,
            )
        self.upstreams.add(pids)

    async def finish(self) -> None:
        """Flush the BPF tracer, and stop it if machine-wide /proc data has arrived.

        A very short command can end before that data arrives. The tracer then keeps running.
        """
        if self.tracer is not None:
            await self.tracer.flush()
        if self._task is not None and self._state.activity.machine:
            self._task.cancel()
