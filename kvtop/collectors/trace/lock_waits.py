"""Turns the beginnings and ends of waits for locks into samples that have the length of the wait.

perf takes a stack when a thread begins to wait, and none when it has the lock. `LockWaits` joins
the two by thread and lock. It passes on the first record, changed so that perf script prints when
the wait ended, and in place of the period its length and the kind of lock:

    thread 7 waits for lock A    10 ms  stack
    thread 7 has lock A          14 ms            ->   14 ms  stack  period (4 ms, kind)
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.perf.trace import ReorderBuffer

_U64 = struct.Struct("=Q")
_RECORDS_NOT_FOR_PERF_SCRIPT = (5, 6, 69, 78)
"""THROTTLE, UNTHROTTLE, ID_INDEX, EVENT_UPDATE: may name events that perf script shall not know."""
FUTEX, _FUTEX_LOCK = 64, -1
"""What stands for the flags and the address of a futex, which has none here."""


@dataclass(frozen=True, slots=True)
class LockPoint:
    """A tracepoint at which waits begin or end."""

    begins: bool
    fields: struct.Struct | None
    """Reads address and flags of the lock; None for futexes: a thread waits for one at a time."""


@dataclass(frozen=True, slots=True)
class _Begin:
    """The sample of a wait's beginning, and where its time and period are."""

    sample: bytes
    time_at: int
    period_offset: int
    flags: int

    def ended_sample(self, end_ns: int, length: int) -> Record:
        """Return the sample with the wait's end as its time, and its length as the period."""
        data = bytearray(self.sample)
        _U64.pack_into(data, self.time_at, end_ns)
        length = min(max(length, 0), (1 << 55) - 1)
        _U64.pack_into(data, self.period_offset, length << 7 | self.flags)
        return Record(pipe.SAMPLE, int.from_bytes(data[4:6], "little"), bytes(data))


def split_period(period: int) -> tuple[int, int]:
    """Return the length of a wait (ns) and the flags of its lock."""
    return period >> 7, period & 127


class LockWaits:
    """Turns records of tracepoints into samples of waits; ``points`` has them by kernel id."""

    def __init__(self, points: Mapping[int, LockPoint]) -> None:
        self.seen = 0
        """How many waits have begun."""
        self.lost = 0
        self._points = dict(points)
        self._events: dict[int, tuple[LockPoint, EventAttr]] = {}
        """By the id that samples have."""
        self._queue: ReorderBuffer[tuple[int, tuple[int, int], _Begin | None]] = ReorderBuffer()
        """Time (ns), thread and lock; None for the end of a wait."""
        self._pending: dict[tuple[int, int], tuple[int, _Begin]] = {}
        """By thread and lock: the time (ns) at which the wait began, and its sample."""

    def feed(self, records: Sequence[Record], now_ns: int) -> list[Record]:
        """Return the records to pass on now (``now_ns`` is CLOCK_MONOTONIC). Call it often."""
        result: list[Record] = []
        for record in records:
            if record.type == pipe.SAMPLE and self._events:
                self._queue_sample(record.data)
            elif record.type == pipe.HEADER_ATTR:
                if self._learn_event(record.data):
                    result.append(record)
            elif record.type in (pipe.LOST, pipe.LOST_SAMPLES):
                # Ends may be among the lost records: which waits go on is not known.
                self.lost += pipe.lost_count(record)
                self._queue.clear()
                self._pending.clear()
            elif record.type not in _RECORDS_NOT_FOR_PERF_SCRIPT:
                result.append(record)
        return result + self._join(self._queue.horizon(now_ns, bool(records)))

    def _learn_event(self, data: bytes) -> bool:
        """Read the description of an event; return False if perf script must not know it."""
        attr = pipe.read_attr(data)
        if attr is None or attr.type != pipe.TRACEPOINT or attr.config not in self._points:
            return True
        point = self._points[attr.config]
        needed = pipe.RAW | pipe.PERIOD | pipe.IDENTIFIER
        if attr.sample_type & needed == needed and not attr.sample_type & pipe.READ:
            self._events |= dict.fromkeys(pipe.event_ids(data), (point, attr))
        return point.begins

    def _queue_sample(self, data: bytes) -> None:
        """Queue the beginning or the end of a wait."""
        event = self._events.get(int.from_bytes(data[8:16], "little"))
        if event is None:
            return
        point, attr = event
        raw_at = attr.period_offset + 8
        if len(data) < raw_at + 8:
            return
        if attr.sample_type & pipe.CALLCHAIN:
            raw_at += 8 + 8 * int.from_bytes(data[raw_at : raw_at + 8], "little")
        _, tid, time_ns = pipe.PID_TID_TIME.unpack_from(data, attr.pid_offset)
        lock, flags = _FUTEX_LOCK, FUTEX
        if point.fields is not None:
            if len(data) < raw_at + 4 + point.fields.size:
                return
            values = point.fields.unpack_from(data, raw_at + 4)
            lock, flags = values[0], values[1] & 63 if len(values) > 1 else 0
        self.seen += point.begins
        begin = (
            _Begin(data, attr.pid_offset + 8, attr.period_offset, flags) if point.begins else None
        )
        self._queue.push((time_ns, (tid, lock), begin))

    def _join(self, horizon: int) -> list[Record]:
        """Return the samples of the waits that ended before ``horizon`` (ns)."""
        result: list[Record] = []
        for time_ns, (tid, lock), begin in self._queue.before(horizon):
            began_ns, earlier_begin = self._pending.pop((tid, lock), (time_ns, None))
            if begin is None:
                if earlier_begin is not None:
                    result.append(earlier_begin.ended_sample(time_ns, time_ns - began_ns))
                continue
            if len(self._pending) >= 50_000:
                self._pending.clear()
            # A mutex is spun for first, then slept for: one wait that began with the spinning.
            self._pending[tid, lock] = time_ns if lock == _FUTEX_LOCK else began_ns, begin
        return result
