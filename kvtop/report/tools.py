"""Sections of a report with the tables of system calls, locks, run queue, block I/O, memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from kvtop.events import pid_on_host
from kvtop.events.trace import TraceCoverage, TraceReading
from kvtop.report.blocks import Block, Table, Text
from kvtop.report.source import Recorded
from kvtop.util.formatting import (
    duration_text,
    moment,
    number,
    percent_text,
    plural,
    size_text,
    span_text,
)
from kvtop.widgets.trace_tables import (
    LAYOUTS,
    METRICS,
    TEXT_COLUMNS,
    TraceLayout,
    TraceLine,
    merged,
)

_MAX_ROWS = 8
_SHOWN: dict[str, Callable[[float | None], str]] = {
    "count": number,
    "bytes": size_text,
    "share": percent_text,
    "seconds": duration_text,
}


def tool_parts(recorded: Recorded) -> Iterator[tuple[str, str, tuple[Block, ...]]]:
    """Yield the ID, title and blocks of a section for each tool that recorded something."""
    labels = {pid: label for label, pid in recorded.state.all_targets}
    for tool, about in LAYOUTS.items():
        if reading := recorded.state.traces.most_complete(tool):
            how = Text(_how(recorded, reading, about.note))
            yield str(tool).replace("_", ""), about.name, (how, _table(reading, labels, about))


def _how(recorded: Recorded, reading: TraceReading, note: str) -> str:
    recording = reading.coverage
    end = moment(recording.time - recorded.start)
    span = f"{span_text(round(recording.seconds, 1))} recorded up to {end}"
    if recording.share < 0.995:
        span += f", {percent_text(recording.share, 0)} of that time"
    lost = f"; {plural(recording.lost, 'event')} lost" if recording.lost else ""
    text = f"The figures are of {span}, at {number(recording.event_rate)} events/s{lost}."
    return f"{text} {note[:1].upper()}{note[1:]}." if note else text


def _table(reading: TraceReading, labels: Mapping[int, str], about: TraceLayout) -> Table:
    def who(pid: int, comm: str) -> str:
        return labels.get(pid) or f"{comm}({pid_on_host(pid)})"

    keys = max(about.groupings, key=len)
    lines = merged(reading.rows, keys, who)
    lines.sort(key=lambda line: (-line.total, -line.count, *(line.texts[key] for key in keys)))
    rows = (
        (
            *(line.texts[key] for key in keys),
            *(_figure(line, key, reading.coverage) for key in about.metrics),
        )
        for line in lines[:_MAX_ROWS]
    )
    more = len(lines) - _MAX_ROWS
    caption = f"The {_MAX_ROWS} greatest; {plural(more, 'row')} more" if more > 0 else ""
    titles = (*(TEXT_COLUMNS[key].title for key in keys), *about.metrics.values())
    heads = tuple(f"{title[:1].upper()}{title[1:]}" for title in titles)
    return Table(heads, "c" * len(keys) + "r" * len(about.metrics), tuple(rows), caption)


def _figure(line: TraceLine, key: str, recording: TraceCoverage) -> str:
    if key == "failed":
        return ", ".join(f"{name} {times:,}" for name, times in line.errors.most_common(3))
    unit, value = METRICS[key]
    return _SHOWN[unit](value(line, recording))
