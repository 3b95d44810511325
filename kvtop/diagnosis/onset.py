"""Notices that a problem began or ended with a change of the load, before the window shows it."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.analysis.function_tables import cpu_functions, wait_functions
from kvtop.analysis.profiles import profile_of
from kvtop.diagnosis.analyzer import SECONDS_FOR_PROBLEMS, Analysis, Analyzer
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.model import Finding
from kvtop.diagnosis.render import render
from kvtop.diagnosis.statement import Tables
from kvtop.model.profile.scope import Scope


class Onset:
    """Applies the same rules to only the time since ``start``, in monotonic seconds."""

    def __init__(self, analyzer: Analyzer, start: float) -> None:
        self.start = start
        self._analyzer = analyzer
        self._analysis = Analysis()
        self._analyzed_until = start
        self._finding: Finding | None = None

    def update(self, is_due: bool) -> None:
        """Analyze if it ``is_due``, or else as soon as there is enough data for the first time."""
        end = self._analyzer.state.activity.last_time
        is_first = self._analysis.seconds < SECONDS_FOR_PROBLEMS and end > self._analyzed_until
        if end - self.start < SECONDS_FOR_PROBLEMS or not (is_first or is_due):
            return
        scope = Scope(end - self.start)
        self._analysis, self._analyzed_until = self._analyzer.analyze(scope, self._analysis), end
        self._finding = self._render(scope) if self._analysis.problems else None

    def finding_beyond(self, window: Analysis) -> Finding | None:
        """Return the worst problem since the change, unless the whole window shows it too."""
        known = {problem.identity for problem in window.problems}
        is_new = self._finding is not None and self._analysis.problems[0].identity not in known
        return self._finding if is_new else None

    def with_update(self, finding: Finding, problem: Detection) -> Finding:
        """Return the window's finding about a problem, saying so if that is no longer seen."""
        analysis = self._analysis
        is_seen = any(each.kind is problem.kind for each in analysis.problems)
        if is_seen or analysis.seconds < SECONDS_FOR_PROBLEMS:
            return finding
        return _with_lead(finding, "Not seen since the load changed, but still in the time window.")

    def _render(self, scope: Scope) -> Finding:
        state, locator = self._analyzer.state, self._analyzer.stacks.locator
        tables = Tables(
            lambda: cpu_functions(profile_of(state, scope.filter(state.sampled_until)), locator),
            lambda: wait_functions(self._analysis.breakdown.slices, locator),
        )
        finding = render(self._analysis.problems[0], tables)
        # Its numbers differ from those of the panes, which show the whole window.
        return _with_lead(
            finding, f"New: measured over {scope.window:.0f} s since the load changed."
        )


def _with_lead(finding: Finding, sentence: str) -> Finding:
    return replace(finding, detail=f"{sentence} {finding.detail}".rstrip())
