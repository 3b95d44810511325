"""Turns context switches into waits: in which stack a thread left the CPU, and for how long.

``perf record -e context-switches -c N --switch-events`` writes two small records for each switch,
out and in (PERF_RECORD_SWITCH in linux/perf_event.h), and a sample with the stack for every Nth:

    10 ms  thread 7: a stack
    10 ms  thread 7 leaves the CPU
    14 ms  thread 7 gets a CPU            ->  14 ms, thread 7: this stack, a wait of 4 ms

A long wait is reported as it was, with its stack or without one. The short ones that have a stack
share the time of all the short ones of their thread, in proportion to their lengths.

A second event may sample every switch with the kernel's part of the stack alone, which costs a
fiftieth: a long wait that the first one left out has at least that.

The length travels as the sample's period, which perf script prints: four times the nanoseconds,
plus one where the thread was ready to run and waited for a CPU, plus two where the sample has the
kernel's part of the stack alone.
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
_IN, _OUT, _OUT_READY, _STACK, _KERNEL_STACK, _BORN, _GONE, _LOST = range(8)
"""What happened to a thread: it got a CPU, left one, left one though it could run, ..."""
SEGMENT_NS = 1_000_000_000
"""A wait that goes on is reported in pieces of this length, to be seen before its end."""
_LONG_NS = 100_000_000
_U64 = struct.Struct("=Q")


class StacklessWait(NamedTuple):
    """A wait without a stack; ``end_ns`` is CLOCK_MONOTONIC, ``ready`` as in `split_period`.

    ``began`` is False if the thread left the CPU before the recording began.
    """

    end_ns: int
    pid: int
    tid: int
    length_ns: int
    ready: bool
    began: bool


def split_period(period: int) -> tuple[int, bool]:
    """Return the nanoseconds, and whether the thread was ready to run and waited for a CPU."""
    return period >> 2, bool(period & 1)


def is_kernel_only(period: int) -> bool:
    return bool(period & 2)


class _Piece(NamedTuple):
    """A wait, or a part of a long one, and the sample with its stack."""

    end_ns: int
    length_ns: int
    ready: bool
    sample: bytes
    whole: bool = True
    """Whether the sample has more than the kernel's part of the stack."""


class _Layout(NamedTuple):
    """Where the samples of an event have their process and their period; its id, if several are."""

    pid_offset: int
    period_offset: int
    id: int | None = None


@dataclass(slots=True)
class _Wait:
    since_ns: int
    """Earlier parts have been reported."""
    ready: bool
    sample: bytes | None
    kernel_sample: bytes | None
    """A sample with the kernel's part of the stack."""
    in_pieces: bool = False


@dataclass(slots=True)
class _Short:
    """The short waits of a thread in one state, since the last report."""

    total_ns: int = 0
    sampled: list[_Piece] = field(default_factory=list)


@dataclass(slots=True)
class _Thread:
    pid: int
    stack: tuple[int, bytes] | None = None
    """Time (ns) and record of a stack that came before its switch."""
    kernel_stack: tuple[int, bytes] | None = None
    """The same of the kernel's part."""
    wait: _Wait | None = None
    short: tuple[_Short, _Short] = field(default_factory=lambda: (_Short(), _Short()))
    """Blocked, and ready to run."""


