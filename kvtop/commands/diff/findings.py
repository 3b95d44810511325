"""Lists what got worse in a comparison, in the form of findings that scripts can act on."""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum

from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.cli.gate_status import GateStatus
from kvtop.commands.diff.comparison import Comparison
from kvtop.commands.diff.functions import Attribution, FunctionChange
from kvtop.commands.diff.gate import Verdict
from kvtop.commands.diff.headline import (
    as_app_function,
    exit_status_change,
    outline_rows,
    route_headline,
)
from kvtop.commands.diff.metrics import Judgment, MetricChange
from kvtop.commands.diff.routes import RouteChange
from kvtop.commands.diff.text import measured_change_text, rate_unit
from kvtop.diagnosis.model import Finding, Kind, Severity
from kvtop.diagnosis.wording.phrases import function_location
from kvtop.util.formatting import duration_text, listing, number, rounded_number
from kvtop.util.sanitize import safe_text

_MAX_CALL_LENGTH = 160
_SEE_DIAGNOSIS = "look for the cause in the diagnosis of the new run, which kvtop report shows"


class DiffRule(StrEnum):
    """The kind of a ``kvtop diff`` finding.

    The values are stable, because scripts match on them.
    """

    LIMIT_EXCEEDED = "limit-exceeded"
    LIMIT_INCONCLUSIVE = "limit-inconclusive"
    EXIT_STATUS_CHANGED = "exit-status-changed"
    ROUTE_REGRESSION = "route-regression"
    FUNCTION_REGRESSION = "function-regression"
    METRIC_REGRESSION = "metric-regression"


def diff_findings(comparison: Comparison) -> list[Finding]:
    """Return findings for the ``--fail-on`` conditions that did not pass, then for regressions.

    Regressions that could be noise are left out.
    """
    verdicts = comparison.verdicts
    failed = [verdict for verdict in verdicts if verdict.status is GateStatus.FAIL]
    inconclusive = [verdict for verdict in verdicts if verdict.status is GateStatus.INCONCLUSIVE]
    return [
        *(_limit_exceeded(comparison, verdict) for verdict in failed),
        *map(_limit_inconclusive, inconclusive),
        *_exit_status_changed(comparison),
        *(_route_regression(route) for route in comparison.routes if route.is_worse),
        *_function_regression(comparison),
        *_metric_regression(comparison),
    ]


def _finding(
    rule: DiffRule,
    headline: str,
    evidence: str,
    recommendation: str,
    function: AppFunction | None = None,
) -> Finding:
    return Finding(
        rule, Kind.REGRESSION, Severity.WARNING, headline, evidence, recommendation, function
    )


def _limit_exceeded(comparison: Comparison, verdict: Verdict) -> Finding:
    headline = f"The condition '{safe_text(verdict.condition.text)}' failed"
    evidence = f"The change is {measured_change_text(verdict)}."
    if not verdict.culprits:
        recommendation = "look for the cause in the tables of the text output, or raise the limit"
        return _finding(DiffRule.LIMIT_EXCEEDED, headline, evidence, recommendation)

    largest = verdict.culprits[0]
    function = as_app_function(largest)
    evidence += f" {_rate_sentence(comparison, largest, verdict.condition.attribution)}"
    recommendation = f"{_review(function)}, or raise the limit"
    return _finding(DiffRule.LIMIT_EXCEEDED, headline, evidence, recommendation, function)


def _limit_inconclusive(verdict: Verdict) -> Finding:
    return _finding(
        DiffRule.LIMIT_INCONCLUSIVE,
        f"The condition '{safe_text(verdict.condition.text)}' is inconclusive",
        f"The change is {measured_change_text(verdict)}.",
        verdict.advice,
    )


def _exit_status_changed(comparison: Comparison) -> Iterator[Finding]:
    if change := exit_status_change(comparison.pair):
        yield _finding(
            DiffRule.EXIT_STATUS_CHANGED,
            f"The command ended with {change}",
            "A run that failed may have done less work.",
            "make all runs end in the same way before you compare them",
        )


def _route_regression(route: RouteChange) -> Finding:
    old, new = route.row
    before, after = map(duration_text, route.mean_seconds)
    evidence = f"Its mean latency went from {before} to {after}."
    if route.of_calls:
        counts = f"from {rounded_number(old.calls)} to {rounded_number(new.calls)}"
        evidence += f' The calls of "{safe_text(new.title, _MAX_CALL_LENGTH)}" went {counts}.'
    recommendation = _SEE_DIAGNOSIS
    if (function := route.row.function) is not None:
        recommendation = _review(function)
    headline = route_headline(route)
    return _finding(DiffRule.ROUTE_REGRESSION, headline, evidence, recommendation, function)


def _function_regression(comparison: Comparison) -> Iterator[Finding]:
    culprit = comparison.conclusion.culprit
    if culprit is None or culprit.function.total_time.delta <= 0:
        return
    function = as_app_function(culprit.function)
    evidence = _rate_sentence(comparison, culprit.function, Attribution.TOTAL)
    finding = _finding(
        DiffRule.FUNCTION_REGRESSION,
        f"{function_location(function)} costs more than before",
        evidence,
        _review(function),
        function,
    )
    yield replace(finding, outline=outline_rows(comparison))


def _metric_regression(comparison: Comparison) -> Iterator[Finding]:
    """Yield a single finding for all metrics that got worse, since they usually share a cause."""
    regressed = [row for row in comparison.metrics if row.judgment is Judgment.WORSE]
    if not regressed:
        return
    finding = _finding(
        DiffRule.METRIC_REGRESSION,
        f"Worse than before: {listing([safe_text(row.metric.name) for row in regressed])}",
        " ".join(map(_metric_sentence, regressed)),
        _SEE_DIAGNOSIS,
    )
    diagnosed = comparison.conclusion.diagnosed
    if diagnosed is not None and comparison.conclusion.judgment is Judgment.WORSE:
        finding = replace(
            finding.with_note(f"Cause in the new run: {diagnosed.cause or diagnosed.headline}."),
            function=diagnosed.function,
            outline=diagnosed.outline,
            recommendation=diagnosed.recommendation or _SEE_DIAGNOSIS,
        )
    yield finding


def _metric_sentence(row: MetricChange) -> str:
    before = row.metric.format(row.change.before.value)
    after = row.metric.format(row.change.after.value)
    return f"The metric '{safe_text(row.metric.name)}' went from {before} to {after}."


def _rate_sentence(
    comparison: Comparison, function: FunctionChange, attribution: Attribution
) -> str:
    unit, change = rate_unit(comparison), function.by(attribution)
    before, after = number(change.before_rate * unit.scale), number(change.after_rate * unit.scale)
    location = function_location(as_app_function(function))
    kind = attribution.name.lower()
    return f"The {kind} time of {location} went from {before} to {after} ({unit.heading})."


def _review(function: AppFunction) -> str:
    return f"review the changes to {function_location(function)} and to its callers"
