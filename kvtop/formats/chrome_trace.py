"""Exports a recording's requests, waits, markers and counters for https://ui.perfetto.dev.

The output is JSON in Chrome's Trace Event Format. The ``ph`` (phase) field gives each event's type:
``X`` is a span with a duration, ``b`` and ``e`` begin and end a span that may overlap others, ``i``
is an instant, ``C`` a counter value, and ``M`` the name of a process or thread.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import count
from math import inf
from typing import Any

from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    STALL_NAMES,
    CounterReading,
    Event,
    Marker,
    NodeStatus,
    ProcessUsage,
    RequestTrace,
    StackSample,
    StressStats,
    TargetsChanged,
    WaitBatch,
)
from kvtop.model.profile.frames import FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.util.sanitize import safe_text

_TraceEvent = dict[str, Any]

_GLOBAL_TRACK = "kvtop"
"""The label of the pseudo-process for events that belong to the whole run."""
_FIRST_PLACEHOLDER_PID = 1 << 30
"""For labels whose PID is unknown. It is above Linux's PID_MAX_LIMIT."""
_MAX_FRAMES_PER_WAIT = 12


def write_chrome_trace(recording: Recording, start: float = 0.0, end: float = inf) -> str:
    """Return a recording as JSON. ``start`` and the exclusive ``end`` are seconds into it."""
    origin, _ = recording.span
    converter = _Converter(recording.table, origin, origin + start, origin + end)
    trace_events = [item for event in recording.events() for item in converter.convert(event)]
    trace_events += converter.wait_events()
    document = {
        "traceEvents": [*converter.metadata_events(), *trace_events],
        "displayTimeUnit": "ms",
        "otherData": {
            "title": safe_text(recording.meta.run.title),
            "host": safe_text(recording.meta.host),
            "version": f"kvtop {recording.meta.kvtop}",
        },
    }
    return json.dumps(document, separators=(",", ":"))


