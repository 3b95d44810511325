"""Derives the overall result of a comparison from its metrics, and chooses the cause to name.

The order of priority is: failures; run time, latency and throughput; routes; and resource cost. A
result is better or worse only if a row of the metrics or of the table by route is. A cause is named
only if it changed in the same direction as the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import MIN_REPEATED_CALLS
from kvtop.commands.diff.culprit import Culprit
from kvtop.commands.diff.diagnosed_cause import (
    finding_about,
    findings_only_in,
    findings_with_more_time,
)
from kvtop.commands.diff.functions import MAX_DRIFT, Basis, Normalizer
from kvtop.commands.diff.load import LoadChange
from kvtop.commands.diff.metrics import Judgment, MetricChange, Role
from kvtop.commands.diff.model import LATENCIES, MEMORY, Pair
from kvtop.commands.diff.route_metrics import RouteMetrics
from kvtop.commands.diff.routes import RouteChange
from kvtop.diagnosis.model import Finding, Kind

MAJOR_SHARE = 0.5
"""The fraction of a change that a cause must explain to be its main cause."""
MINOR_SHARE = 0.25
"""The fraction of a change that a cause must explain to appear in the headline."""
_KINDS_ABOUT_HOST = Kind.CPU_WAIT, Kind.STEAL, Kind.PACKETS
"""Findings that the host can cause. They do not explain the change of a function's own time."""
_MAX_ROWS = 2
"""How many metrics the headline shows. More would push the cause out of sight."""


class Conclusion(Struct, frozen=True):
    """The overall result of a comparison and its cause, as shown in the headline."""

    judgment: Judgment
    rows: Sequence[MetricChange]
    """The metrics that decide the result, most important first."""
    route: RouteChange | None = None
    wait: MetricChange | None = None
    """The change in a thread state's share of time, if that is a cause."""
    culprit: Culprit | None = None
    """The responsible function. The headline names it only if `route` and `wait` are None."""
    diagnosed: Finding | None = None
    """The slower side's finding about the cause of a large change."""

    @property
    def measured_function(self) -> str | None:
        """The symbol of the function that `route` or `culprit` names as the cause, if any."""
        if self.route is not None:
            function = self.route.row.function
            return function.symbol if function else None
        if self.wait is None and self.culprit is not None:
            return self.culprit.function.frame.symbol
        return None


def conclude(
    normalizer: Normalizer,
    metrics: Sequence[MetricChange],
    routes: Sequence[RouteChange],
    by_route: Sequence[RouteMetrics],
    culprit: Culprit | None,
    is_culprit_listed: bool,
    load: LoadChange | None,
) -> Conclusion:
    """Return the overall result of a comparison, and its cause.

    ``is_culprit_listed`` says whether the report shows ``culprit``, in its function table or under
    a failed ``--fail-on`` condition.
    """
    if normalizer.pair.has_incomplete_command:
        return Conclusion(Judgment.UNCLEAR, [])
    if failure := next((row for row in metrics if row.is_major_failure), None):
        return _conclude_from_failure(failure, metrics)

    judgment, rows = _result(metrics, [one for one in routes if _is_confirmed(one, by_route)])
    if judgment is Judgment.SAME and routes:
        judgment = Judgment.CHANGED  # For example, there are more calls in the same time.
    wait = _main_wait(metrics, culprit)
    if wait is not None and not judgment.is_certain:
        judgment, rows = Judgment.CHANGED, []
    if culprit is None or not normalizer.pair.has_comparable_work:
        culprit = None
    elif not any(row.metric.role.is_outcome for row in metrics):
        # Only functions are compared. They matter more than a change in memory that may be noise.
        if all(row.metric.name == MEMORY for row in rows) and not judgment.is_certain:
            judgment, rows = Judgment.CHANGED, []
    elif judgment is Judgment.SAME:
        culprit = culprit if is_culprit_listed else None
    else:
        is_too_small = load and _is_too_small_for_latency(culprit, rows, normalizer, load)
        if is_too_small or not _explains(culprit, judgment, rows, metrics, normalizer):
            culprit = None
    route = _main_route(routes, judgment, rows, culprit)
    return _with_diagnosis(Conclusion(judgment, rows, route, wait, culprit), normalizer.pair)


