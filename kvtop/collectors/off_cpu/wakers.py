"""Finds out who ended a wait: the tracepoint sched:sched_waking, joined by thread and time.

A wait gets one more frame on its stack, "woken by ...". The tracepoint runs where the waking is
done (kernel, kernel/sched/core.c, try_to_wake_up()): in the waking thread, in softirq on top of
some thread (on the loopback device that is the sender, otherwise a bystander), or in an interrupt,
where the thread that runs is a bystander and is not named.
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
WAKER_UNKNOWN = Frame("[waking not recorded]", "", FrameKind.UNKNOWN)
STILL_WAITING = Frame("[goes on]", "", FrameKind.UNKNOWN)
INTERRUPT = Frame("woken by an interrupt", "", FrameKind.GROUP)
_TRACE_FLAG_HARDIRQ, _TRACE_FLAG_SOFTIRQ = 0x08, 0x10
_KEPT_NS = 5_000_000_000


class Wakers:
    """Records wakings, and adds to the samples of waits who woke the thread."""

    def __init__(
        self, table: StackTable, tids: Collection[int], take: Callable[[list[StackSample]], None]
    ) -> None:
        self._stream: TraceStream | None = None
        self._table = table
        self._tids = frozenset(tids)
        self._take = take
        self._held: deque[StackSample] = deque()
        self._wakings: dict[int, list[tuple[int, Frame]]] = {}
        self._names = ThreadNames()
        self._reader = struct.Struct("")
        self._known_from_ns = self._known_to_ns = 0

    @property
    def pids(self) -> tuple[int, ...]:
        return self._stream.pids if self._stream is not None else ()

    async def run(self) -> str:
        """Record until perf ends; return a sentence on why it ended or could not start."""
        try:
            self._reader = read_formats([EVENT])[EVENT].reader("pid")
        except TracepointError as error:
            return str(error)
        filters = {EVENT: waking_filter(self._tids)}
        command = tracepoints_command((EVENT,), (EVERY_PID,), filters)
        self._stream = stream = TraceStream(command, self._deliver, self._names)
        self._known_from_ns = time.monotonic_ns()
        return await stream.run()

    def add(self, samples: list[StackSample]) -> None:
        self._held.extend(samples)

    def flush(self, now: float) -> None:
        """Pass on samples whose wakings are known by ``now`` (monotonic); all if it is infinite."""
        due = []
        while self._held and (
            self._held[0].time * 1e9 <= self._known_to_ns or now - self._held[0].time >= 4.0
        ):
            due.append(self._with_waker(self._held.popleft()))
        if due:
            self._take(due)

    def _with_waker(self, sample: StackSample) -> StackSample:
        if sample.event != WaitState.BLOCKED:
            return sample
        frame = self.waker(sample.tid, round(sample.time * 1e9), sample.period)
        path = [*self._table.frames(sample.stack), self._table.intern(frame)]
        return sample._replace(stack=self._table.stack_id(path))

    def waker(self, tid: int, end_ns: int, length_ns: int) -> Frame:
        wakings = self._wakings.get(tid, [])
        # Times of samples are floats: to the next microsecond.
        index = bisect_right(wakings, end_ns + 1000, key=lambda waking: waking[0]) - 1
        if index >= 0 and wakings[index][0] >= end_ns - length_ns:
            return wakings[index][1]
        # A wait that goes on comes in pieces: a shorter one has ended, and perf missed its waking.
        # Some kernels record no waking by interrupts on an idle core (Linux 6.18 in a VM).
        is_covered = 0 < self._known_from_ns <= end_ns - length_ns and end_ns <= self._known_to_ns
        goes_on = is_covered and length_ns >= SEGMENT_NS and tid in self._tids
        return STILL_WAITING if goes_on else WAKER_UNKNOWN

    def _deliver(self, events: list[TraceEvent]) -> None:
        time_if_quiet = time.monotonic_ns() - 1_500_000_000
        self._known_to_ns = max(self._known_to_ns, events[-1].time_ns if events else time_if_quiet)
        for event in events:
            if event.type == GAP:
                # Wakings may be missing here: older ones must not name a waker.
                self._known_from_ns = max(self._known_from_ns, event.time_ns)
                continue
            (tid,) = self._reader.unpack_from(event.raw)
            if tid in self._tids:
                wakings = self._wakings.setdefault(tid, [])
                wakings.append((event.time_ns, self._frame(event)))
                if event.time_ns - wakings[0][0] > 2 * _KEPT_NS:
                    oldest_ns = event.time_ns - _KEPT_NS
                    del wakings[: bisect_right(wakings, oldest_ns, key=lambda waking: waking[0])]

    def _frame(self, event: TraceEvent) -> Frame:
        flags = event.raw[2]  # common_flags
        if flags & _TRACE_FLAG_HARDIRQ or not event.tid:
            return INTERRUPT
        name = f"{self._names.name(event.pid, event.tid) or 'exited'} ({event.pid})"
        how = "woken in softirq, on" if flags & _TRACE_FLAG_SOFTIRQ else "woken by"
        return Frame(f"{how} {name}", f"thread {event.tid}", FrameKind.GROUP)


def waking_filter(tids: Collection[int]) -> str:
    """Return a tracepoint filter for these threads, which lets few others through."""
    ranges: list[list[int]] = []
    for tid in sorted(tids):
        if ranges and tid == ranges[-1][1] + 1:
            ranges[-1][1] = tid
        else:
            ranges.append([tid, tid])
    # The text may have one page of memory, and the kernel applies it to every waking.
    while len(ranges) > 32:
        index = min(range(1, len(ranges)), key=lambda i: ranges[i][0] - ranges[i - 1][1])
        ranges[index - 1][1] = ranges.pop(index)[1]
    parts = [f"pid=={a}" if a == b else f"(pid>={a}&&pid<={b})" for a, b in ranges]
    return "||".join(parts)
