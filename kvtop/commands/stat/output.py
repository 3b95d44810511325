"""Formats the runs of ``kvtop stat``, as perf stat's table or as JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from math import sqrt
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvtop.commands.stat.model import Count, Measurement
from kvtop.model.events import TASK_CLOCK
from kvtop.model.events.perf_names import RATIOS
from kvtop.report.schemas import STAT
from kvtop.util.formatting import integer_text, number, percent_text, plural

_VALUE_WIDTH = 18
_RATE_UNITS = (("G", 1e9), ("M", 1e6), ("K", 1e3), ("", 1.0))
_MAX_MULTIPLEXED_SHARE = 0.9999
"""perf prints the share of the time in which it counted with two decimals."""


class _Mean(Struct, frozen=True):
    value: float
    error: float | None
    """The standard error of the mean, as a fraction of the mean. None for a single run."""


class _Total(Struct, frozen=True):
    """An event's mean count over the runs."""

    count: Count
    error: float | None = None

    @property
    def is_multiplexed(self) -> bool:
        return self.count.value is not None and self.count.running <= _MAX_MULTIPLEXED_SHARE


def _mean(values: Sequence[float]) -> _Mean:
    runs = len(values)
    mean = sum(values) / runs
    if runs == 1:
        return _Mean(mean, None)
    variance = sum((value - mean) ** 2 for value in values) / (runs - 1)
    return _Mean(mean, sqrt(variance / runs) / mean if mean else 0.0)


def _totals(runs: Sequence[Measurement]) -> dict[str, _Total]:
    totals = {}
    for event, first in runs[0].counts.items():
        counts = [run.counts[event] for run in runs if event in run.counts]
        values = [count.value for count in counts if count.value is not None]
        if not values:
            totals[event] = _Total(first)
            continue
        mean = _mean(values)
        count = replace(
            first,
            value=mean.value,
            running=sum(count.running for count in counts) / len(counts),
            is_lower_bound=any(count.is_lower_bound for count in counts),
        )
        totals[event] = _Total(count, mean.error)
    return totals


def _cpu_times(runs: Sequence[Measurement]) -> dict[str, float | None]:
    times = {
        "user": [run.user_seconds for run in runs if run.user_seconds is not None],
        "sys": [run.system_seconds for run in runs if run.system_seconds is not None],
    }
    return {name: _mean(values).value if values else None for name, values in times.items()}


def format_table(target: str, runs: Sequence[Measurement], lists_runs: bool) -> str:
    """Return the mean counts and their rates. ``lists_runs`` adds the time of each run."""
    repeats = f" ({len(runs):,} runs)" if len(runs) > 1 else ""
    elapsed = _mean([run.seconds for run in runs])
    lines = ["", f" Performance counter stats for {target}{repeats}:", ""]
    lines += _rows(_totals(runs), elapsed.value)
    lines += ["", f"{elapsed.value:{_VALUE_WIDTH}.6f} seconds time elapsed{_error(elapsed.error)}"]
    for name, seconds in _cpu_times(runs).items():
        if seconds is not None:
            lines.append(f"{seconds:{_VALUE_WIDTH}.6f} seconds {name}")
    if lists_runs and repeats:
        lines.append("")
        for position, run in enumerate(runs, 1):
            lines.append(f"{run.seconds:{_VALUE_WIDTH}.6f} seconds in run {position}")
    if repeats and (failed := sum(bool(run.exit_status) for run in runs)):
        lines += ["", f"These means include {plural(failed, 'failed run')}."]
    if runs[0].note:
        lines += ["", f"These counts are the kernel's own. {runs[0].note}"]
    return "\n".join(lines) + "\n\n"


def _rows(totals: Mapping[str, _Total], seconds: float) -> Iterator[str]:
    values = {
        event: total.count.value for event, total in totals.items() if total.count.value is not None
    }
    metrics = {event: _metric(event, totals[event].count, values, seconds) for event in totals}
    name_width, metric_width = max(map(len, totals)), max(map(len, metrics.values()))
    for event, total in totals.items():
        row = f"{_value(total.count):>{_VALUE_WIDTH}}  {event:<{name_width}}"
        row += f"  {metrics[event]:<{metric_width}}{_error(total.error)}"
        if total.is_multiplexed:
            row += f"  ({percent_text(total.count.running, 2)})"
        yield row.rstrip()


def _value(count: Count) -> str:
    if count.value is None:
        return "<not counted>" if count.is_supported else "<not supported>"
    mark = "≥" if count.is_lower_bound else ""
    if count.unit:
        return f"{mark}{count.value:,.2f} {'ms' if count.unit == 'msec' else count.unit}"
    return f"{mark}{integer_text(count.value)}"


def _metric(event: str, count: Count, values: Mapping[str, float], seconds: float) -> str:
    """Return what a count means: a ratio to another count, or a rate per second of CPU time."""
    if count.value is None:
        return ""
    for name, ratio in RATIOS.items():
        if ratio.numerator == event and values.get(ratio.denominator):
            show = percent_text if ratio.is_share else number
            return f"# {show(count.value / values[ratio.denominator]):>8} {name}"
    if event == TASK_CLOCK:
        return f"# {count.value / 1000 / seconds:8.3f} CPUs utilized"
    if count.unit or not values.get(TASK_CLOCK):
        return ""
    rate = 1000 * count.value / values[TASK_CLOCK]
    if event.partition(":")[0] == "cycles":
        return f"# {rate / 1e9:8.3f} GHz"
    prefix, scale = next((unit for unit in _RATE_UNITS if rate >= unit[1]), _RATE_UNITS[-1])
    return f"# {rate / scale:8.3f} {prefix}/sec"


def _error(error: float | None) -> str:
    return "" if error is None else f"  ( +- {percent_text(error, 2):>6} )"


def format_json(target: str, runs: Sequence[Measurement], lists_runs: bool) -> str:
    """Return the mean counts as one line of JSON. ``lists_runs`` adds the counts of each run."""
    content = {"target": target, "repeats": len(runs), "note": runs[0].note or None, **_keys(runs)}
    if lists_runs:
        content["runs"] = [_keys([run]) for run in runs]
    return json.dumps(STAT.document(content, lists_runs)) + "\n"


def _keys(runs: Sequence[Measurement]) -> dict[str, Any]:
    totals, cpu_times = _totals(runs), _cpu_times(runs)
    elapsed = _mean([run.seconds for run in runs])
    return {
        "exit_status": exit_status(runs),
        "seconds": elapsed.value,
        "relative_error": elapsed.error,
        "user_seconds": cpu_times["user"],
        "system_seconds": cpu_times["sys"],
        "totals": [
            {
                "event": event,
                "value": total.count.value,
                "relative_error": total.error,
                "multiplexed": total.is_multiplexed or total.count.is_lower_bound,
            }
            for event, total in totals.items()
            if total.count.value is not None
        ],
        "not_counted": [event for event, total in totals.items() if total.count.value is None],
    }


def exit_status(runs: Sequence[Measurement]) -> int:
    """Return the exit status of the first run that failed, or 0."""
    return next(filter(None, (run.exit_status for run in runs)), 0)