def _with_diagnosis(conclusion: Conclusion, pair: Pair) -> Conclusion:
    """Add the slower side's diagnosis to a large change.

    What the comparison has measured stays, because it has the times of both sides. Only a mere
    symptom, such as time in a queue, gives way to the diagnosis.
    """
    is_large = any(row.ratio > MAX_DRIFT for row in conclusion.rows)
    has_direction = conclusion.judgment in (Judgment.BETTER, Judgment.WORSE)
    if not (is_large and has_direction) or pair.has_other_task:
        return conclusion
    sides = pair.sides if conclusion.judgment is Judgment.BETTER else pair.sides[::-1]
    route = conclusion.route
    # Repeated calls are a better explanation than any diagnosis, but a single call is not.
    if route and route.of_calls and max(cost.calls for cost in route.row) >= MIN_REPEATED_CALLS:
        return conclusion
    if (symbol := conclusion.measured_function) and (same := finding_about(symbol, sides[0])):
        return replace(conclusion, diagnosed=same)
    findings = findings_only_in(*sides)
    if conclusion.measured_function:
        findings = [finding for finding in findings if finding.kind not in _KINDS_ABOUT_HOST]
    elif not findings and not (route or conclusion.wait):
        findings = findings_with_more_time(*sides)
    if not findings:
        return conclusion
    if route is not None and not (route.is_own_wait or route.row.function):
        route = None
    return replace(conclusion, route=route, wait=None, diagnosed=findings[0])


def _conclude_from_failure(failure: MetricChange, metrics: Sequence[MetricChange]) -> Conclusion:
    """Return a conclusion with the failure and the time or throughput metric that it hurt most.

    No function is named, because the sides did different work.
    """
    harmed = [
        row
        for row in metrics
        if row.metric.role in (Role.TIME, Role.THROUGHPUT)
        and row.judgment is not Judgment.SAME
        and row.is_worse == failure.is_worse
    ]
    return Conclusion(failure.judgment, [failure, *sorted(harmed, key=lambda row: row.ratio)[-1:]])


def _is_confirmed(route: RouteChange, by_route: Sequence[RouteMetrics]) -> bool:
    """Return whether the table by route agrees with a change in a route's calls or time.

    For a single route, that table is not shown, because the metrics say the same.
    """
    wanted = Judgment.WORSE if route.is_worse else Judgment.BETTER
    return len(by_route) > 1 and any(
        row.name == route.name and row.deciding is not None and row.deciding.judgment is wanted
        for row in by_route
    )


def _result(
    metrics: Sequence[MetricChange], routes: Sequence[RouteChange]
) -> tuple[Judgment, list[MetricChange]]:
    outcomes = [row for row in metrics if row.metric.role.is_outcome]
    costs = [row for row in metrics if row.metric.role is Role.COST]
    changed_outcomes, changed_costs = _certain(outcomes), _certain(costs)
    unclear_outcomes = _unclear(outcomes)

    if any(row.metric.better for row in changed_outcomes):
        failures = [row for row in unclear_outcomes if row.metric.role is Role.FAILURE]
        return _result_of_rows(changed_outcomes, doubts=failures)
    if routes:
        is_worse = routes[0].is_worse
        against = [row for row in changed_costs if row.metric.better and row.is_worse != is_worse]
        if against or any(route.is_worse != is_worse for route in routes):
            return Judgment.CHANGED, [*changed_outcomes, *against][:_MAX_ROWS]
        return Judgment.WORSE if is_worse else Judgment.BETTER, changed_outcomes[:_MAX_ROWS]
    if changed_outcomes:  # Under a different load, the cost of a request differs anyway.
        return Judgment.CHANGED, [*changed_outcomes, *changed_costs][:_MAX_ROWS]
    if changed_costs:
        return _result_of_rows(changed_costs, doubts=unclear_outcomes)
    if unclear := unclear_outcomes or _unclear(costs):
        return Judgment.UNCLEAR, unclear[:_MAX_ROWS]
    return Judgment.SAME, []


