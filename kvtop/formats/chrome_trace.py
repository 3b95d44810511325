"""Exports a recording's requests, thread states and counters for https://ui.perfetto.dev.

The output is JSON in Chrome's Trace Event Format. The ``ph`` (phase) field gives each event's type:
``X`` is a span with a duration, ``b`` and ``e`` begin and end a span that may overlap others, ``i``
is an instant, ``C`` a counter value, and ``M`` the name of a process or thread.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import count, groupby, islice
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

from kvtop.analysis.requests.attribution import measured_requests
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.thread_groups import ThreadGroup, ThreadOverview
from kvtop.analysis.timeline import timeline_of
from kvtop.formats.model import ProfileError
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    STALL_NAMES,
    CounterReading,
    Event,
    KernelState,
    Marker,
    NodeStatus,
    Precision,
    ProcessUsage,
    RequestTrace,
    StackSample,
    StressStats,
    TargetsChanged,
    ThreadInterval,
    WaitBatch,
)
from kvtop.model.profile.frames import FrameKind
from kvtop.model.profile.ring import ALL_SAMPLES
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text

_TraceEvent = dict[str, Any]

MAX_EVENTS = 500_000
"""They take about 80 MB, and a browser has to load them all."""
_GLOBAL_TRACK = "kvtop"
"""The label of the pseudo-process for events that belong to the whole run."""
_REQUESTS_TRACK = "examined requests"
"""The label of the pseudo-process that has a server's requests."""
_FIRST_PLACEHOLDER_ID = 1 << 30
"""For tracks that have no PID or TID. It is above Linux's PID_MAX_LIMIT."""
_MAX_FRAMES_PER_WAIT = 12


def write_chrome_trace(recording: Recording, start: float = 0.0, end: float = inf) -> str:
    """Return a recording as JSON. ``start`` and the exclusive ``end`` are seconds into it.

    Raises ProfileError if that range has no events, or more than `MAX_EVENTS`.
    """
    state = recording.load_state()
    origin, _ = recording.span
    converter = _Converter(state, origin, origin + start, origin + end)
    trace_events = list(islice(converter.convert(recording.events()), MAX_EVENTS + 1))
    if not trace_events and (start, end) != (0.0, inf):
        raise ProfileError("the recording has nothing in that time range: change --start or --end.")
    if len(trace_events) > MAX_EVENTS:
        raise ProfileError(
            f"the trace would have over {MAX_EVENTS:,} events; select less with --start and --end."
        )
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


class _Period(NamedTuple):
    """A time range in which a thread had one state, or several in an unknown order."""

    start: float
    end: float
    precision: Precision
    shares: dict[KernelState, float]


def _periods(intervals: Iterable[ThreadInterval]) -> list[_Period]:
    """Join the intervals that share a range, and the consecutive parts of one state."""
    periods: list[_Period] = []
    by_range = groupby(intervals, attrgetter("start", "end", "precision"))
    for (start, end, precision), parts in by_range:
        if periods:
            start = max(start, periods[-1].end)  # The clocks of two CPUs can disagree.
        seconds = defaultdict[KernelState, float](float)
        for part in parts:
            seconds[part.state] += part.seconds
        total = sum(seconds.values())
        if start >= end or total <= 0:
            continue
        shares = {state: value / total for state, value in seconds.items()}
        if periods and periods[-1].precision == precision and periods[-1].shares == shares:
            start = periods.pop().start
        periods.append(_Period(start, end, precision, shares))
    return periods


