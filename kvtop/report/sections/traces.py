"""The sections for the trace views: system calls, locks, run queue, block I/O and memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvtop.analysis.threads.run_queue import run_queue_table
from kvtop.model.events.trace import QueueRow, TraceCoverage, TraceReading, TraceView
from kvtop.report.blocks import Block, Section, Table, Text, code_columns, number_columns
from kvtop.report.inputs import RecordedRun
from kvtop.report.tables.trace_tables import (
    LAYOUTS,
    METRICS,
    TEXT_COLUMNS,
    TraceLine,
    TraceResult,
    trace_result,
)
from kvtop.util.formatting import (
    duration_text,
    moment,
    number,
    percent_text,
    plural,
    size_text,
    span_text,
)

_MAX_ROWS = 8
_MIN_RUN_QUEUE_SHARE = 0.3
"""The run-queue section is omitted unless some row waited for this fraction of the time. Shorter
delays are normal on a shared host."""
_FULL_COVERAGE = 0.995
"""Trace coverage from this fraction up counts as complete, because it would print as 100%."""
_FORMATTERS: dict[str, Callable[[float | None], str]] = {
    "count": number,
    "bytes": size_text,
    "share": percent_text,
    "seconds": duration_text,
}


def trace_sections(recorded: RecordedRun) -> Iterator[Section]:
    """Yield a section for each kind of kernel trace that has data, such as system calls.

    If a kind of trace has several results, the one that covers the most time is shown.
    """
    for view, layout in LAYOUTS.items():
        if reading := _reading(recorded, view):
            description = _describe_coverage(reading.coverage, recorded.start)
            if layout.note:
                description += f" {_capitalize(layout.note)}."
            trace = trace_result(recorded.state, reading)
            omits_rows = len(trace.lines) > _MAX_ROWS
            caption = f"Top {_MAX_ROWS} of {len(trace.lines):,}" if omits_rows else ""
            blocks = Text(description), _table(trace, _MAX_ROWS, caption)
            yield Section(str(view).replace("_", ""), layout.name, blocks)


def trace_blocks(trace: TraceResult, max_rows: int) -> Iterator[Block]:
    """Yield the table of a trace for a text report, with a caption that says what it covers."""
    coverage, name = trace.coverage, LAYOUTS[trace.view].name
    span = f"in {_length_text(coverage)}"
    if not trace.lines:
        yield Text(f"{name}: none traced {span}")
        return
    remarks = [span]
    if coverage.share < _FULL_COVERAGE:
        remarks.append(f"estimated from {percent_text(coverage.share, 0)} of that time")
    if coverage.lost:
        remarks.append(f"{plural(coverage.lost, 'event')} lost")
    if len(trace.lines) > max_rows:
        remarks.append(f"top {max_rows} of {len(trace.lines):,}")
    table = _table(trace, max_rows, f"{name} ({', '.join(remarks)})")
    yield table.without_empty_columns()


def _reading(recorded: RecordedRun, view: TraceView) -> TraceReading | None:
    if view.has_collector:
        return recorded.state.traces.most_complete(view)
    table = run_queue_table(recorded.state, recorded.start, recorded.end)
    if table is None:
        return None
    waited = max(row.wait_seconds for row in table.rows if isinstance(row, QueueRow))
    return table if waited >= _MIN_RUN_QUEUE_SHARE * table.coverage.seconds else None


def _length_text(coverage: TraceCoverage) -> str:
    seconds = coverage.seconds
    return duration_text(seconds) if seconds < 1 else span_text(round(seconds, 1))


def _describe_coverage(coverage: TraceCoverage, start: float) -> str:
    text = f"Covers the {_length_text(coverage)} up to {moment(coverage.time - start)}"
    if coverage.share < _FULL_COVERAGE:
        text += f" (estimated from {percent_text(coverage.share, 0)} of that time)"
    text += f", at {number(coverage.event_rate)} events/s"
    if coverage.lost:
        text += f"; {plural(coverage.lost, 'event')} lost"
    return f"{text}."


def _table(trace: TraceResult, max_rows: int, caption: str) -> Table:
    layout = LAYOUTS[trace.view]
    rows = [
        [line.texts[key] for key in trace.keys]
        + [_format_metric(line, metric, trace.coverage) for metric in layout.metrics]
        for line in trace.lines[:max_rows]
    ]
    columns = code_columns(*(_capitalize(TEXT_COLUMNS[key].title) for key in trace.keys))
    columns += number_columns(*map(_capitalize, layout.metrics.values()))
    return Table(columns, rows, caption)


def _format_metric(line: TraceLine, metric: str, coverage: TraceCoverage) -> str:
    if metric == "failed":
        return ", ".join(f"{error} {count:,}" for error, count in line.errors.most_common(3))
    unit, compute = METRICS[metric]
    return _FORMATTERS[unit](compute(line, coverage))


def _capitalize(text: str) -> str:
    """Uppercase the first letter. Unlike `str.capitalize`, this preserves acronyms."""
    return text[:1].upper() + text[1:]