def _result_of_rows(
    rows: Sequence[MetricChange], doubts: Sequence[MetricChange]
) -> tuple[Judgment, list[MetricChange]]:
    """Return the overall judgment, and the metrics to show in the headline.

    ``doubts`` are changes that may be noise, but can still contradict ``rows`` because they matter
    more. For example, latency matters more than CPU time.
    """
    first, *others = sorted(rows, key=lambda row: row.metric.better is None)
    rivals = [*(row for row in others if row.metric.better), *doubts]
    if against := [row for row in rivals if row.is_worse != first.is_worse]:
        return Judgment.CHANGED, [first, against[0]]
    return first.judgment, [first, *(row for row in rows if row is not first)][:_MAX_ROWS]


def _certain(rows: Iterable[MetricChange]) -> list[MetricChange]:
    return [row for row in rows if row.judgment.is_certain]


def _unclear(rows: Iterable[MetricChange]) -> list[MetricChange]:
    return [row for row in rows if row.judgment is Judgment.UNCLEAR]


def _agrees(is_worse: bool, judgment: Judgment, rows: Sequence[MetricChange]) -> bool:
    if judgment in (Judgment.BETTER, Judgment.WORSE):
        return is_worse == (judgment is Judgment.WORSE)
    return not rows or rows[0].metric.better is None or rows[0].is_worse == is_worse


def _explains(
    culprit: Culprit,
    judgment: Judgment,
    rows: Sequence[MetricChange],
    metrics: Sequence[MetricChange],
    normalizer: Normalizer,
) -> bool:
    if normalizer.basis is Basis.SHARE:
        return True  # A change in shares cannot be compared with the result's size.
    delta = culprit.function.total_time.delta
    if not _agrees(delta > 0, judgment, rows):
        return False
    before, after = normalizer.before.rate, normalizer.after.rate
    has_cost_changed = any(row.metric.role is Role.COST for row in _certain(metrics))
    whole = (
        abs(after - before) if normalizer.pair.per_run or has_cost_changed else max(before, after)
    )
    # A change in load affects all functions.
    could_be_load = bool(rows) and rows[0].metric.better is None
    return abs(delta) >= (MAJOR_SHARE if could_be_load else MINOR_SHARE) * whole


def _is_too_small_for_latency(
    culprit: Culprit, rows: Sequence[MetricChange], normalizer: Normalizer, load: LoadChange
) -> bool:
    """Return whether latency decides the result, and changed far more than the culprit explains.

    A request can wait for the CPU time of all others that are in progress.
    """
    is_cpu_per_request = normalizer.basis is Basis.OPERATION and normalizer.in_seconds
    if not (is_cpu_per_request and any(row.metric.name in LATENCIES for row in rows)):
        return False
    requests = 1 + max(load.before.concurrency, load.after.concurrency)
    change = abs(load.after.latency - load.before.latency)
    return requests * abs(culprit.function.total_time.delta) < MINOR_SHARE * change


def _main_route(
    routes: Sequence[RouteChange],
    judgment: Judgment,
    rows: Sequence[MetricChange],
    culprit: Culprit | None,
) -> RouteChange | None:
    if not rows:
        return routes[0] if routes else None
    for route in routes:
        says_more = route.of_calls or route.is_own_wait or culprit is None
        if says_more and _agrees(route.is_worse, judgment, rows):
            return route
    return None


def _main_wait(metrics: Sequence[MetricChange], culprit: Culprit | None) -> MetricChange | None:
    waits = [
        row for row in _certain(metrics) if row.metric.is_wait and row.metric.role is Role.DETAIL
    ]
    wait = max(waits, key=lambda row: abs(row.change.delta), default=None)
    if wait is None or culprit is None:
        return wait
    total = culprit.function.total_time
    return wait if abs(wait.change.delta) >= abs(total.after_share - total.before_share) else None
