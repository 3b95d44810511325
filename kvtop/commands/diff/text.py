"""Formats a comparison for a terminal or a pull request."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import isinf

from msgspec import Struct

from kvtop.cli.gate_status import GateStatus
from kvtop.commands.diff.comparison import Comparison
from kvtop.commands.diff.fail_on import GateCondition
from kvtop.commands.diff.functions import Basis, FunctionChange
from kvtop.commands.diff.gate import Verdict
from kvtop.commands.diff.headline import diagnosis_below_headline, headline, outline_rows
from kvtop.commands.diff.metrics import Judgment, MetricChange, Role
from kvtop.commands.diff.model import MEMORY, Run
from kvtop.commands.diff.route_metrics import RouteMetrics
from kvtop.commands.diff.routes import RouteChange, RowChange
from kvtop.model.profile.request_labels import shorten_request
from kvtop.model.profile.statistics import Difference
from kvtop.model.profile.units import SAMPLES_UNIT
from kvtop.report.blocks import (
    Block,
    Headline,
    Item,
    Items,
    Table,
    Text,
    Tree,
    code_columns,
    number_columns,
    text_columns,
)
from kvtop.report.tables.functions import location_cell
from kvtop.report.tables.route_table import MIN_SHARE_OF_ROW, calls_text
from kvtop.util.formatting import MISSING, amount, duration_text, number, plural, rounded_number
from kvtop.util.sanitize import safe_text

_MAX_SYMBOL_LENGTH = 120
_MAX_ROUTE_TABLES = 3
_MAX_ROUTE_ROWS = 6
_MAX_LISTED_ROUTES = 8
_ICONS = {GateStatus.PASS: "✅", GateStatus.FAIL: "❌", GateStatus.INCONCLUSIVE: "⚠️"}


class RateUnit(Struct, frozen=True):
    """How the rates of functions are shown."""

    heading: str
    suffix: str
    scale: float


_SHARE_UNIT = RateUnit("% of all samples", "pp", 100.0)
_TIME_UNITS = {
    Basis.RUN: RateUnit("ms per run, on a CPU or waiting", "ms", 1e3),
    Basis.OPERATION: RateUnit("CPU µs/op", "µs/op", 1e6),
    Basis.SECOND: RateUnit("CPU ms/s", "ms/s", 1e3),
}
_SAMPLE_UNITS = {
    Basis.OPERATION: RateUnit("samples/op", "samples/op", 1.0),
    Basis.SECOND: RateUnit("samples/s", "samples/s", 1.0),
}


def comparison_blocks(comparison: Comparison, max_functions: int, is_full: bool) -> Iterator[Block]:
    """Yield the text report: headline, verdicts, changes and their causes, inputs, and notes."""
    yield Headline(headline(comparison))
    yield from result_blocks(comparison, is_full)
    yield from cause_blocks(comparison, max_functions, is_full)
    yield Text("")
    yield from input_blocks(comparison)


def result_blocks(comparison: Comparison, is_full: bool) -> Iterator[Block]:
    """Yield what has changed: the diagnosis, verdicts, warnings, metrics and table by route."""
    if diagnosis := diagnosis_below_headline(comparison):
        yield Text(f"The {diagnosis}.")
    yield Items([_verdict(comparison, verdict) for verdict in comparison.verdicts])
    yield Items(list(_own_warnings(comparison)))
    yield _metrics_table(comparison, is_full)
    yield from _table_by_route(comparison, is_full)


def cause_blocks(comparison: Comparison, max_functions: int, is_full: bool) -> Iterator[Block]:
    """Yield where time was added or saved: the call tree, the routes' time and the functions."""
    yield Tree(outline_rows(comparison))
    yield from map(_route_table, comparison.routes[: None if is_full else _MAX_ROUTE_TABLES])
    yield from _function_table(comparison, max_functions)


def input_blocks(comparison: Comparison) -> Iterator[Block]:
    """Yield what was compared and how, and the caveats."""
    yield Items(list(_inputs(comparison)))
    for note in comparison.notes:
        yield Text(f"note: {note}.", muted=True)


def verdict_text(verdict: Verdict) -> str:
    """Describe the change that a ``--fail-on`` condition measured, with advice if inconclusive."""
    if verdict.status is GateStatus.INCONCLUSIVE:
        return f"{measured_change_text(verdict)}; {verdict.advice}"
    return measured_change_text(verdict)


def measured_change_text(verdict: Verdict) -> str:
    """Describe the change that a ``--fail-on`` condition measured, and how certain it is."""
    change = _change_text(verdict.condition, verdict.change)
    if verdict.hidden is not None:
        hidden = _change_text(verdict.condition, verdict.hidden)
        return f"{change}, but noise could hide up to {hidden}"
    p_text = "" if verdict.p is None else f" (p = {verdict.p:.2g})"
    if verdict.status is GateStatus.FAIL:
        return f"{change}{p_text}"
    if verdict.status is GateStatus.INCONCLUSIVE:
        return f"{change}, which may be noise{p_text}"
    return change


