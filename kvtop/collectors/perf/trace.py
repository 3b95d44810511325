"""Reads tracepoints live: turns ``perf record``'s binary stream into events in order of time.

Nothing is decoded but who, when and the raw fields: at 30,000 events a second this takes a third of
what ``perf trace`` takes. So that it never takes much, recording is switched on and off in turn
where there are many events; what is told of it are the stretches that were recorded.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, Generic, NamedTuple, TypeVar

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.control import DutyCycleControl
from kvtop.collectors.perf.pipe import EventAttr, PipeFormatError, Record
from kvtop.collectors.perf.stream import RecordStream
from kvtop.collectors.thread_names import ThreadNames

GAP = -1
"""The type of a `TraceEvent` beside the kernel's ids: events may be missing here."""
Item = TypeVar("Item", bound=tuple[Any, ...])
MAX_NS_OUT_OF_ORDER = 500_000_000
_TIME = itemgetter(0)


class TraceEvent(NamedTuple):
    """One event; ``time_ns`` is CLOCK_MONOTONIC, ``raw`` begins with the common fields."""

    time_ns: int
    type: int
    pid: int
    tid: int
    raw: bytes


class TraceReader:
    def __init__(self, threads: ThreadNames | None = None) -> None:
        """``threads`` learns the names of those that begin while this is read."""
        self.lost = 0
        self.seen = 0
        self._threads = threads
        self._attr: EventAttr | None = None
        self._who_at = self._raw_at = 0
        self._events: ReorderBuffer[TraceEvent] = ReorderBuffer()

    def feed(self, records: list[Record], now_ns: int) -> list[TraceEvent]:
        """Return the events whose order is final by now; call this also without records."""
        for record in records:
            self._take_record(record)
        return self.before(self._events.horizon(now_ns, bool(records)))

    def before(self, horizon_ns: int) -> list[TraceEvent]:
        return self._events.before(horizon_ns)

    def gap(self, time_ns: int) -> None:
        self._events.push_own(TraceEvent(time_ns, GAP, 0, 0, b""))

    def _take_record(self, record: Record) -> None:
        kind, _, data = record
        if kind == pipe.SAMPLE and self._attr is not None:
            if len(data) < self._raw_at + 4:
                raise PipeFormatError("a sample is cut short")
            pid, tid, time_ns = pipe.PID_TID_TIME.unpack_from(data, self._who_at)
            raw = data[self._raw_at + 4 :]
            self.seen += 1
            self._events.push(TraceEvent(time_ns, int.from_bytes(raw[:2], "little"), pid, tid, raw))
        elif kind == pipe.HEADER_ATTR:
            self._read_layout(record.data)
        elif kind in (pipe.LOST, pipe.LOST_SAMPLES):
            self.lost += pipe.lost_count(record)
            if self._attr is not None:
                self.gap(self._attr.time_of(record) or self._events.newest)
        elif self._threads is not None:
            self._threads.take(record)

    def _read_layout(self, data: bytes) -> None:
        attr = pipe.read_attr(data)
        if attr is None or attr.type != pipe.TRACEPOINT:
            return
        fields = attr.sample_type
        if not fields & pipe.RAW or fields & (pipe.CALLCHAIN | pipe.READ):
            raise PipeFormatError("the samples have other fields than were asked for")
        if self._attr is not None and self._attr.sample_type != fields:
            raise PipeFormatError("the events' samples differ")
        self._attr = attr
        self._who_at, self._raw_at = (
            attr.pid_offset,
            attr.period_offset + 8 * (fields & pipe.PERIOD > 0),
        )


class TraceStream(RecordStream):
    """Runs once. ``deliver`` gets the events in order, several times a second also none."""

    PAUSE = 0.05

    def __init__(
        self,
        command: Sequence[str],
        deliver: Callable[[list[TraceEvent]], None],
        threads: ThreadNames,
    ) -> None:
        self._deliver = deliver
        self._reader = reader = TraceReader(threads)
        # Reading so many events takes a tenth of a core.
        self.timer = DutyCycleControl(reader, wanted=30_000, stopped=reader.gap)
        super().__init__(command, self.timer)

    def timeout(self) -> float:
        return 0.2

    async def take(self, records: list[Record]) -> None:
        self._deliver(self._reader.feed(records, time.monotonic_ns()))


class ReorderBuffer(Generic[Item]):
    """Sorts tuples by their first item: the time, ns of CLOCK_MONOTONIC. The sort is stable."""

    def __init__(self) -> None:
        self.newest = 0
        self._queue: list[Item] = []

    def push(self, item: Item) -> None:
        self._queue.append(item)
        self.newest = max(self.newest, item[0])

    def push_own(self, item: Item) -> None:
        """Add an item of kvtop itself, which does not show how far perf's buffers were read."""
        self._queue.append(item)

    def horizon(self, now_ns: int, fresh: bool) -> int:
        """Return the time up to which all items are there; ``fresh``: perf has just sent some."""
        # As long as there is something to read, who knows what is still to be read. The clock
        # counts where a record is dated ahead of it.
        return (min(self.newest, now_ns) if fresh else now_ns) - MAX_NS_OUT_OF_ORDER

    def before(self, horizon_ns: int) -> list[Item]:
        self._queue.sort(key=_TIME)
        count = bisect_right(self._queue, horizon_ns, key=_TIME)
        items = self._queue[:count]
        del self._queue[:count]
        return items

    def clear(self) -> None:
        self._queue.clear()
