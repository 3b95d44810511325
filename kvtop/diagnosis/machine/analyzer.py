"""The analyzer of a whole machine."""

from __future__ import annotations

from math import ceil
from typing import override

from kvtop.analysis.services import activity_between
from kvtop.diagnosis.base_analyzer import SECONDS_FOR_PROBLEMS, Analysis, Analyzer
from kvtop.diagnosis.finding_templates import FindingTemplate
from kvtop.diagnosis.machine.rules import machine_findings, machine_summary
from kvtop.diagnosis.machine.snapshot import MachineSnapshot
from kvtop.diagnosis.rule_runner import Verdict
from kvtop.model.profile.scope import Scope


class MachineAnalyzer(Analyzer):
    """Diagnoses a whole machine's resource use by service.

    Stopped and exited processes are not reported as problems.
    """

    seconds_between_analyses = 2.0
    """Seconds between analyses of a machine. This is shorter than for a program, because the rules
    are cheaper and new causes can appear at any time."""

    @override
    def analyze(self, scope: Scope) -> Analysis:
        state, analysis = self.state, Analysis(slices=None)
        if not state.activity.machine:
            return analysis
        start, end = self.time_range(scope)
        if intervals := activity_between(state, start, end):
            earlier_start = self._start_without_change(scope)
            longer = () if earlier_start is None else activity_between(state, earlier_start, end)
            snapshot = MachineSnapshot(state, self.stacks, intervals, longer)
            analysis.seconds = snapshot.machine.interval
            if analysis.seconds >= self.seconds_for_problems(scope):
                problems = machine_findings(snapshot, analysis.rule_log)
                summary = machine_summary(snapshot, is_within_limits=not problems)
                analysis.verdict = Verdict(
                    list(map(FindingTemplate, problems)), FindingTemplate(summary)
                )
        return analysis

    @override
    def _progress(self, analysis: Analysis) -> str:
        return f"Measuring ({max(1, ceil(SECONDS_FOR_PROBLEMS - analysis.seconds))} s left)"