def _change_text(condition: GateCondition, change: float) -> str:
    if condition.in_seconds:
        return f"{'-' if change < 0 else '+'}{duration_text(abs(change))}"
    if condition.in_points:
        return f"{100 * change:+z.2f} pp"
    return _relative_text(change)


def _verdict(comparison: Comparison, verdict: Verdict) -> Item:
    condition, unit = verdict.condition, rate_unit(comparison)
    culprits = []
    for function in verdict.culprits:
        delta = function.by(condition.attribution).delta * unit.scale
        sign = "-" if delta < 0 else "+"
        name = safe_text(function.name, _MAX_SYMBOL_LENGTH)
        if location := _location(function):
            name += f"  [{location}]"
        culprits.append(f"{name}: {sign}{number(abs(delta))} {unit.suffix}")
    text = f"{condition.text}: {verdict_text(verdict)}"
    return Item(verdict.status.upper(), text, culprits, _ICONS[verdict.status])


def _own_warnings(comparison: Comparison) -> Iterator[Item]:
    for side, warnings in zip(("before", "after"), comparison.own_warnings, strict=True):
        for warning in warnings:
            if warning is not comparison.conclusion.diagnosed:  # Its cause has been given.
                yield Item(f"only {side}", warning.headline)


def _inputs(comparison: Comparison) -> Iterator[Item]:
    pair = comparison.pair
    yield Item("before", _side_text(pair.before, pair.per_run))
    yield Item("after", _side_text(pair.after, pair.per_run), [_method_text(comparison)])
    if similar := [_both_values(row) for row in comparison.metrics if _is_reassuring(row)]:
        yield Item("similar", ", ".join(similar))


def _is_reassuring(row: MetricChange) -> bool:
    is_speed = row.metric.role in (Role.TIME, Role.THROUGHPUT, Role.COST)
    return row.judgment is Judgment.SAME and is_speed and row.metric.name != MEMORY


def _both_values(row: MetricChange) -> str:
    before, after = map(row.metric.format, (row.change.before.value, row.change.after.value))
    return f"{row.metric.name} {before} → {after}"


def _side_text(runs: Sequence[Run], per_run: bool) -> str:
    names = ", ".join(safe_text(run.name, 80) for run in runs)
    sizes = []
    if hosts := max(run.host_count for run in runs):
        sizes.append(plural(hosts, "host"))
    if seconds := sum(run.seconds for run in runs):
        sizes.append(f"{seconds:,.1f} s")
    if per_run:
        if samples := sum(run.timing.sample_count for run in runs if run.timing):
            sizes.append(amount(samples, SAMPLES_UNIT))
    elif samples := sum(run.samples for run in runs):
        unit = next((run.unit for run in runs if run.samples), SAMPLES_UNIT)
        sizes.append(amount(samples, safe_text(unit, 40)))
    return f"{names} ({', '.join(sizes)})"


def _method_text(comparison: Comparison) -> str:
    pair = comparison.pair
    before_blocks, after_blocks = len(pair.before[0].blocks), len(pair.after[0].blocks)
    if any(row.change_of_means for row in comparison.metrics):
        source = f"the medians and ranks of {len(pair.before)} and {len(pair.after)} runs"
    elif pair.independent:
        source = f"{len(pair.before)} and {len(pair.after)} runs"
    elif pair.per_run or max(before_blocks, after_blocks) == 1:
        source = "the samples alone, without the noise between runs"
    else:
        source = f"{before_blocks} time intervals before and {after_blocks} after"
    return f"{100 * comparison.confidence:g}% confidence, from {source}"


def _route_table(route: RouteChange) -> Table:
    min_seconds = MIN_SHARE_OF_ROW * max(route.mean_seconds)
    large = [row for row in route.rows if max(cost.seconds for cost in row) >= min_seconds]
    shown = large[:_MAX_ROUTE_ROWS]
    if route.row not in shown:
        shown.append(route.row)
    small = [row for row in route.rows if row not in shown]
    if len(small) == 1:
        shown.append(small.pop())
    groups = [(row.title, [row]) for row in shown]
    if small:
        groups.append((f"{len(small):,} smaller parts", small))
    rows = [_route_row(title, rows) for title, rows in (*groups, ("total", route.rows))]
    columns = number_columns("Before", "After", "Calls before", "Calls after")
    caption = f"Time per request ({safe_text(route.name, _MAX_SYMBOL_LENGTH)})"
    return Table(columns + text_columns("Spent on"), rows, caption).without_empty_columns()


