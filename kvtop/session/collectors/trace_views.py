"""Records system calls, block I/O, locks or memory accesses on demand."""

from __future__ import annotations

import asyncio

from kvtop.collectors.perf.record import PerfRecord
from kvtop.config.settings import Config
from kvtop.linux.procfs import can_be_sampled
from kvtop.model.events import Target
from kvtop.model.events.trace import TRACE_NAMES, TraceView
from kvtop.model.state.run_state import RunState
from kvtop.session.collectors.perf import PerfCollectors
from kvtop.session.collectors.tasks import CollectorTasks
from kvtop.session.jobs import OnDemand
from kvtop.util.async_tasks import set_within
lazy from kvtop.collectors.trace.base import TraceCollector
lazy from kvtop.collectors.trace.block_io import BlockIo
lazy from kvtop.collectors.trace.locks import Locks
lazy from kvtop.collectors.trace.memory import MemoryAccesses
lazy from kvtop.collectors.trace.syscalls import Syscalls


class TraceViews:
    """Runs the collectors of ``--trace``, and that of the trace view which is on the screen."""

    def __init__(
        self, config: Config, state: RunState, tasks: CollectorTasks, perf: PerfCollectors
    ) -> None:
        self._config = config
        self._state = state
        self._perf = perf
        self._trace: OnDemand[TraceCollector | MemoryAccesses] = OnDemand(tasks.launch)
        self._tasks = tasks
        self._requested_views = [
            TRACE_NAMES[name] for name in config.trace if name == "disk" or not config.all
        ]
        self._requested: list[TraceCollector | MemoryAccesses] | None = None
        """The collectors that ``--trace`` asks for, or None until they are launched."""

    def launch_requested(self) -> None:
        """Start recording the views of ``--trace``, unless that has been done."""
        if self._requested is not None:
            return
        self._requested = []
        for view in self._requested_views:
            if (record := self._perf.require_record(view)) is not None:
                collector = self._make_trace_collector(view, record)
                if self._config.once:
                    collector.keep_whole_run()
                self._requested.append(collector)
                self._tasks.launch(collector)

    async def wait_until_settled(self, within: float) -> None:
        """Wait up to ``within`` seconds until the views of ``--trace`` record, or have failed."""
        # Without a live target, only the view of the disks starts to record.
        has_target = any(map(can_be_sampled, self._state.target_pids))
        starting = [
            one for one in self._requested or () if has_target or one.name == TraceView.BLOCK_IO
        ]
        await asyncio.gather(*(set_within(one.settled, within) for one in starting))

    def start_window(self) -> None:
        """Let the tables of ``--trace`` begin now, when the target starts."""
        for collector in self._requested or ():
            collector.start_window()

    async def finish(self, within: float) -> None:
        """Wait up to ``within`` seconds for the last tables of ``--trace``."""
        await asyncio.gather(*(collector.finish(within) for collector in self._requested or ()))

    def follow(self, tool: TraceView | None) -> None:
        """Stop recording the current trace view, and start recording ``tool`` unless it is None."""
        self._trace.end()
        if tool is None or tool in self._requested_views:
            return
        self._state.traces.clear(tool)
        if (record := self._perf.require_record(tool)) is not None:
            self._trace.begin(self._make_trace_collector(tool, record))

    def is_open(self, view: TraceView) -> bool:
        """Return whether a view is being recorded."""
        if view in self._requested_views:
            return True
        return self._trace.collector is not None and self._trace.collector.name == view

    def retarget(self, targets: tuple[Target, ...]) -> None:
        """Trace these targets from now on."""
        self._trace.retarget(targets)
        for collector in self._requested or ():
            collector.add_inherited(target.pid for target in targets if target.parent is not None)
            collector.retarget([target.pid for target in targets])

    def _make_trace_collector(
        self, tool: TraceView, record: PerfRecord
    ) -> TraceCollector | MemoryAccesses:
        pids = self._state.target_pids
        if tool is TraceView.LOCKS:
            graph = self._call_graph(record)
            return Locks(self._state.table, pids, record.substitutes, graph, record.sources)
        traced = {kind.TOOL: kind for kind in (Syscalls, BlockIo)}
        return MemoryAccesses(pids) if tool is TraceView.MEMORY else traced[tool](pids)

    def _call_graph(self, record: PerfRecord) -> str:
        return record.call_graph if self._config.call_graph == "auto" else self._config.call_graph
