"""The analyzer of a running program, which takes a `snapshot` and passes it to `rule_runner`.

On a live screen, the results appear in steps:

    seconds measured   0             3                  4
                       | nothing yet | only the summary | problems too

Both steps may wait up to 10 s for the first stacks of a runtime such as CPython. A change, such as
a new load, restarts the window (``scope.since``), and problems then need only 1.5 s. If no more
data will come, the available data is analyzed at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from math import ceil, inf
from typing import override

from msgspec.structs import replace

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.requests.measured import slowest_requests
from kvtop.analysis.requests.routes import Traffic, traffic_in
from kvtop.analysis.requests.stages import Request
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.base_analyzer import Analysis, Analyzer, awaited_language, has_restarted
from kvtop.diagnosis.finding_templates import Panes
from kvtop.diagnosis.model import Finding
from kvtop.diagnosis.rule_runner import Verdict, run_rules
from kvtop.diagnosis.searches.processes import end_of_program, stopped_process, stopped_targets
from kvtop.diagnosis.snapshot import Snapshot, take_snapshot
from kvtop.model.profile.scope import Scope

SECONDS_FOR_SUMMARY = 3.0
"""Seconds of data needed before a summary is shown. This can be short, because a summary reports no
problem and so needs only rough percentages.
"""
SECONDS_FOR_BUSY_SUMMARY, _MIN_BUSY_CORES = 1.0, 0.7
"""A program that uses at least `_MIN_BUSY_CORES` cores gets a summary after only
`SECONDS_FOR_BUSY_SUMMARY` seconds, because it yields samples faster. This does not apply to
servers.
"""
MAX_SECONDS_WITHOUT_RUNTIME_STACKS = 10.0
"""Maximum seconds that the diagnosis waits for the first stacks of a runtime such as CPython.

The runtime's sampler normally delivers them within 1 s.
"""


class ProgramAnalyzer(Analyzer):
    """Diagnoses why a program is slow. The analyzers for commands and clusters extend it."""

    @override
    def is_complete(self, scope: Scope) -> bool:
        return super().is_complete(scope) or not self.state.targets

    @override
    def analyze(self, scope: Scope) -> Analysis:
        return self._analyze(scope, run=None) if self.state.activity.machine else Analysis()

    def _analyze(self, scope: Scope, run: RunAccount | None) -> Analysis:
        state, span = self.state, self.span(scope)
        analysis = Analysis(traffic=traffic_in(state, scope), requests=self._slowest(scope))
        measured = [
            process for process in self.stacks.timeline.processes(span) if process.intervals
        ]
        analysis.seconds = max((process.seconds for process in measured), default=0.0)
        stopped = stopped_targets(state)
        running = [process for process in measured if process.label not in stopped]
        if not running and run is None:
            return analysis

        needed_seconds = self.seconds_for_problems(scope)
        mature = [process for process in running if process.seconds >= needed_seconds]
        snapshot = self._snapshot(scope, mature or running, analysis.traffic)
        if mature:
            young = {process.pid for process in running} - {process.pid for process in mature}
            snapshot = replace(snapshot, young_pids=frozenset(young - snapshot.short_workers))
        if (earlier_start := self._start_without_change(scope)) is not None:
            longer = {
                process.pid: self._with_readings_since(earlier_start, process)
                for process in running
            }
            snapshot = replace(snapshot, across_changes=longer)
        analysis.breakdown = snapshot.whole_breakdown
        analysis.slices = analysis.breakdown.slices
        if self._has_enough_data(scope, snapshot.program.seconds, snapshot.cpu_cores):
            verdict = run_rules(snapshot, run, analysis.rule_log)
            analysis.verdict = verdict if mature or run else Verdict(summary=verdict.summary)
        return analysis

    def _slowest(self, scope: Scope) -> Callable[[], Sequence[Request]]:
        start, end = self.time_range(scope)
        # The newest requests may be later than the last poll of /proc.
        until = end if scope.range else max(end, self.state.newest)
        return cache(partial(slowest_requests, self.state, start, until))

    def _snapshot(
        self, scope: Scope, processes: Sequence[ProcessTotals], traffic: Traffic | None
    ) -> Snapshot:
        snapshot = take_snapshot(self.state, self.stacks, processes, self.span(scope), traffic)
        return snapshot if scope.range else replace(snapshot, whole_history=self._whole_history)

    def _whole_history(self, process: ProcessTotals) -> ProcessTotals | None:
        has_more = len(self.state.activity.processes[process.pid]) > len(process.intervals)
        return self._with_readings_since(-inf, process) if has_more else None

    def _with_readings_since(self, start: float, process: ProcessTotals) -> ProcessTotals:
        """Return a copy of ``process`` with all of its readings of /proc since ``start``.

        The per-thread totals are not recomputed.
        """
        history = self.state.activity.processes[process.pid]
        readings = [reading for reading in history if reading.time > start]
        seconds = sum(reading.interval for reading in readings)
        return replace(process, intervals=readings, seconds=max(seconds, process.seconds))

    def _has_enough_data(self, scope: Scope, seconds: float, cores: float) -> bool:
        if self.is_complete(scope) or has_restarted(scope):
            return True
        only_computes = cores >= _MIN_BUSY_CORES and not self.state.activity.has_server
        if seconds < (SECONDS_FOR_BUSY_SUMMARY if only_computes else SECONDS_FOR_SUMMARY):
            return False
        return seconds >= MAX_SECONDS_WITHOUT_RUNTIME_STACKS or not awaited_language(self.state)

    @override
    def _current_problems(self, scope: Scope) -> list[Finding | None]:
        stopped = stopped_process(self.state) if scope.range is None else None
        return [*super()._current_problems(scope), stopped]

    @override
    def _summary(
        self, scope: Scope, analysis: Analysis, verdict: Verdict, panes: Panes
    ) -> Finding | None:
        summary = super()._summary(scope, analysis, verdict, panes)
        return summary and summary.with_note(self._closing_note(scope))

    def _closing_note(self, scope: Scope) -> str:
        return end_of_program(self.state, scope)

    @override
    def _progress(self, analysis: Analysis) -> str:
        if analysis.seconds >= SECONDS_FOR_SUMMARY and (language := awaited_language(self.state)):
            return f"Collecting samples (waiting for {language} stacks)"
        seconds_left = max(1, ceil(SECONDS_FOR_SUMMARY - analysis.seconds))
        return f"Collecting samples ({seconds_left} s left)"
