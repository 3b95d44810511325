"""Turns context switches into waits: the stack in which a thread left the CPU, and for how long.

``perf record -e context-switches -c N --switch-events`` writes two small records for every switch,
out and in (PERF_RECORD_SWITCH in linux/perf_event.h), and a sample with a stack for every Nth:

    10 ms  thread 7: a stack
    10 ms  thread 7 leaves the CPU
    14 ms  thread 7 gets a CPU            ->  14 ms, thread 7: this stack, a wait of 4 ms

A long wait is always reported with its true length, with or without a stack. A thread's short waits
that have a stack are scaled up to stand for all of its short waits.

A second event can sample only the kernel stack of every switch, at a fiftieth of the cost. A long
wait that the first event skipped then has at least that part of its stack.

The result has to pass through perf script, so it is encoded in the sample's period: the length in
nanoseconds shifted left by two, plus the flags `_RUNNABLE` and `_KERNEL_ONLY`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.perf.trace import ReorderBuffer

SWITCH = 14
_MISC_OUT, _MISC_PREEMPTED = 1 << 13, 1 << 14
_IN, _OUT, _OUT_READY, _STACK, _KERNEL_STACK, _FORK, _EXIT, _LOST = range(8)
"""What happened to a thread. `_OUT_READY` means that it left the CPU while still runnable."""
SEGMENT_NS = 1_000_000_000
"""An ongoing wait is reported in segments of this length, so that it is visible before it ends."""
_SEGMENT_NS_PER_THREAD = 10_000_000
"""With many waiting threads, segments get longer, to give at most 100 per second."""
_LONG_WAIT_NS = 100_000_000
_REPORT_INTERVAL_NS = 250_000_000
_RUNNABLE, _KERNEL_ONLY, _FLAG_BITS = 1, 2, 2
_SAMPLE_TYPE = slice(32, 40)
"""The position of ``sample_type`` in a HEADER_ATTR record."""
_U64 = struct.Struct("=Q")


class StacklessWait(NamedTuple):
    """A wait without a stack. ``end_ns`` is on CLOCK_MONOTONIC.

    ``ready`` means that the thread was runnable. ``began`` is False if it left the CPU before the
    recording started.
    """

    end_ns: int
    pid: int
    tid: int
    length_ns: int
    ready: bool
    began: bool


def split_period(period: int) -> tuple[int, bool]:
    """Decode a period into the wait's nanoseconds, and whether the thread was runnable."""
    return period >> _FLAG_BITS, bool(period & _RUNNABLE)


def is_kernel_only(period: int) -> bool:
    """Return whether the sample with this period has only the kernel part of its stack."""
    return bool(period & _KERNEL_ONLY)


class _Segment(NamedTuple):
    """A wait or a segment of a long wait, and the sample that has its stack."""

    end_ns: int
    length_ns: int
    ready: bool
    sample: bytes
    has_user_stack: bool = True
    """Whether the sample also has the user stack."""


class _Layout(NamedTuple):
    """The offsets of the PID and the period in an event's samples, and the event's ID if any."""

    pid_offset: int
    period_offset: int
    id: int | None = None


@dataclass(slots=True)
class _Wait:
    since_ns: int
    """The start of the part that has not been reported yet."""
    ready: bool
    sample: bytes | None
    kernel_sample: bytes | None
    """A sample with the kernel's part of the stack."""
    is_segmented: bool = False


@dataclass(slots=True)
class _ShortWaits:
    """A thread's short waits in one state since the last report."""

    total_ns: int = 0
    sampled: list[_Segment] = field(default_factory=list)


@dataclass(slots=True)
class _Thread:
    pid: int
    stack: bytes | None = None
    """A sample whose switch has not been seen yet.

    The two are paired by order and not by time, because a hypervisor can pause the CPU in between.
    """
    kernel_stack: bytes | None = None
    """The same for a sample of only the kernel stack."""
    wait: _Wait | None = None
    short: tuple[_ShortWaits, _ShortWaits] = field(
        default_factory=lambda: (_ShortWaits(), _ShortWaits())
    )
    """The short waits while blocked, and while runnable."""


