"""Sums up a comparison in one sentence that names the largest change."""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.compare.comparison import Comparison
from kvtop.compare.functions import FunctionChange
from kvtop.compare.gate import MAX_UNSYMBOLIZED_SHARE
from kvtop.compare.metrics import MIN_WAIT_SHARE, MetricChange
from kvtop.compare.model import RUN_TIME, Pair, Run
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.formats.model import measures_cpu_time
from kvtop.formats.units import NANOSECONDS_PER_UNIT, SAMPLES_UNIT
from kvtop.util.formatting import span_text
from kvtop.util.sanitize import safe_text

_SPEED_METRICS = "ops/s", "cpu/op", "p50", "p99"
_MIN_LOSS_TO_GAIN_RATIO = 1.5
"""A gain lowers all other shares, so a loss must be this much larger to be the headline."""
_NEARLY_LARGEST = 0.7
"""Changes of at least this fraction of the largest one are candidates for the headline."""
_NOTEWORTHY_RUN_TIME_CHANGE = 0.1
_SMALLEST_P_SHOWN = 0.001
_MIN_UNTESTED_SHARE_CHANGE = 0.05
"""Where noise is unknown, a smaller change of a share is not worth the first line."""


def headline(comparison: Comparison) -> str:
    """Return what changed, as a sentence without a final period."""
    if comparison.pair.symbol_mismatch:
        return f"Cannot compare functions: {comparison.pair.symbol_mismatch}"
    function, wait = main_culprit(comparison), _most_changed_wait(comparison)
    if wait is not None and abs(wait.change.delta) > _share_change(function):
        return _describe_wait(comparison.pair, wait)
    if function is not None:
        return _describe_function(comparison.pair, function)
    return _describe_speed(comparison) or _describe_no_change(comparison)


def main_culprit(comparison: Comparison) -> FunctionChange | None:
    """Return the function that best explains the change.

    If ``parse`` became slower, so did the total time of all its callers. Its self time sets it
    apart from them.
    """
    changed = [
        function for function in comparison.functions if _has_changed(function, comparison.alpha)
    ]
    if not changed:
        # A function that a condition names is tested alone, which detects smaller changes.
        changed = [function for verdict in comparison.verdicts for function in verdict.culprits]
    deltas = [function.total_time.delta for function in changed]
    gain, loss = max(deltas, default=0.0), -min(deltas, default=0.0)
    is_gain = gain > 0 and gain * _MIN_LOSS_TO_GAIN_RATIO >= loss
    direction, largest = (1, gain) if is_gain else (-1, loss)
    if largest <= 0:
        return None

    threshold = _NEARLY_LARGEST * largest
    candidates = [
        function for function in changed if direction * function.total_time.delta >= threshold
    ]
    by_self_time = max(candidates, key=lambda function: abs(function.self_time.delta))
    if abs(by_self_time.self_time.delta) >= threshold:
        return by_self_time
    # The change is spread over many callees, so name their innermost common caller.
    return min(candidates, key=lambda function: function.total_time.samples)


def _has_changed(function: FunctionChange, alpha: float) -> bool:
    if function.frame.symbol.startswith("["):  # a placeholder such as [unknown]
        return False
    if function.total_time.p is None:
        return _share_change(function) >= _MIN_UNTESTED_SHARE_CHANGE
    return function.self_time.significant(alpha) or function.total_time.significant(alpha)


def _share_change(function: FunctionChange | None) -> float:
    if function is None:
        return 0.0
    return abs(function.total_time.after_share - function.total_time.before_share)


def _most_changed_wait(comparison: Comparison) -> MetricChange | None:
    waits = [row for row in comparison.metrics if row.metric.is_wait]
    changed = [
        wait
        for wait in waits
        if wait.significant(comparison.alpha / len(waits))
        and abs(wait.change.delta) >= MIN_WAIT_SHARE
    ]
    return max(changed, key=lambda wait: abs(wait.change.delta), default=None)


def _describe_wait(pair: Pair, wait: MetricChange) -> str:
    state, before, after = wait.metric.name, wait.change.before.value, wait.change.after.value
    side_that_waits_more = pair.after if after > before else pair.before
    waiter = side_that_waits_more[0].top_waiters.get(state) or "The program"
    return f"{waiter} {state} {min(after, 1):.0%} of the time, was {min(before, 1):.0%}"


def _describe_function(pair: Pair, function: FunctionChange) -> str:
    total, frame, run = function.total_time, function.frame, pair.after[0]
    location = run.locations.get((frame.symbol, frame.object), frame)
    line = location.line or frame.line
    name = function_location(AppFunction(frame, location.file, line, 0.0, 0.0, 0, 0))
    shares = f"{total.after_share:.0%} of {_profiled_quantity(run)}, was {total.before_share:.0%}"
    return f"{name} uses {shares} ({_p_text(total.p)})"


def _p_text(p: float | None) -> str:
    if p is None:
        return "noise unknown"
    return f"p < {_SMALLEST_P_SHOWN}" if p < _SMALLEST_P_SHOWN else f"p = {p:.1g}"


def _profiled_quantity(run: Run) -> str:
    if run.unit in NANOSECONDS_PER_UNIT:
        return "CPU time" if measures_cpu_time(run.event) else "the time"
    if run.unit != SAMPLES_UNIT:
        return f"the {safe_text(run.unit, 40)}"
    if not run.event or measures_cpu_time(run.event):
        return "CPU time"
    return safe_text(run.event, 40)


def _describe_speed(comparison: Comparison) -> str:
    alpha = comparison.alpha / len(_SPEED_METRICS)  # Bonferroni correction
    names = [comparison.pair.term_for(name) for name in _SPEED_METRICS]
    for row in comparison.metrics:
        if row.metric.name in names and row.significant(alpha):
            verb = "rose" if row.change.delta > 0 else "fell"
            size = abs(row.change.relative or 0.0)
            return f"{row.metric.name} {verb} by {size:.0%}; no function changed significantly"
    return ""


def _describe_no_change(comparison: Comparison) -> str:
    """Say that nothing changed, or why a change could have been missed."""
    pair = comparison.pair
    if min(pair.unsymbolized) > MAX_UNSYMBOLIZED_SHARE:
        return f"Cannot compare functions: {min(pair.unsymbolized):.0%} of samples are unsymbolized"
    if pair.sample_shortage:
        return f"Cannot compare functions: {pair.sample_shortage}"
    for row in comparison.metrics:
        is_untested_run_time = row.metric.name == RUN_TIME and row.change.p is None
        if is_untested_run_time and abs(row.change.relative or 0.0) > _NOTEWORTHY_RUN_TIME_CHANGE:
            after, before = span_text(row.change.after.value), span_text(row.change.before.value)
            return (
                f"Run time is {after}, was {before}; pass several runs per side to rule out noise"
            )
    return "No significant change"
