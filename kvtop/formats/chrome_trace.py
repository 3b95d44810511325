"""Writes requests, waits, markers and counters of a recording for https://ui.perfetto.dev.

The file is JSON in Chrome's trace format. The field ``ph`` of a row says what it is: ``X`` a span
with its duration, ``b`` and ``e`` begin and end of a span that may overlap others, ``i`` a moment,
``C`` a counter's value, ``M`` the name of a process or thread.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from math import inf
from typing import Any

from kvtop.events import (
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
from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.recording.reader import Recording
from kvtop.util.sanitize import safe_text

_TRACK_OF_RUN = "kvtop"
_UNKNOWN_PIDS = 1 << 30
Row = dict[str, Any]


def write_chrome_trace(recording: Recording, start: float = 0.0, end: float = inf) -> str:
    """Write a recording as JSON text, from second ``start`` up to, and without, ``end``."""
    origin = recording.span[0]
    timeline = _Timeline(recording.table, origin, origin + start, origin + end)
    rows = [row for event in recording.events() for row in timeline.rows(event)]
    about = {"title": safe_text(recording.meta.run.title), "host": safe_text(recording.meta.host)}
    data = {
        "traceEvents": [*timeline.names(), *rows],
        "displayTimeUnit": "ms",
        "otherData": about | {"version": f"kvtop {recording.meta.kvtop}"},
    }
    return json.dumps(data, separators=(",", ":"))


class _Timeline:
    def __init__(self, table: StackTable, origin: float, start: float, end: float) -> None:
        self._table = table
        self._origin, self._start, self._end = origin, start, end
        self._pids: dict[str, int] = {}
        self._labels: dict[int, str] = {}  # also of processes that were restarted since
        self._add_process(_TRACK_OF_RUN, 0)
        self._threads: dict[tuple[int, int], str] = {}
        self._wait_ended_at: dict[int, float] = {}
        """The end of each thread's last wait: waits must not overlap."""
        self._ids = count(1)

    def rows(self, event: Event) -> Iterator[Row]:
        match event:
            case TargetsChanged():
                for target in event.targets:
                    self._add_process(target.label, target.pid)
            case NodeStatus() if event.pid is not None:
                self._add_process(event.name, event.pid)
            case WaitBatch():
                for sample in event.samples:
                    yield from self._wait(sample)
            case RequestTrace():
                yield from self._requests(event)
            case Marker():
                text = f"{event.kind.value}: {event.text}"
                row = self._row("i", "marker", text, event.time, event.label or _TRACK_OF_RUN)
                yield from self._if_in_range(event.time, event.time, [row | {"s": "g"}])
            case StressStats():
                load = {"requests/s": event.rate, "errors": event.errors}
                yield from self._counters(event.time, _TRACK_OF_RUN, load)
                latencies = {"p50": event.p50, "p99": event.p99, "p99.9": event.p999}
                known_latencies = {name: 1e3 * s for name, s in latencies.items() if s is not None}
                yield from self._counter(event.time, _TRACK_OF_RUN, "latency, ms", known_latencies)
            case ProcessUsage():
                usage = {"CPU %": event.cpu_percent, "memory, MiB": event.rss / (1 << 20)}
                yield from self._counters(event.time, event.label, usage)
            case CounterReading() if event.value is not None:
                rate = event.value / event.interval if event.interval > 0 else None
                yield from self._counters(event.time, event.label, {f"{event.event}/s": rate})

    def names(self) -> Iterator[Row]:
        for pid, label in self._labels.items():
            name = {"name": safe_text(label)}
            yield {"ph": "M", "name": "process_name", "pid": pid, "args": name}
        for (pid, tid), comm in self._threads.items():
            name = {"name": safe_text(comm)}
            yield {"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": name}

    def _add_process(self, label: str, pid: int) -> None:
        self._pids[label] = pid
        self._labels[pid] = label

    def _wait(self, sample: StackSample) -> Iterator[Row]:
        began = max(sample.time - sample.period / 1e9, self._wait_ended_at.get(sample.tid, -inf))
        if began >= sample.time:
            return
        self._wait_ended_at[sample.tid] = sample.time
        self._threads[sample.pid, sample.tid] = sample.comm
        frames = [self._table.frame(frame) for frame in reversed(self._table.frames(sample.stack))]
        user = [frame for frame in frames if frame.kind is not FrameKind.KERNEL] or frames
        stack = " ← ".join(frame.symbol for frame in user[:12])
        start, end = self._microseconds(began), self._microseconds(sample.time)
        row = {
            "ph": "X",
            "cat": "wait",
            "name": f"{sample.event}: {user[0].symbol}" if user else sample.event,
            "ts": start,
            "dur": round(end - start, 3),
            "pid": sample.pid,
            "tid": sample.tid,
            "args": {"stack": stack},
        }
        yield from self._if_in_range(began, sample.time, [row])

    def _requests(self, trace: RequestTrace) -> Iterator[Row]:
        """Give each request a track of its own, because requests overlap."""
        for request in trace.requests:
            name = "write" if request.write else "read"
            about: Row = (
                {"problem": safe_text(request.retry_reason)} if request.retry_reason else {}
            )
            yield from self._span(trace.label, "request", name, request.began, request.ended, about)
        for turn in trace.batches:
            requests = sum(last - first + 1 for _, first, last in turn.requests)
            about = {"requests": requests, "completed by": safe_text(turn.completed_by)}
            about["for"] = "writes" if turn.write else "reads"
            yield from self._span(
                trace.label, "leader", "majority", turn.received_at, turn.quorum_at, about
            )
            yield from self._span(
                trace.label, "leader", "answer", turn.quorum_at, turn.answered_at, {}
            )
        for hold in trace.stalls:
            yield from self._span(trace.label, "held", hold.kind.value, hold.began, hold.ended, {})

    def _span(
        self, label: str, kind: str, name: str, began: float, ended: float, about: Row
    ) -> Iterator[Row]:
        number = next(self._ids)
        first = self._row("b", kind, name, began, label) | {"id": number, "args": about}
        last = self._row("e", kind, name, ended, label) | {"id": number}
        yield from self._if_in_range(began, ended, [first, last])

    def _counters(
        self, time: float, label: str, figures: Mapping[str, float | None]
    ) -> Iterator[Row]:
        for name, value in figures.items():
            if value is not None:
                yield from self._counter(time, label, name, {"value": value})

    def _counter(
        self, time: float, label: str, name: str, values: Mapping[str, float]
    ) -> Iterator[Row]:
        if values:
            row = self._row("C", "counter", name, time, label) | {"args": values}
            yield from self._if_in_range(time, time, [row])

    def _row(self, phase: str, kind: str, name: str, time: float, label: str) -> Row:
        if label not in self._pids:
            self._add_process(label, _UNKNOWN_PIDS + len(self._pids))
        pid = self._pids[label]
        shown = safe_text(name, 400)
        return {
            "ph": phase,
            "cat": kind,
            "name": shown,
            "ts": self._microseconds(time),
            "pid": pid,
            "tid": pid,
        }

    def _if_in_range(self, began: float, ended: float, rows: Iterable[Row]) -> Iterator[Row]:
        # What ended just as the range begins is outside, unless it also began then.
        if began < self._end and (ended > self._start or began >= self._start):
            yield from rows

    def _microseconds(self, time: float) -> float:
        return round((time - self._origin) * 1e6, 3)