class WaitTracker:
    """Turns context switch records into samples of waits. The counters are running totals."""

    def __init__(self) -> None:
        self.switches = 0
        self.stacks = 0
        self._attr: EventAttr | None = None
        self._layout = _Layout(0, 0)
        self._kernel_layout: _Layout | None = None
        self._first_switch_ns: int | None = None
        self._threads: dict[int, _Thread] = {}
        self._queue: ReorderBuffer[tuple[int, int, int, int, bytes]] = ReorderBuffer()
        """The time (ns), what happened, the PID, the TID, and the record if it is a sample."""
        self._reported_until = 0
        self._long: list[_Segment] = []
        self._exited: set[int] = set()
        self._stackless: list[StacklessWait] = []

    def feed(self, records: Sequence[Record], now_ns: int) -> list[Record]:
        """Return the records to forward now. Samples are held back until their wait is over.

        ``now_ns`` is on CLOCK_MONOTONIC. Call this several times per second, even without records.
        """
        result: list[Record] = []
        for record in records:
            record_type, misc, data = record
            if record_type == SWITCH:
                pid, tid, time_ns = pipe.PID_TID_TIME.unpack_from(data, 8)
                change = _IN
                if misc & _MISC_OUT:
                    change = _OUT_READY if misc & _MISC_PREEMPTED else _OUT
                self._push(time_ns, change, pid, tid)
                continue
            if record_type == pipe.SAMPLE and self._attr is not None:
                pid, tid, time_ns = pipe.PID_TID_TIME.unpack_from(data, self._layout.pid_offset)
                change = _KERNEL_STACK if self._is_kernel_only(data) else _STACK
                self._push(time_ns, change, pid, tid, data)
                continue
            if record_type == pipe.HEADER_ATTR:
                record = self._add_period_field(record)
            elif record_type in (pipe.FORK, pipe.EXIT) and self._attr is not None:
                pid, _, tid = struct.unpack_from("=III", data, 8)
                change = _FORK if record_type == pipe.FORK else _EXIT
                self._push(self._attr.time_of(record), change, pid, tid)
            elif record_type in (pipe.LOST, pipe.LOST_SAMPLES) and self._attr is not None:
                self._push(self._attr.time_of(record), _LOST, 0, 0)
            result.append(record)
        horizon = self._queue.horizon(now_ns, bool(records))
        self._replay(horizon)
        if horizon - self._reported_until >= _REPORT_INTERVAL_NS:
            self._reported_until = horizon
            self._split_long_waits(horizon)
            result += self._make_samples()
        return result

    def take_stackless(self) -> list[StacklessWait]:
        """Return and forget the waits without a stack since the last call."""
        taken, self._stackless = self._stackless, []
        return taken

    def _push(self, time_ns: int, change: int, pid: int, tid: int, data: bytes = b"") -> None:
        self._queue.push((time_ns, change, pid, tid, data))

    def _add_period_field(self, record: Record) -> Record:
        """Change an event's attributes to declare that its samples have a period field.

        ``perf record -P`` would add one too, but it makes a software event sample every occurrence
        (seen in Linux 6.18: perf_swevent_event() in kernel/events/core.c).
        """
        attr = pipe.read_attr(record.data)
        if attr is None:
            return record
        fields = attr.sample_type
        ids = pipe.event_ids(record.data) if fields & pipe.IDENTIFIER else ()
        layout = _Layout(attr.pid_offset, attr.period_offset, next(iter(ids), None))
        if self._attr is None:
            self._attr, self._layout = attr, layout
        else:
            self._kernel_layout = layout
        data = bytearray(record.data)
        data[_SAMPLE_TYPE] = _U64.pack(fields | pipe.PERIOD)
        return record._replace(data=bytes(data))

    def _is_kernel_only(self, sample: bytes) -> bool:
        """Return whether a sample belongs to the kernel-only event, by its lack of a stack copy.

        The event ID is not reliable. If both events sample one switch, Linux 6.18 gives both
        samples the ID of the first, because do_perf_sw_event() reuses one perf_sample_data.
        """
        if self._kernel_layout is None or self._attr is None:
            return False
        return not pipe.has_stack(sample, self._attr)

    def _make_sample(self, segment: _Segment) -> Record:
        """Return the sample with the wait's end as its time, and its length as the period."""
        data = segment.sample
        pid_offset, period_offset, event = self._layout
        if not segment.has_user_stack and self._kernel_layout is not None:
            pid_offset, period_offset, event = self._kernel_layout
        kind, misc, size = pipe.HEAD.unpack_from(data)
        flags = (_RUNNABLE if segment.ready else 0) | (
            0 if segment.has_user_stack else _KERNEL_ONLY
        )
        period = _U64.pack(segment.length_ns << _FLAG_BITS | flags)
        result = bytearray(b"".join((data[:period_offset], period, data[period_offset:])))
        pipe.HEAD.pack_into(result, 0, kind, misc, size + 8)
        _U64.pack_into(result, pid_offset + 8, segment.end_ns)
        if event is not None:
            _U64.pack_into(result, 8, event)
        return Record(kind, misc, bytes(result))

    def _replay(self, horizon: int) -> None:
        """Apply the queued changes up to ``horizon`` (ns) in time order."""
        for time_ns, change, pid, tid, data in self._queue.before(horizon):
            if change == _STACK:
                self.stacks += 1
                self._thread(pid, tid).stack = data
            elif change == _KERNEL_STACK:
                self._thread(pid, tid).kernel_stack = data
            elif change == _IN:
                self._switched_in(time_ns, pid, tid)
            elif change in (_OUT, _OUT_READY):
                self.switches += 1
                self._switched_out(self._thread(pid, tid), time_ns, change == _OUT_READY)
            elif change == _FORK:
                if self._first_switch_ns is not None and time_ns > self._first_switch_ns:
                    self._thread(pid, tid)
            elif change == _EXIT:
                self._exited.add(tid)
            else:
                # Records were lost, so the state of every thread is unknown.
                for thread in self._threads.values():
                    thread.wait = thread.stack = thread.kernel_stack = None
            if self._first_switch_ns is None and change < _FORK:
                self._first_switch_ns = time_ns

    def _thread(self, pid: int, tid: int) -> _Thread:
        thread = self._threads.get(tid)
        if thread is None:
            thread = self._threads[tid] = _Thread(pid)
        return thread

    def _switched_out(self, thread: _Thread, time_ns: int, ready: bool) -> None:
        thread.wait = _Wait(time_ns, ready, thread.stack, thread.kernel_stack)
        thread.stack = thread.kernel_stack = None

    def _switched_in(self, time_ns: int, pid: int, tid: int) -> None:
        is_new, thread = tid not in self._threads, self._thread(pid, tid)
        thread.stack = thread.kernel_stack = None
        if is_new and self._first_switch_ns is not None:
            # The thread has been asleep since before the first recorded switch.
            self._stackless.append(
                StacklessWait(time_ns, pid, tid, time_ns - self._first_switch_ns, False, False)
            )
        elif thread.wait is not None:
            self._end_wait(thread, tid, thread.wait, time_ns)
            thread.wait = None

    def _end_wait(self, thread: _Thread, tid: int, wait: _Wait, end_ns: int) -> None:
        length_ns = end_ns - wait.since_ns
        if length_ns < 0 or (length_ns < _LONG_WAIT_NS and not wait.is_segmented):
            # A negative length corrects segments that were reported while the end was in flight.
            short = thread.short[wait.ready]
            short.total_ns += length_ns
            if wait.sample is not None and length_ns > 0:
                short.sampled.append(_Segment(end_ns, length_ns, wait.ready, wait.sample))
        elif wait.sample is not None:
            self._long.append(_Segment(end_ns, length_ns, wait.ready, wait.sample))
        elif wait.kernel_sample is not None:
            segment = _Segment(
                end_ns, length_ns, wait.ready, wait.kernel_sample, has_user_stack=False
            )
            self._long.append(segment)
        else:
            self._stackless.append(
                StacklessWait(end_ns, thread.pid, tid, length_ns, wait.ready, True)
            )

    def _split_long_waits(self, horizon: int) -> None:
        waiting = [(tid, t, t.wait) for tid, t in self._threads.items() if t.wait is not None]
        max_ns = max(SEGMENT_NS, len(waiting) * _SEGMENT_NS_PER_THREAD)
        for tid, thread, wait in waiting:
            if horizon - wait.since_ns >= max_ns:
                self._end_wait(thread, tid, wait, horizon)
                wait.since_ns, wait.is_segmented = horizon, True

    def _make_samples(self) -> list[Record]:
        """Return samples for the long waits, and for the short waits that have a stack.

        The latter are scaled up to the total of their thread's short waits. If two of ten 2 ms
        waits have a stack, each of the two stands for 10 ms.
        """
        segments, self._long = self._long, []
        for thread in self._threads.values():
            for short in thread.short:
                sampled_ns = sum(segment.length_ns for segment in short.sampled)
                if sampled_ns > 0 and short.total_ns > 0:
                    segments += [
                        segment._replace(length_ns=segment.length_ns * short.total_ns // sampled_ns)
                        for segment in short.sampled
                    ]
                    short.total_ns = 0
                short.sampled.clear()
        for tid in self._exited:
            self._threads.pop(tid, None)
        self._exited.clear()
        segments.sort(key=lambda segment: segment.end_ns)
        return [self._make_sample(segment) for segment in segments if segment.length_ns > 0]
