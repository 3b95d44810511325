"""A comparison as text for a terminal of 100 columns, and the words that Markdown shares."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Sequence
from itertools import chain
from math import isinf

from kvtop.compare.comparison import Comparison
from kvtop.compare.functions import MIN_SAMPLES_TO_COMPARE, Basis, Figure, FunctionChange
from kvtop.compare.gate import Verdict
from kvtop.compare.model import Metric, MetricChange, Run
from kvtop.util.formatting import amount, number
from kvtop.util.sanitize import safe_text

_UNITS = {"us": " µs", "percent": " %", "bytes": " MiB", "count": ""}


def value_text(metric: Metric, value: float) -> str:
    shown = value / (1 << 20) if metric.unit == "bytes" else value * metric.scale
    return f"{number(shown)}{_UNITS.get(metric.unit, f' {metric.unit}')}"


def percent(share: float | None, digits: int = 1) -> str:
    if share is None:
        return "new"
    if isinf(share):
        return "new" if share > 0 else "gone"
    return f"{100 * share:+.{digits}f} %"


def interval(change: MetricChange) -> str:
    """The confidence interval of the change; its end is cut at tenfold."""
    low, high = change.change.low, change.change.high
    if low is None or high is None:
        return "-"
    above = f"{100 * high:+.1f} %" if high <= 10.0 else "> +1000 %"
    return f"{100 * low:+.1f} … {above}"


def judgement(change: MetricChange, alpha: float) -> str:
    if change.change.p is None:
        return "needs runs" if change.metric.by_start else "too short"
    if not change.significant(alpha):
        return "noise"
    if not change.metric.better:
        return "changed"
    return "worse" if change.worse else "better"


def rate_unit(comparison: Comparison) -> tuple[str, float]:
    """The unit in which rates of functions are shown, and the factor from a rate to it."""
    match comparison.basis, comparison.in_cpu:
        case Basis.OPERATION, True:
            return "CPU µs/op", 1e6
        case Basis.OPERATION, False:
            return "samples/op", 1.0
        case Basis.SECOND, True:
            return "CPU ms/s", 1e3
        case Basis.SECOND, False:
            return "samples/s", 1.0
    return "share %", 100.0


def rate_text(comparison: Comparison, rate: float) -> str:
    return number(rate * rate_unit(comparison)[1])


def delta_text(comparison: Comparison, delta: float) -> str:
    text = rate_text(comparison, abs(delta))
    unit = rate_unit(comparison)[0].removeprefix("CPU ").removeprefix("share ")
    unit = "pp" if unit == "%" else unit
    return f"{'-' if delta < 0 else '+'}{text} {unit}"


def side_text(runs: Sequence[Run]) -> str:
    names = ", ".join(safe_text(run.name, 80) for run in runs)
    seconds = sum(run.seconds for run in runs)
    samples = sum(run.samples for run in runs)
    unit = next((run.unit for run in runs if run.samples), "samples")
    parts = [f"{seconds:,.1f} s"] if seconds else []
    if samples:
        parts.append(amount(samples, safe_text(unit, 40)))
    return f"{names} ({', '.join(parts)})"


def method_text(comparison: Comparison) -> str:
    pair = comparison.pair
    level = f"{100 * comparison.confidence:g} %"
    if pair.independent:
        units = f"{len(pair.before)} and {len(pair.after)} runs"
    else:
        blocks = len(pair.before[0].blocks), len(pair.after[0].blocks)
        if max(blocks) == 1:
            return f"significance {level}, of the counts alone"
        units = f"{blocks[0]} and {blocks[1]} blocks of one run each"
    return f"significance {level}, from {units}"


def function_name(function: FunctionChange, limit: int = 120) -> str:
    frame = function.frame
    where = safe_text(frame.object.rsplit("/", 1)[-1], 24).strip("[]")
    if frame.line:
        where += f":{frame.line}"
    if not where or where == frame.symbol.strip("[]"):
        return safe_text(frame.symbol, limit)
    return f"{safe_text(frame.symbol, limit - len(where) - 4)}  [{where}]"


Row = tuple[FunctionChange, Figure]


def _sorted(comparison: Comparison, rows: list[Row]) -> list[Row]:
    """Changes that are no noise first, then by size; without functions that have few samples."""
    rows = [row for row in rows if row[1].before + row[1].after >= MIN_SAMPLES_TO_COMPARE]
    rows.sort(key=lambda row: (not row[1].significant(comparison.alpha), -abs(row[1].delta)))
    return rows


def condition_text(verdict: Verdict) -> str:
    if verdict.condition.points:
        change = f"{100 * verdict.change:+.2f} pp"
    else:
        change = percent(verdict.change)
    if verdict.fails:
        return f"{change}, p = {verdict.p:.2g}"
    if verdict.past:
        return f"{change}, which may be noise (p = {verdict.p:.2g}); {verdict.advice}"
    return change


def _status(verdict: Verdict) -> str:
    if verdict.fails:
        return "FAIL"
    return "INCONCLUSIVE" if verdict.is_inconclusive else "PASS"


_MARKDOWN_MARKS = {"FAIL": "❌", "INCONCLUSIVE": "⚠️", "PASS": "✅"}
COLUMNS = 100
_HEAD = f"{'BEFORE':>9}{'AFTER':>9}{'CHANGE':>10}{'SHARE':>10}  NAME"


def write_text(comparison: Comparison, rows: int) -> str:
    lines = chain((f"{comparison.headline}.",), _verdicts(comparison), _details(comparison, rows))
    return "".join(f"{line}\n".replace(" \n", "\n") for line in lines)


def write_markdown(comparison: Comparison, rows: int) -> str:
    """For a comment on a pull request: the answer, and the rest as it is on a terminal."""
    lines = [f"### {_escaped(comparison.headline)}", ""]
    for verdict in comparison.verdicts:
        mark = _MARKDOWN_MARKS[_status(verdict)]
        text = _escaped(safe_text(verdict.condition.text))
        lines.append(f"- {mark} {text}: {condition_text(verdict)}")
    # No name in the text may end the code block.
    details = "\n".join(_details(comparison, rows)).replace("`", "'")
    return "\n".join((*lines, "", "```text", details.strip(), "```", ""))


def _escaped(text: str) -> str:
    """Text that Markdown shows as it is: no markup, no mention of a person."""
    return re.sub(r"([\\`*_{}\[\]<>#|~&@!])", r"\\\1", text)


def _verdicts(comparison: Comparison) -> Iterator[str]:
    for verdict in comparison.verdicts:
        state = _status(verdict)
        yield f"{state}  {safe_text(verdict.condition.text)}: {condition_text(verdict)}"
        for function in verdict.guilty:
            change = delta_text(comparison, verdict.figure(function).delta)
            yield f"       {function_name(function)}: {change}"


def _details(comparison: Comparison, rows: int) -> Iterator[str]:
    pair = comparison.pair
    yield ""
    yield f"before  {side_text(pair.before)}"
    yield f"after   {side_text(pair.after)}"
    yield f"        {method_text(comparison)}"
    for note in comparison.notes:
        yield from textwrap.wrap(f"note: {note}.", COLUMNS, subsequent_indent="  ")
    yield from _metrics(comparison)
    if comparison.functions:
        heading, _ = rate_unit(comparison)
        own = _sorted(comparison, [(f, f.own) for f in comparison.functions])[:rows]
        total = _sorted(comparison, [(f, f.total) for f in comparison.functions])[:rows]
        yield from ("", f"FUNCTIONS, on their own ({heading})", _HEAD)
        yield from (_row(comparison, *row) for row in own)
        # Both tables are the same where no function calls another.
        if [(f.frame_id, figure) for f, figure in own] != [(f.frame_id, g) for f, g in total]:
            yield from ("", f"FUNCTIONS, with what they call ({heading})", _HEAD)
            yield from (_row(comparison, *row) for row in total)
        yield from ("", "~ may be noise")


def _metrics(comparison: Comparison) -> Iterator[str]:
    if not comparison.metrics:
        return
    head = f"{100 * comparison.confidence:g} % INTERVAL"
    yield ""
    yield f"{'FIGURE':<22}{'BEFORE':>13}{'AFTER':>13}{'CHANGE':>11}{head:>22}"
    for row in comparison.metrics:
        before, after = (
            value_text(row.metric, side.value) for side in (row.change.before, row.change.after)
        )
        change = percent(row.change.relative)
        yield (
            f"{safe_text(row.metric.name, 38):<22}{before:>13}{after:>13}{change:>11}"
            f"{interval(row):>22}  {judgement(row, comparison.alpha)}"
        )


def _row(comparison: Comparison, function: FunctionChange, figure: Figure) -> str:
    before = rate_text(comparison, figure.before_rate)
    after = rate_text(comparison, figure.after_rate)
    share = f"{100 * (figure.after_share - figure.before_share):+.2f} pp"
    mark = "" if figure.significant(comparison.alpha) else "~ "
    return (
        f"{before:>9}{after:>9}{percent(figure.relative):>10}{share:>10}  "
        f"{mark}{function_name(function, 56)}"
    )
