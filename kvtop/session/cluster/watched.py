"""The session of a cluster that is running already, here or elsewhere."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import override

from msgspec.structs import replace

from kvtop.analysis.cluster.node_metrics import is_troubled
from kvtop.collectors.cluster.collector import ClusterCollector
from kvtop.collectors.privacy import ForeignProcesses
from kvtop.collectors.target_watch import TargetWatch
from kvtop.config.settings import Config, NoTargetError
from kvtop.linux.permission_hints import permission_hint
from kvtop.linux.subprocesses import MAX_SECONDS_TO_FINISH
from kvtop.model.events import Event, Health, NodeStatus, Target, TargetsChanged
from kvtop.session.cluster.running import find_cluster
from kvtop.session.program import PLAN, ProgramSession
from kvtop.session.selection import cluster_targets
from kvtop.targets.attach import AttachError
from kvtop.targets.rules import ProcessSelection

_PLAN = replace(PLAN, samples_tasks=False, boosts_perf=True)


class WatchedClusterSession(ProgramSession):
    """Profiles the local members of a running cluster, and polls the status of all members.

    If no process turns out to be a member, the targets are profiled as an ordinary program.
    """

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._status: ClusterCollector | None = None
        self._status_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Make the first contact with the members, and launch the collectors."""
        perf, membership = await self._probe_perf_during(partial(find_cluster, self.config))
        if membership is None:
            await super().start()
            return
        status = ClusterCollector(membership, is_troubled=lambda: is_troubled(self.state))
        self._status = status
        try:
            targets = cluster_targets(membership.names_by_pid, self.config.attach)
        except AttachError as error:
            raise NoTargetError(f"{error}.") from None
        self._create_state(status.title, perf, _PLAN, has_cluster=True, watched=True)
        self._foreign_pids = ForeignProcesses((t.pid for t in targets), self._warnings.append)
        self._watch = watch = TargetWatch(
            targets,
            ProcessSelection(),
            self.collectors.perf.attach,
            self._foreign_pids,
            members=lambda: membership.names_by_pid,
            outlives_targets=True,
            startup=self.startup,
        )
        self.emit(TargetsChanged(time.monotonic(), targets))
        self._status_task = self.cluster_monitors.launch_status(status)
        await self._launch_samplers(targets)
        self.cluster_monitors.launch_peers()
        await self._launch_monitors(watch, traces_requests=status.needs_tracing)

    @override
    def _launch_perf(self, pids: tuple[int, ...]) -> None:
        if pids:
            super()._launch_perf(pids)
        else:
            self.collectors.perf.report(Health.UNAVAILABLE, self._why_no_member_is_profiled())

    def _why_no_member_is_profiled(self) -> str:
        if self._status is not None and self._status.membership.names_by_pid:
            return f"The nodes on this machine belong to another user: {permission_hint()}."
        return "No node runs on this machine. To profile one, run kvtop on its host."

    async def finish(self, within: float = MAX_SECONDS_TO_FINISH) -> None:
        """Stop measuring and polling together, so that all figures cover the same time."""
        if self._status_task is not None:
            self._status_task.cancel()
        await super().finish(within)

    def emit(self, event: Event) -> None:
        """Apply an event, and end the run once all local and remote members are gone."""
        super().emit(event)
        if isinstance(event, NodeStatus) and self._status is not None:
            self.ended = self._status.is_gone

    @override
    def _has_ended(self, targets: tuple[Target, ...]) -> bool:
        return super()._has_ended(targets) if self._status is None else self.ended
