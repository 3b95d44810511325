"""Finds the thread that ended each wait, by joining sched:sched_waking on thread and time.

Each wait gets an extra "woken by ..." frame. The tracepoint fires in the context that does the
wake-up (try_to_wake_up() in kernel/sched/core.c). That can be the waking thread itself. It can be a
softirq on top of some thread, which is the sender on loopback and a bystander otherwise. Or it can
be a hardware interrupt, where the running thread is always a bystander and is not named.
"""

from __future__ import annotations

import struct
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection

from kvtop.collectors.off_cpu.waits import SEGMENT_NS
from kvtop.collectors.perf.command import tracepoints_command
from kvtop.collectors.perf.trace import GAP, TraceEvent, TraceStream
from kvtop.collectors.thread_names import ThreadNames
from kvtop.collectors.trace.tracepoints import TracepointError, read_formats
from kvtop.events import StackSample, WaitState
from kvtop.linux.procfs import EVERY_PID
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable

EVENT = "sched:sched_waking"
WAKER_UNKNOWN = Frame("[wake-up not recorded]", "", FrameKind.UNKNOWN)
STILL_WAITING = Frame("[still waiting]", "", FrameKind.UNKNOWN)
INTERRUPT = Frame("woken by an interrupt", "", FrameKind.GROUP)
_TRACE_FLAG_HARDIRQ, _TRACE_FLAG_SOFTIRQ = 0x08, 0x10
_HISTORY_NS = 5_000_000_000
_MAX_HOLD_SECONDS = 4.0
"""A sample waits at most this long for its wake-up to arrive."""
_MAX_DELIVERY_DELAY_NS = 1_500_000_000
"""If no event has arrived, there were none up to this long ago."""
_TIME_TOLERANCE_NS = 1000
"""Sample times are floats, which are accurate to about a microsecond."""
_MAX_FILTER_RANGES = 32
"""A filter must fit into one page, and the kernel evaluates it for every wake-up."""


class Wakers:
    """Records wake-ups, and adds the waker to the stack of each wait."""

    def __init__(
        self, table: StackTable, tids: Collection[int], deliver: Callable[[list[StackSample]], None]
    ) -> None:
        self._stream: TraceStream | None = None
        self._table = table
        self._tids = frozenset(tids)
        self._deliver_samples = deliver
        self._held: deque[StackSample] = deque()
        self._wakeups: dict[int, list[tuple[int, Frame]]] = {}
        self._names = ThreadNames()
        self._reader = struct.Struct("")
        self._known_from_ns = self._known_to_ns = 0

    @property
    def pids(self) -> tuple[int, ...]:
        """The PIDs of the running perf processes."""
        return self._stream.pids if self._stream is not None else ()

    async def run(self) -> str:
        """Record until perf exits, and return why it did or why it could not start."""
        try:
            self._reader = read_formats([EVENT])[EVENT].reader("pid")
        except TracepointError as error:
            return str(error)
        filters = {EVENT: waking_filter(self._tids)}
        command = tracepoints_command((EVENT,), (EVERY_PID,), filters)
        self._stream = stream = TraceStream(command, self._add_wakeups, self._names)
        self._known_from_ns = time.monotonic_ns()
        return await stream.run()

    def add(self, samples: list[StackSample]) -> None:
        """Hold samples of waits until their wake-ups are known."""
        self._held.extend(samples)

    def flush(self, now: float) -> None:
        """Deliver the samples whose wake-ups are known at ``now``, or all if it is infinite."""
        due = []
        while self._held and self._is_due(self._held[0], now):
            due.append(self._with_waker(self._held.popleft()))
        if due:
            self._deliver_samples(due)

    def _is_due(self, sample: StackSample, now: float) -> bool:
        return sample.time * 1e9 <= self._known_to_ns or now - sample.time >= _MAX_HOLD_SECONDS

    def _with_waker(self, sample: StackSample) -> StackSample:
        if sample.event != WaitState.BLOCKED:
            return sample
        frame = self.waker(sample.tid, round(sample.time * 1e9), sample.period)
        path = [*self._table.frames(sample.stack), self._table.intern(frame)]
        return sample._replace(stack=self._table.stack_id(path))

    def waker(self, tid: int, end_ns: int, length_ns: int) -> Frame:
        """Return the frame that says what ended a thread's wait."""
        wakeups = self._wakeups.get(tid, [])
        latest_ns = end_ns + _TIME_TOLERANCE_NS
        index = bisect_right(wakeups, latest_ns, key=lambda wakeup: wakeup[0]) - 1
        if index >= 0 and wakeups[index][0] >= end_ns - length_ns:
            return wakeups[index][1]
        # Only a full segment can belong to an ongoing wait. A shorter wait has ended, and perf
        # missed the wake-up: some kernels record none from interrupts on an idle CPU (6.18 in a
        # VM).
        is_covered = 0 < self._known_from_ns <= end_ns - length_ns and end_ns <= self._known_to_ns
        is_ongoing = is_covered and length_ns >= SEGMENT_NS and tid in self._tids
        return STILL_WAITING if is_ongoing else WAKER_UNKNOWN

    def _add_wakeups(self, events: list[TraceEvent]) -> None:
        time_if_quiet = time.monotonic_ns() - _MAX_DELIVERY_DELAY_NS
        self._known_to_ns = max(self._known_to_ns, events[-1].time_ns if events else time_if_quiet)
        for event in events:
            if event.type == GAP:
                # Wake-ups may be missing here, so their absence proves nothing about earlier waits.
                self._known_from_ns = max(self._known_from_ns, event.time_ns)
                continue
            (tid,) = self._reader.unpack_from(event.raw)
            if tid in self._tids:
                wakeups = self._wakeups.setdefault(tid, [])
                wakeups.append((event.time_ns, self._frame(event)))
                if event.time_ns - wakeups[0][0] > 2 * _HISTORY_NS:
                    oldest_ns = event.time_ns - _HISTORY_NS
                    del wakeups[: bisect_right(wakeups, oldest_ns, key=lambda wakeup: wakeup[0])]

    def _frame(self, event: TraceEvent) -> Frame:
        flags = event.raw[2]  # common_flags
        if flags & _TRACE_FLAG_HARDIRQ or not event.tid:
            return INTERRUPT
        name = f"{self._names.name(event.pid, event.tid) or 'exited'} ({event.pid})"
        prefix = "woken in softirq, on" if flags & _TRACE_FLAG_SOFTIRQ else "woken by"
        return Frame(f"{prefix} {name}", f"thread {event.tid}", FrameKind.GROUP)


def waking_filter(tids: Collection[int]) -> str:
    """Return a tracepoint filter that matches these threads and as few others as possible."""
    ranges: list[list[int]] = []
    for tid in sorted(tids):
        if ranges and tid == ranges[-1][1] + 1:
            ranges[-1][1] = tid
        else:
            ranges.append([tid, tid])
    while len(ranges) > _MAX_FILTER_RANGES:
        # Merge the two ranges that are closest to each other.
        index = min(range(1, len(ranges)), key=lambda i: ranges[i][0] - ranges[i - 1][1])
        ranges[index - 1][1] = ranges.pop(index)[1]
    parts = [f"pid=={a}" if a == b else f"(pid>={a}&&pid<={b})" for a, b in ranges]
    return "||".join(parts)
