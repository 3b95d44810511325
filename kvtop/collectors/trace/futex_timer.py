"""Measures how long threads wait for futexes in a flood of waits, without taking their stacks.

Stacks would slow such waits many times over, and would overflow perf's buffer within milliseconds.
Even without them, perf records only short bursts. A wait counts for the part that lies within a
burst, which gives the mean number of waiting threads:

    burst       |------ 20 ms ------|
    thread 1  ======    ====     =======      4 + 4 + 3 ms
    thread 2      ===  ==  ====               3 + 2 + 4 ms     -> 1.0 threads
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from kvtop.collectors.perf.command import record_command
from kvtop.collectors.perf.trace import GAP, TraceEvent, TraceStream
from kvtop.collectors.thread_names import ThreadNames
from kvtop.collectors.trace.tracepoints import TracepointFormat

ENTER, EXIT = "syscalls:sys_enter_futex", "syscalls:sys_exit_futex"
_MIN_WAITS_OF_FLOODING_THREAD = 3
"""A thread that begins fewer waits in two bursts is not part of the flood. Its time must not be
charged to the callers that are."""
_MAX_BURST_NS = 1_000_000_000
_NOT_WAITING = -1


class FutexTimer:
    """Adds up the waiting time in the bursts of a `TraceStream`."""

    def __init__(self, enter: TracepointFormat, wait_operations: Collection[int]) -> None:
        self.waiting_threads: float | None = None
        """The mean number of threads that waited in the newest burst; None before the first."""
        self._enter_id, self._operation = enter.id, enter.reader("op")
        self._wait_operations = frozenset(wait_operations)
        self._first_ns = self._last_ns = 0
        self._since_ns: dict[int, int] = {}
        """When each thread's wait began, or `_NOT_WAITING`. A thread that is absent has had no
        event in this burst, so if it now leaves futex(2), it has waited from the burst's start."""
        self._waits, self._waited_ns = Counter[int](), Counter[int]()
        self._earlier_waits = Counter[int]()

    def record(self, pids: Sequence[int]) -> TraceStream:
        """Create a stream that passes the futex calls of these processes to `take`."""
        self.waiting_threads = None
        self._begin_burst()
        command = record_command(["-e", ENTER, "-e", EXIT], pids, start_disabled=True)
        return TraceStream(command, self.take, ThreadNames())

    def take(self, events: list[TraceEvent]) -> None:
        """Add a time-ordered batch of events."""
        for time_ns, kind, _, tid, raw in events:
            # Without a gap, perf is recording all the time.
            if kind == GAP or time_ns - self._first_ns > _MAX_BURST_NS:
                self._end_burst()
            if kind == GAP:
                continue
            self._first_ns, self._last_ns = self._first_ns or time_ns, time_ns
            if kind != self._enter_id:
                self._end_wait(tid, time_ns)
            elif len(raw) >= self._operation.size:
                is_wait = self._operation.unpack_from(raw)[0] in self._wait_operations
                self._since_ns[tid] = time_ns if is_wait else _NOT_WAITING
                self._waits[tid] += is_wait

    def _end_wait(self, tid: int, time_ns: int) -> None:
        if (since_ns := self._since_ns.get(tid, self._first_ns)) != _NOT_WAITING:
            self._waited_ns[tid] += time_ns - since_ns
        self._since_ns[tid] = _NOT_WAITING

    def _end_burst(self) -> None:
        for tid in self._since_ns:
            self._end_wait(tid, self._last_ns)
        if length_ns := self._last_ns - self._first_ns:
            waits = self._waits + self._earlier_waits
            flooding = (tid for tid, n in waits.items() if n >= _MIN_WAITS_OF_FLOODING_THREAD)
            self.waiting_threads = sum(self._waited_ns[tid] for tid in flooding) / length_ns
            self._earlier_waits = self._waits.copy()
        self._begin_burst()

    def _begin_burst(self) -> None:
        self._first_ns = self._last_ns = 0
        for by_thread in (self._since_ns, self._waits, self._waited_ns):
            by_thread.clear()