class _Converter:
    """Converts kvtop's events to trace events. All times it receives are monotonic seconds."""

    def __init__(self, table: StackTable, origin: float, start: float, end: float) -> None:
        self._table = table
        self._origin, self._start, self._end = origin, start, end
        self._current_pids: dict[str, int] = {}
        self._process_names: dict[int, str] = {}  # includes processes that have been restarted
        self._thread_names: dict[tuple[int, int], str] = {}
        self._waits: list[StackSample] = []
        self._last_wait_end: dict[int, float] = {}  # by TID
        self._span_ids = count(1)
        self._add_process(_GLOBAL_TRACK, 0)

    def convert(self, event: Event) -> Iterator[_TraceEvent]:
        match event:
            case TargetsChanged():
                for target in event.targets:
                    self._add_process(target.label, target.pid)
            case NodeStatus() if event.pid is not None:
                self._add_process(event.name, event.pid)
            case WaitBatch():
                self._waits += event.samples
            case RequestTrace():
                yield from self._requests(event)
            case Marker():
                yield from self._marker(event)
            case StressStats():
                yield from self._load(event)
            case ProcessUsage():
                usage = {"CPU %": event.cpu_percent, "memory, MiB": event.rss / (1 << 20)}
                yield from self._separate_counters(event.time, event.label, usage)
            case CounterReading() if event.value is not None and event.interval > 0:
                rate = {f"{event.event}/s": event.value / event.interval}
                yield from self._separate_counters(event.time, event.label, rate)

    def wait_events(self) -> Iterator[_TraceEvent]:
        """Yield the waits that `convert` has seen, which a file may have in any order."""
        for sample in sorted(self._waits, key=lambda sample: sample.time):
            yield from self._wait(sample)

    def metadata_events(self) -> Iterator[_TraceEvent]:
        """Yield the names of all processes and threads that `convert` has seen."""
        for pid, label in self._process_names.items():
            args = {"name": safe_text(label)}
            yield {"ph": "M", "name": "process_name", "pid": pid, "args": args}
        for (pid, tid), comm in self._thread_names.items():
            args = {"name": safe_text(comm)}
            yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": args}

    def _add_process(self, label: str, pid: int) -> None:
        self._current_pids[label] = pid
        self._process_names[pid] = label

    def _wait(self, sample: StackSample) -> Iterator[_TraceEvent]:
        # The spans of one thread must not overlap, but the clocks of two CPUs can disagree.
        start = max(sample.time - sample.period / 1e9, self._last_wait_end.get(sample.tid, -inf))
        if start >= sample.time:
            return
        self._last_wait_end[sample.tid] = sample.time
        self._thread_names[sample.pid, sample.tid] = sample.comm
        if not self._is_in_range(start, sample.time):
            return
        frames = self._table.resolved(sample.stack)[::-1]
        frames = [frame for frame in frames if frame.kind is not FrameKind.KERNEL] or frames
        start_us, end_us = self._microseconds(start), self._microseconds(sample.time)
        yield {
            "ph": "X",
            "cat": "wait",
            "name": f"{sample.event}: {frames[0].symbol}" if frames else sample.event,
            "ts": start_us,
            "dur": round(end_us - start_us, 3),
            "pid": sample.pid,
            "tid": sample.tid,
            "args": {"stack": " ← ".join(frame.symbol for frame in frames[:_MAX_FRAMES_PER_WAIT])},
        }

    def _requests(self, trace: RequestTrace) -> Iterator[_TraceEvent]:
        label = trace.label
        for request in trace.requests:
            name = "write" if request.write else "read"
            args: dict[str, object] = {}
            if request.retry_reason:
                args["problem"] = safe_text(request.retry_reason)
            yield from self._span(label, "request", name, request.began, request.ended, args)
        for batch in trace.batches:
            args = {
                "requests": sum(last - first + 1 for _, first, last in batch.requests),
                "completed by": safe_text(batch.completed_by),
                "for": "writes" if batch.write else "reads",
            }
            quorum_at = batch.quorum_at
            yield from self._span(label, "leader", "quorum", batch.received_at, quorum_at, args)
            yield from self._span(label, "leader", "response", quorum_at, batch.answered_at, {})
        for stall in trace.stalls:
            yield from self._span(
                label, "stall", STALL_NAMES[stall.kind], stall.began, stall.ended, {}
            )

    def _marker(self, marker: Marker) -> Iterator[_TraceEvent]:
        name = f"{marker.kind.value}: {marker.text}"
        instant = self._event("i", "marker", name, marker.time, marker.label or _GLOBAL_TRACK)
        if self._is_in_range(marker.time, marker.time):
            yield instant | {"s": "g"}  # Global scope: it is drawn across all tracks.

    def _load(self, stats: StressStats) -> Iterator[_TraceEvent]:
        rates = {"requests/s": stats.rate, "errors": stats.errors}
        yield from self._separate_counters(stats.time, _GLOBAL_TRACK, rates)
        percentiles = {"p50": stats.p50, "p99": stats.p99, "p99.9": stats.p999}
        milliseconds = {
            name: 1e3 * seconds for name, seconds in percentiles.items() if seconds is not None
        }
        if milliseconds:
            yield from self._counter(stats.time, _GLOBAL_TRACK, "latency, ms", milliseconds)

    def _span(
        self, label: str, category: str, name: str, start: float, end: float, args: _TraceEvent
    ) -> Iterator[_TraceEvent]:
        """Yield an async span. It has its own ID, so it can overlap others."""
        span_id = next(self._span_ids)
        begin_event = self._event("b", category, name, start, label)
        end_event = self._event("e", category, name, end, label)
        if self._is_in_range(start, end):
            yield begin_event | {"id": span_id, "args": args}
            yield end_event | {"id": span_id}

    def _separate_counters(
        self, time: float, label: str, values: Mapping[str, float | None]
    ) -> Iterator[_TraceEvent]:
        for name, value in values.items():
            if value is not None:
                yield from self._counter(time, label, name, {"value": value})

    def _counter(
        self, time: float, label: str, name: str, values: Mapping[str, float]
    ) -> Iterator[_TraceEvent]:
        counter = self._event("C", "counter", name, time, label)
        if self._is_in_range(time, time):
            yield counter | {"args": values}

    def _event(self, phase: str, category: str, name: str, time: float, label: str) -> _TraceEvent:
        if label not in self._current_pids:
            self._add_process(label, _FIRST_PLACEHOLDER_PID + len(self._current_pids))
        pid = self._current_pids[label]
        return {
            "ph": phase,
            "cat": category,
            "name": safe_text(name, 400),
            "ts": self._microseconds(time),
            "pid": pid,
            "tid": pid,
        }

    def _is_in_range(self, start: float, end: float) -> bool:
        # A span that ends exactly where the range starts is outside; an instant there is inside.
        return start < self._end and (end > self._start or start >= self._start)

    def _microseconds(self, time: float) -> float:
        return round((time - self._origin) * 1e6, 3)