class WaitTracker:
    """Turns records of context switches into samples of waits; counts are since the start."""

    def __init__(self) -> None:
        self.switches = 0
        self.stacks = 0
        self._attr: EventAttr | None = None
        self._layout = _Layout(0, 0)
        self._kernel_layout: _Layout | None = None
        self._began: int | None = None
        self._threads: dict[int, _Thread] = {}
        self._queue: ReorderBuffer[tuple[int, int, int, int, bytes]] = ReorderBuffer()
        """Time (ns), what happened, PID, TID, and the record if it is a stack."""
        self._reported_until = 0
        self._long: list[_Piece] = []
        self._gone: set[int] = set()
        self._unseen: list[StacklessWait] = []

    def feed(self, records: Sequence[Record], now_ns: int) -> list[Record]:
        """Return the records to pass on now: most of them at once, a sample when its wait is over.

        ``now_ns`` is CLOCK_MONOTONIC. Call it several times a second, also without records.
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
                if self._is_kernel(data):
                    self._push(time_ns, _KERNEL_STACK, pid, tid, data)
                else:
                    self._push(time_ns, _STACK, pid, tid, data)
                continue
            if record_type == pipe.HEADER_ATTR:
                record = self._add_period_field(record)
            elif record_type in (pipe.FORK, pipe.EXIT) and self._attr is not None:
                pid, _, tid = struct.unpack_from("=III", data, 8)
                change = _BORN if record_type == pipe.FORK else _GONE
                self._push(self._attr.time_of(record), change, pid, tid)
            elif record_type in (pipe.LOST, pipe.LOST_SAMPLES) and self._attr is not None:
                self._push(self._attr.time_of(record), _LOST, 0, 0)
            result.append(record)
        horizon = self._queue.horizon(now_ns, bool(records))
        self._replay(horizon)
        if horizon - self._reported_until >= 250_000_000:
            self._reported_until = horizon
            self._split_long_waits(horizon)
            result += self._make_samples()
        return result

    def take_stackless(self) -> list[StacklessWait]:
        taken, self._unseen = self._unseen, []
        return taken

    def _push(self, time_ns: int, change: int, pid: int, tid: int, data: bytes = b"") -> None:
        self._queue.push((time_ns, change, pid, tid, data))

    def _add_period_field(self, record: Record) -> Record:
        """Change the description of an event: its samples get a period.

        perf -P would add one as well, but with it a software event samples every time (seen in
        Linux 6.18: perf_swevent_event() in kernel/events/core.c).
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
        changed = _U64.pack(fields | pipe.PERIOD)
        return record._replace(data=record.data[:32] + changed + record.data[40:])

    def _is_kernel(self, sample: bytes) -> bool:
        """Whether a sample has no copy of the user's stack.

        Its event id does not say so: if both events sample one switch, Linux 6.18 gives
        both samples the id of the first (do_perf_sw_event() passes one perf_sample_data on).
        """
        if self._kernel_layout is None or self._attr is None:
            return False
        return not pipe.has_stack(sample, self._attr)

    def _sample(self, piece: _Piece) -> Record:
        """Return the sample with the wait's end as its time, and its length as the period."""
        data = piece.sample
        pid_offset, period_offset, event = self._layout
        if not piece.whole and self._kernel_layout is not None:
            pid_offset, period_offset, event = self._kernel_layout
        kind, misc, size = pipe.HEAD.unpack_from(data)
        period = _U64.pack(piece.length_ns << 2 | (not piece.whole) << 1 | piece.ready)
        result = bytearray(b"".join((data[:period_offset], period, data[period_offset:])))
        pipe.HEAD.pack_into(result, 0, kind, misc, size + 8)
        _U64.pack_into(result, pid_offset + 8, piece.end_ns)
        if event is not None:
            _U64.pack_into(result, 8, event)
        return Record(kind, misc, bytes(result))

    def _replay(self, horizon: int) -> None:
        for time_ns, change, pid, tid, data in self._queue.before(horizon):
            if change == _STACK:
                self.stacks += 1
                self._thread(pid, tid).stack = time_ns, data
            elif change == _KERNEL_STACK:
                self._thread(pid, tid).kernel_stack = time_ns, data
            elif change == _IN:
                self._switched_in(time_ns, pid, tid)
            elif change in (_OUT, _OUT_READY):
                self.switches += 1
                self._switched_out(self._thread(pid, tid), time_ns, change == _OUT_READY)
            elif change == _BORN:
                if self._began is not None and time_ns > self._began:
                    self._thread(pid, tid)
            elif change == _GONE:
                self._gone.add(tid)
            else:
                # Who came and went meanwhile is not known: each thread begins anew.
                for thread in self._threads.values():
                    thread.wait = thread.stack = thread.kernel_stack = None
            if self._began is None and change < _BORN:
                self._began = time_ns

    def _thread(self, pid: int, tid: int) -> _Thread:
        thread = self._threads.get(tid)
        if thread is None:
            thread = self._threads[tid] = _Thread(pid)
        return thread

    def _switched_out(self, thread: _Thread, time_ns: int, ready: bool) -> None:
        sample = _sample_at(thread.stack, time_ns)
        thread.wait = _Wait(time_ns, ready, sample, _sample_at(thread.kernel_stack, time_ns))
        thread.stack = thread.kernel_stack = None

    def _switched_in(self, time_ns: int, pid: int, tid: int) -> None:
        is_new, thread = tid not in self._threads, self._thread(pid, tid)
        if is_new and self._began is not None:
            # It has slept since before the first switch that was recorded.
            self._unseen.append(
                StacklessWait(time_ns, pid, tid, time_ns - self._began, False, False)
            )
        elif thread.wait is not None:
            self._end_wait(thread, tid, thread.wait, time_ns)
            thread.wait = None

    def _end_wait(self, thread: _Thread, tid: int, wait: _Wait, end_ns: int) -> None:
        length_ns = end_ns - wait.since_ns
        if length_ns < 0 or (length_ns < _LONG_NS and not wait.in_pieces):
            # Below 0: too much was reported, because perf was slow to pass the end on.
            short = thread.short[wait.ready]
            short.total_ns += length_ns
            if wait.sample is not None and length_ns > 0:
                short.sampled.append(_Piece(end_ns, length_ns, wait.ready, wait.sample))
        elif wait.sample is not None:
            self._long.append(_Piece(end_ns, length_ns, wait.ready, wait.sample))
        elif wait.kernel_sample is not None:
            piece = _Piece(end_ns, length_ns, wait.ready, wait.kernel_sample, whole=False)
            self._long.append(piece)
        else:
            self._unseen.append(StacklessWait(end_ns, thread.pid, tid, length_ns, wait.ready, True))

    def _split_long_waits(self, horizon: int) -> None:
        waiting = [(tid, t, t.wait) for tid, t in self._threads.items() if t.wait is not None]
        # Of many threads the pieces are longer: a hundred a second are enough.
        max_ns = max(SEGMENT_NS, len(waiting) * 10_000_000)
        for tid, thread, wait in waiting:
            if horizon - wait.since_ns >= max_ns:
                self._end_wait(thread, tid, wait, horizon)
                wait.since_ns, wait.in_pieces = horizon, True

    def _make_samples(self) -> list[Record]:
        """Make samples of the long waits, and of the short ones that have a stack.

        These share the time of all short waits of their thread: if two of ten waits of 2 ms have a
        stack, each of the two stands for 10 ms.
        """
        pieces, self._long = self._long, []
        for thread in self._threads.values():
            for short in thread.short:
                sampled_ns = sum(piece.length_ns for piece in short.sampled)
                if sampled_ns > 0 and short.total_ns > 0:
                    pieces += [
                        piece._replace(length_ns=piece.length_ns * short.total_ns // sampled_ns)
                        for piece in short.sampled
                    ]
                    short.total_ns = 0
                short.sampled.clear()
        for tid in self._gone:
            self._threads.pop(tid, None)
        self._gone.clear()
        pieces.sort(key=lambda piece: piece.end_ns)
        return [self._sample(piece) for piece in pieces if piece.length_ns > 0]


def _sample_at(stack: tuple[int, bytes] | None, time_ns: int) -> bytes | None:
    """Return the sample if it was taken at the switch of this time."""
    # Only taking the stack is between the two.
    return None if stack is None or time_ns - stack[0] >= 10_000_000 else stack[1]