class _Converter:
    """Converts a run to trace events. All times it receives are monotonic seconds."""

    def __init__(self, state: RunState, origin: float, start: float, end: float) -> None:
        self._state = state
        self._origin, self._start, self._end = origin, start, end
        self._current_pids: dict[str, int] = {}
        self._process_names: dict[int, str] = {}  # includes processes that have been restarted
        self._thread_names: dict[tuple[int, int], str] = {}
        self._span_ids = count(1)
        self._placeholder_ids = count(_FIRST_PLACEHOLDER_ID)
        self._add_process(_GLOBAL_TRACK, 0)

    def convert(self, events: Iterable[Event]) -> Iterator[_TraceEvent]:
        """Yield all but the metadata. ``events`` are those that the run's state was made from."""
        for event in events:
            yield from self._convert_event(event)
        for stats in self._state.throughput.intervals:
            yield from self._load(stats)
        yield from self._served_requests()
        overview = ThreadOverview(self._state, ALL_SAMPLES, SourceLocator(self._state))
        for thread in overview.everything.members:
            for tid in thread.tids:
                yield from self._thread_states(thread, tid)

    def _convert_event(self, event: Event) -> Iterator[_TraceEvent]:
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
                yield from self._cluster_requests(event)
            case Marker():
                yield from self._marker(event)
            case ProcessUsage():
                usage = {"CPU %": event.cpu_percent, "memory, MiB": event.rss / (1 << 20)}
                yield from self._separate_counters(event.time, event.label, usage)
            case CounterReading() if event.value is not None and event.interval > 0:
                rate = {f"{event.event}/s": event.value / event.interval}
                yield from self._separate_counters(event.time, event.label, rate)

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

    def _pid_of(self, label: str) -> int:
        if label not in self._current_pids:
            self._add_process(label, next(self._placeholder_ids))
        return self._current_pids[label]

    def _thread_states(self, thread: ThreadGroup, tid: int) -> Iterator[_TraceEvent]:
        intervals = timeline_of(self._state).intervals(
            tid, max(self._origin, self._start), self._end
        )
        for start, end, precision, shares in _periods(intervals):
            if shares.keys() == {KernelState.UNOBSERVED}:
                continue
            pid = intervals[0].pid
            self._process_names.setdefault(pid, thread.process)
            self._thread_names[pid, tid] = thread.name
            main = max(shares, key=shares.__getitem__)
            args: dict[str, object]
            if len(shares) == 1:
                # The name is what was measured. The meaning is that of all such waits together.
                name, args = main.value, {"usually means": thread.meaning_of(main)}
            else:
                name = f"mixed: {shares[main]:.0%} {main}"
                args = {f"{state}, %": round(100 * share, 2) for state, share in shares.items()}
            yield from self._slice(pid, tid, precision, name, start, end, args)

    def _wait(self, sample: StackSample) -> Iterator[_TraceEvent]:
        if not self._is_in_range(sample.time, sample.time):
            return
        self._thread_names[sample.pid, sample.tid] = sample.comm
        frames = self._state.table.resolved(sample.stack)[::-1]
        frames = [frame for frame in frames if frame.kind is not FrameKind.KERNEL] or frames
        yield {
            "ph": "i",
            "s": "t",  # It is drawn on its thread's track.
            "cat": "wait",
            "name": f"{sample.event}: {frames[0].symbol}" if frames else sample.event,
            "ts": self._microseconds(sample.time),
            "pid": sample.pid,
            "tid": sample.tid,
            "args": {"stack": " ← ".join(frame.symbol for frame in frames[:_MAX_FRAMES_PER_WAIT])},
        }

    def _served_requests(self) -> Iterator[_TraceEvent]:
        """Yield each request above its stages. A route has a track for each concurrent one."""
        busy_until = defaultdict[str, dict[int, float]](dict)  # by route, then by pseudo TID
        for request in sorted(measured_requests(self._state, -inf, inf), key=attrgetter("began")):
            if not self._is_in_range(request.began, request.ended):
                continue
            pid, tracks = self._pid_of(_REQUESTS_TRACK), busy_until[request.name]
            free = (tid for tid, time in tracks.items() if time <= request.began)
            tid = next(free, None) or next(self._placeholder_ids)
            tracks[tid] = request.ended
            self._thread_names[pid, tid] = request.name
            args = {
                "server": safe_text(request.client),
                "status": "unanswered" if request.is_unanswered else safe_text(request.status),
                "ms": round(1e3 * request.seconds, 3),
            }
            yield from self._slice(
                pid, tid, "request", request.name, request.began, request.ended, args
            )
            for stage in request.stages:
                args = {"process": safe_text(stage.process), "thread": stage.work.thread}
                yield from self._slice(
                    pid, tid, "stage", stage.name, stage.began, stage.ended, args
                )

    def _cluster_requests(self, trace: RequestTrace) -> Iterator[_TraceEvent]:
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

    def _slice(
        self,
        pid: int,
        tid: int,
        category: str,
        name: str,
        start: float,
        end: float,
        args: _TraceEvent,
    ) -> Iterator[_TraceEvent]:
        """Yield a span on a thread's track. It may contain others, but must not cross them."""
        start_us, end_us = self._microseconds(start), self._microseconds(end)
        if start_us < end_us:
            yield {
                "ph": "X",
                "cat": category,
                "name": safe_text(name, 400),
                "ts": start_us,
                "dur": end_us - start_us,
                "pid": pid,
                "tid": tid,
                "args": args,
            }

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
        pid = self._pid_of(label)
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

    def _microseconds(self, time: float) -> int:
        # Perfetto drops negative times, and fractions could make adjacent spans overlap.
        return max(0, round((time - self._origin) * 1e6))