def _route_row(title: str, rows: Sequence[RowChange]) -> list[str]:
    sides = [row.before for row in rows], [row.after for row in rows]
    seconds = (duration_text(sum(cost.seconds for cost in side)) for side in sides)
    calls = (calls_text(sum(cost.calls for cost in side)) for side in sides)
    return [*seconds, *calls, shorten_request(safe_text(title), _MAX_SYMBOL_LENGTH)]


def _metrics_table(comparison: Comparison, is_full: bool) -> Table:
    rows = [
        [
            row.metric.name,
            row.metric.format(row.change.before.value),
            row.metric.format(row.change.after.value),
            _relative_text(row.change.relative),
            _interval_text(row.change) if _shows_interval(row) else "",
            row.judgment,
        ]
        for row in comparison.metrics
        if is_full or (row.judgment is not Judgment.SAME and row.metric.role is not Role.EXTRA)
    ]
    interval = f"{100 * comparison.confidence:g}% interval"
    numbers = number_columns("Before", "After", "Change", interval)
    return Table(text_columns("Metric") + numbers + text_columns(""), rows).without_empty_columns()


def _shows_interval(row: MetricChange) -> bool:
    """Return whether the interval supports the judgment, which allows for more kinds of noise."""
    return row.judgment.is_certain or (row.judgment is Judgment.SAME and row.change.may_be_zero)


def _table_by_route(comparison: Comparison, is_full: bool) -> Iterator[Block]:
    """Yield a row for each route. Unless ``is_full``, that needs two routes and a change."""
    routes = comparison.by_route
    changed = [route for route in routes if route.deciding and route.deciding.judgment.is_certain]
    is_same = comparison.conclusion.judgment is Judgment.SAME and not changed
    if not is_full and (len(routes) <= 1 or is_same):
        return
    first = [*changed, *(route for route in routes if route not in changed)]
    shown = [route for route in routes if is_full or route in first[:_MAX_LISTED_ROUTES]]
    figures = number_columns(comparison.pair.term_for("ops/s"), "p50", "p99")
    columns = code_columns("Route") + figures + text_columns("")
    yield Table(columns, [_route_metrics_row(route) for route in shown])
    if omitted := len(routes) - len(shown):
        yield Text(f"Not shown: {plural(omitted, 'route')}; add --full.", muted=True)


def _route_metrics_row(route: RouteMetrics) -> list[str]:
    before, after = (
        [MISSING] * 3
        if side is None
        else [number(side.rate), duration_text(side.p50), duration_text(side.p99)]
        for side in (route.before, route.after)
    )
    figures = [f"{old} → {new}" for old, new in zip(before, after, strict=True)]
    if (row := route.deciding) is None:
        return [route.name, *figures, "only after" if route.before is None else "only before"]
    is_failure = row.metric.role is Role.FAILURE
    reason = f": {_both_values(row)}" if is_failure else ""
    return [route.name, *figures, f"{row.judgment}{reason}"]


def _function_table(comparison: Comparison, max_functions: int) -> Iterator[Block]:
    changed = [one for one in comparison.functions if one.self_time.significant(comparison.alpha)]
    unit = rate_unit(comparison)
    rows = [
        [
            number(function.self_time.before_rate * unit.scale),
            number(function.self_time.after_rate * unit.scale),
            _relative_text(function.self_time.relative),
            function.name,
            _location(function),
        ]
        for function in changed[:max_functions]
    ]
    columns = number_columns("Before", "After", "Change") + code_columns("Function")
    yield Table(columns + text_columns("Location"), rows, f"Self time ({unit.heading})")
    if smaller := len(changed) - len(rows):
        yield Text(f"Not shown: {plural(smaller, 'smaller significant change')}.", muted=True)


def _location(function: FunctionChange) -> str:
    frame = function.frame
    location = location_cell(frame.file, frame.line, frame.object, frame.is_launched)
    return "" if location == frame.symbol.strip("[]") else location


def rate_unit(comparison: Comparison) -> RateUnit:
    """Return the unit in which all formats show the functions' normalized time or samples."""
    units = _TIME_UNITS if comparison.in_seconds else _SAMPLE_UNITS
    unit, pair = units.get(comparison.basis, _SHARE_UNIT), comparison.pair
    return RateUnit(pair.term_for(unit.heading), pair.term_for(unit.suffix), unit.scale)


def _relative_text(change: float | None) -> str:
    if change is None:
        return "new"
    if isinf(change):
        return "new" if change > 0 else "gone"
    if change >= 1:
        return f"{rounded_number(1 + change)}×"
    # A confidence interval may extend below -100%, which no metric can.
    return f"{max(change, -1):+z.1%}"


def _interval_text(change: Difference) -> str:
    if change.low is None or change.high is None:
        return ""
    return f"{_relative_text(change.low)} … {_relative_text(change.high)}"
