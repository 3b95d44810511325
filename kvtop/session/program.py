"""The session of ``--attach``: programs that are running already."""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvtop.collectors.peers.members import ConnectedMembers
from kvtop.collectors.target_watch import TargetWatch
from kvtop.config.settings import Config
from kvtop.model.events import (
    Target,
    TargetsChanged,
)
from kvtop.session.base import Step
from kvtop.session.plan import CollectorPlan
from kvtop.session.process_tree import ProcessTreeSession
from kvtop.session.selection import select_targets, selection
from kvtop.util.formatting import plural

PLAN = CollectorPlan(is_attached=True)
_MAX_LABELS_IN_TITLE = 3


class ProgramSession(ProcessTreeSession):
    """The session that attaches to running processes.

    Processes that are connected to each other may be treated as a cluster.
    """

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._unprofiled_pids: tuple[int, ...] = ()

    async def start(self) -> None:
        """Find the targets, and launch the collectors."""
        perf, targets = await self._probe_perf_during(self._select_targets)
        title = _title([target for target in targets if not target.is_prior_child])
        self._create_state(title, perf, PLAN)
        members = ConnectedMembers()
        self._watch = watch = TargetWatch(
            targets,
            selection(self.config),
            self.collectors.perf.attach,
            self._foreign_pids,
            members=lambda: members.names_by_pid,
            startup=self.startup,
        )
        self.emit(TargetsChanged(time.monotonic(), targets))
        await self._launch_samplers(targets)
        self.cluster_monitors.launch_peers(members)
        await self._launch_monitors(watch, traces_requests=True)

    async def _select_targets(self) -> tuple[Target, ...]:
        selected = select_targets(self.config, self._warnings.append)
        targets, self._foreign_pids, self._unprofiled_pids = selected
        return targets

    async def _launch_samplers(self, targets: Sequence[Target]) -> None:
        runtimes = self.collectors.runtimes
        # What perf samples before the first runtime sample stays without function names. That
        # would skew a report on the whole run, whereas a live view soon moves past it.
        if self._samples_runtimes and self.config.once:
            runtimes.launch()
            await runtimes.wait_until_ready()
        self._launch_perf(tuple(target.pid for target in targets))
        if self._samples_runtimes and not self.config.once:
            runtimes.launch()

    def _launch_perf(self, pids: tuple[int, ...]) -> None:
        self.collectors.perf.launch(pids)

    async def _launch_monitors(self, watch: TargetWatch, traces_requests: bool) -> None:
        self.collectors.launch_process_monitors()
        self.is_measuring = True
        await self._report_opened()
        self.collectors.tracing.launch(
            requests=traces_requests,
            unprofiled_pids=self._unprofiled_pids,
            foreign_pids=self._foreign_pids,
        )
        self.collectors.tasks.launch(watch)

    @property
    def steps(self) -> Sequence[Step]:
        """The start-up steps to show until there is data: finding processes and starting perf."""
        state = self.state
        found = Step(plural(len(state.targets), "process", "processes"), is_done=True)
        has_data = state.activity.machine or not state.is_perf_starting
        return () if has_data else [found, *self._perf_steps]


def _title(selected: Sequence[Target]) -> str:
    # Join with "+". The header treats text after a comma as details, which it may drop.
    title = " + ".join(target.label for target in selected[:_MAX_LABELS_IN_TITLE])
    if len(selected) > _MAX_LABELS_IN_TITLE:
        title += f" and {len(selected) - _MAX_LABELS_IN_TITLE} more"
    return title
