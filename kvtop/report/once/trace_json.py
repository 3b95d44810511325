"""The key ``traces`` of a report's JSON: system calls, locks, the disks and memory accesses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvtop.model.events import CollectorStatus
from kvtop.model.events.trace import TRACE_NAMES, TraceView
from kvtop.report.tables.trace_tables import METRICS, TraceLine, TraceResult

_KEY_OF_COLUMN = {"who": "process", "comm": "issued_by", "symbol": "function"}


def traces_as_json(
    traces: Mapping[TraceView, TraceResult], collectors: Mapping[str, CollectorStatus]
) -> dict[str, Any]:
    """Return each view that was asked for. Its value is None if nothing could be traced."""
    return {
        name: _table(traces[view]) if view in traces else None
        for name, view in TRACE_NAMES.items()
        if view in traces or view in collectors
    }


def _table(trace: TraceResult) -> dict[str, Any]:
    return {
        "seconds": trace.coverage.seconds,
        "traced_share": trace.coverage.share,
        "lost_events": trace.coverage.lost,
        "rows": [_row(trace, line) for line in trace.lines],
    }


def _row(trace: TraceResult, line: TraceLine) -> dict[str, Any]:
    def value(metric: str) -> float | None:
        return METRICS[metric][1](line, trace.coverage)

    row: dict[str, Any] = {
        _KEY_OF_COLUMN.get(column, column): line.texts[column] or None for column in trace.keys
    }
    row["count"] = line.count
    if trace.view is TraceView.MEMORY:
        return row | {"share": value("weight")}
    row |= {
        "rate": value("rate"),
        "total_seconds": value("total"),
        "mean_seconds": value("average"),
        "max_seconds": value("longest"),
    }
    if trace.view is TraceView.BLOCK_IO:
        row["byte_rate"] = value("size")
    if trace.view is not TraceView.LOCKS:
        row["errors"] = dict(line.errors)
    return row
