"""Writes a comparison as text for a terminal, or as Markdown for a pull request."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from math import isinf
from typing import NamedTuple

from kvtop.compare.comparison import Comparison
from kvtop.compare.functions import Attribution, Basis, FunctionChange, SampleChange
from kvtop.compare.gate import Status, Verdict
from kvtop.compare.headline import headline, path_text
from kvtop.compare.metrics import MetricChange
from kvtop.compare.model import Run
from kvtop.compare.statistics import Difference
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.util.formatting import MISSING, amount, duration_text, number, plural
from kvtop.util.sanitize import safe_text

_COLUMNS = 100
_MIN_SAMPLES_TO_LIST = 10
"""Counting both sides. With fewer, no change can be significant."""
_MAX_INTERVAL_SHOWN = 10.0
_METRIC_ROW = "{:<22}{:>13}{:>13}{:>11}{:>22}  {}"
_FUNCTION_ROW = "{:>9}{:>9}{:>10}{:>10}  {}"
_MARKDOWN_ICONS = {Status.PASS: "✅", Status.FAIL: "❌", Status.INCONCLUSIVE: "⚠️"}
_MARKDOWN_SPECIAL = re.compile(r"([\\`*_{}\[\]<>#|~&@!])")
"""Markup, and the @ that would notify a user."""


class RateUnit(NamedTuple):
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


def write_text(comparison: Comparison, max_functions: int) -> str:
    """Return the headline, the verdicts, and the tables of metrics and functions."""
    lines = [f"{headline(comparison)}."]
    for verdict in comparison.verdicts:
        lines += _verdict_lines(comparison, verdict)
    lines += ["", *_detail_lines(comparison, max_functions)]
    return "".join(f"{line}\n" for line in lines)


def write_markdown(comparison: Comparison, max_functions: int) -> str:
    """Return the headline and the verdicts, followed by the tables in a code block."""
    lines = [f"### {_escape_markdown(headline(comparison))}", ""]
    for verdict in comparison.verdicts:
        condition = _escape_markdown(safe_text(verdict.condition.text))
        lines.append(f"- {_MARKDOWN_ICONS[verdict.status]} {condition}: {verdict_text(verdict)}")
    # Backticks in a function's name could end the code block.
    details = "\n".join(_detail_lines(comparison, max_functions)).replace("`", "'")
    return "\n".join((*lines, "", "```text", details, "```", ""))


def verdict_text(verdict: Verdict) -> str:
    """Describe the change that a condition measured, with advice if it is inconclusive."""
    if verdict.status is Status.INCONCLUSIVE:
        return f"{measured_change_text(verdict)}; {verdict.advice}"
    return measured_change_text(verdict)


def measured_change_text(verdict: Verdict) -> str:
    """Describe the change that a condition measured, and how certain it is."""
    change = _change_text(verdict)
    p_text = "" if verdict.p is None else f" (p = {verdict.p:.2g})"
    if verdict.status is Status.FAIL:
        return f"{change}{p_text}"
    if verdict.status is Status.INCONCLUSIVE:
        return f"{change}, which may be noise{p_text}"
    return change


def _change_text(verdict: Verdict) -> str:
    if verdict.condition.in_seconds:
        return f"{'-' if verdict.change < 0 else '+'}{duration_text(abs(verdict.change))}"
    if verdict.condition.in_points:
        return _points_text(verdict.change)
    return _relative_text(verdict.change)


def assessment(row: MetricChange, alpha: float) -> str:
    """Return the last column of the metrics table."""
    if row.change.p is None:
        return "needs more runs" if row.metric.needs_several_runs else "too short"
    if not row.significant(alpha):
        return "noise"
    if row.metric.better is None:
        return "changed"
    return "worse" if row.is_worse else "better"


def _escape_markdown(text: str) -> str:
    return _MARKDOWN_SPECIAL.sub(r"\\\1", text)


def _verdict_lines(comparison: Comparison, verdict: Verdict) -> Iterator[str]:
    condition, unit = verdict.condition, rate_unit(comparison)
    yield f"{verdict.status.upper()}  {safe_text(condition.text)}: {verdict_text(verdict)}"
    for function in verdict.culprits:
        delta = function.by(condition.attribution).delta * unit.scale
        sign = "-" if delta < 0 else "+"
        yield f"      {_function_name(function)}: {sign}{number(abs(delta))} {unit.suffix}"


def _detail_lines(comparison: Comparison, max_functions: int) -> Iterator[str]:
    yield f"before  {_side_text(comparison.pair.before, comparison.pair.per_run)}"
    yield f"after   {_side_text(comparison.pair.after, comparison.pair.per_run)}"
    yield f"        {_method_text(comparison)}"
    culprit = comparison.culprit
    if culprit is not None and culprit.is_established and culprit.callers:
        yield f"path    {safe_text(path_text(comparison.pair, culprit))}"
    for note in comparison.notes:
        yield from textwrap.wrap(safe_text(f"note: {note}."), _COLUMNS, subsequent_indent="  ")
    if comparison.metrics:
        yield ""
        yield from _metrics_table(comparison)
    if comparison.functions:
        yield from _function_tables(comparison, max_functions)


def _side_text(runs: Sequence[Run], per_run: bool) -> str:
    names = ", ".join(safe_text(run.name, 80) for run in runs)
    sizes = []
    if hosts := max(run.host_count for run in runs):
        sizes.append(plural(hosts, "host"))
    if seconds := sum(run.seconds for run in runs):
        sizes.append(f"{seconds:,.1f} s")
    if per_run:
        if samples := round(sum(run.samples * run.whole.samples_per_weight for run in runs)):
            sizes.append(amount(samples, SAMPLES_UNIT))
    elif samples := sum(run.samples for run in runs):
        unit = next((run.unit for run in runs if run.samples), SAMPLES_UNIT)
        sizes.append(amount(samples, safe_text(unit, 40)))
    return f"{names} ({', '.join(sizes)})"


def _method_text(comparison: Comparison) -> str:
    pair = comparison.pair
    before_blocks, after_blocks = len(pair.before[0].blocks), len(pair.after[0].blocks)
    if pair.independent:
        source = f"{len(pair.before)} and {len(pair.after)} runs"
    elif pair.per_run or max(before_blocks, after_blocks) == 1:
        source = "sample counts only"
    else:
        source = f"{before_blocks} and {after_blocks} blocks of one run each"
    return f"{100 * comparison.confidence:g}% confidence, from {source}"


def _metrics_table(comparison: Comparison) -> Iterator[str]:
    interval_heading = f"{100 * comparison.confidence:g}% INTERVAL"
    yield _METRIC_ROW.format("METRIC", "BEFORE", "AFTER", "CHANGE", interval_heading, "").rstrip()
    for row in comparison.metrics:
        yield _METRIC_ROW.format(
            safe_text(row.metric.name, 38),
            row.metric.format(row.change.before.value),
            row.metric.format(row.change.after.value),
            _relative_text(row.change.relative),
            _interval_text(row.change),
            assessment(row, comparison.alpha),
        )


def _function_tables(comparison: Comparison, max_functions: int) -> Iterator[str]:
    unit = rate_unit(comparison)
    header = _FUNCTION_ROW.format("BEFORE", "AFTER", "CHANGE", "SHARE", "FUNCTION")
    self_rows = _function_rows(comparison, Attribution.SELF, max_functions)
    total_rows = _function_rows(comparison, Attribution.TOTAL, max_functions)
    yield from ("", f"SELF TIME ({unit.heading})", header, *self_rows)
    if total_rows != self_rows:  # They are equal if no function calls another.
        yield from ("", f"TOTAL TIME ({unit.heading})", header, *total_rows)
    yield from ("", "~ not significant")


def _function_rows(comparison: Comparison, attribution: Attribution, limit: int) -> list[str]:
    """Return the significant changes and then the others, each ordered by size."""

    def rank(function: FunctionChange) -> tuple[bool, float]:
        change = function.by(attribution)
        return not change.significant(comparison.alpha), -abs(change.delta)

    listed = [
        function
        for function in comparison.functions
        if function.by(attribution).samples >= _MIN_SAMPLES_TO_LIST
    ]
    return [
        _function_row(comparison, function, function.by(attribution))
        for function in sorted(listed, key=rank)[:limit]
    ]


def _function_row(comparison: Comparison, function: FunctionChange, change: SampleChange) -> str:
    scale = rate_unit(comparison).scale
    marker = "" if change.significant(comparison.alpha) else "~ "
    return _FUNCTION_ROW.format(
        number(change.before_rate * scale),
        number(change.after_rate * scale),
        _relative_text(change.relative),
        _points_text(change.after_share - change.before_share),
        marker + _function_name(function, max_length=56),
    )


def _function_name(function: FunctionChange, max_length: int = 120) -> str:
    frame = function.frame
    location = safe_text(frame.object.rsplit("/", 1)[-1], 24).strip("[]")
    if frame.line:
        location += f":{frame.line}"
    if not location or location == frame.symbol.strip("[]"):
        return safe_text(frame.symbol, max_length)
    suffix = f"  [{location}]"
    return safe_text(frame.symbol, max_length - len(suffix)) + suffix


def rate_unit(comparison: Comparison) -> RateUnit:
    """Return the unit in which all formats show the rates of functions."""
    units = _TIME_UNITS if comparison.in_seconds else _SAMPLE_UNITS
    unit, pair = units.get(comparison.basis, _SHARE_UNIT), comparison.pair
    return RateUnit(pair.term_for(unit.heading), pair.term_for(unit.suffix), unit.scale)


def _relative_text(change: float | None) -> str:
    if change is None:
        return "new"
    if isinf(change):
        return "new" if change > 0 else "gone"
    return f"{change:+.1%}"


def _points_text(share_difference: float) -> str:
    return f"{100 * share_difference:+.2f} pp"


def _interval_text(change: Difference) -> str:
    if change.low is None or change.high is None:
        return MISSING
    if change.high > _MAX_INTERVAL_SHOWN:
        return f"{change.low:+.1%} … >{_MAX_INTERVAL_SHOWN:+.0%}"
    return f"{change.low:+.1%} … {change.high:+.1%}"
