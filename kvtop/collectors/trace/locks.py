"""Measures lock contention by caller, for kernel locks and for the futexes behind user locks.

The stack is taken when a wait starts. The caller is the innermost function that is not part of the
lock itself, such as ``handle`` in ``main > handle > pthread_mutex_lock > futex_wait``. When waits
are frequent, their starts are duty-cycled. Their ends are still recorded, so that long waits are
timed too. `LockWaits` joins the two.

In a flood, the ends are duty-cycled too, and the few traced waits only say which callers wait. A
`SyscallCounter` then gives the number of waits for futexes, and a `FutexTimer` their time.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from kvtop.collectors.perf.command import record_command
from kvtop.collectors.perf.control import DutyCycleControl
from kvtop.collectors.perf.rewriter.core import Rewriter
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.perf.script.parser import ScriptParser
from kvtop.collectors.perf.script.source_frames import SourceFrames
from kvtop.collectors.perf.script.unwinding import choose_call_graph
from kvtop.collectors.perf.stream import Stream
from kvtop.collectors.perf.trace import TraceStream
from kvtop.collectors.trace.base import RollingTotals, TraceCollector
from kvtop.collectors.trace.counter import SyscallCounter
from kvtop.collectors.trace.futex_timer import ENTER, EXIT, FutexTimer
from kvtop.collectors.trace.lock_waits import FUTEX, MUTEX_FUTEX, LockPoint, LockWaits, split_period
from kvtop.collectors.trace.tracepoints import TracepointError, TracepointFormat, read_formats
from kvtop.model.events import StackSample
from kvtop.model.events.trace import CONDITION, USER_MUTEX, LockRow, TraceView
from kvtop.model.profile.code_origin import is_in_standard_library
from kvtop.model.profile.frames import UNKNOWN_SYMBOL, Frame, FrameKind
from kvtop.model.profile.stacks import StackTable

_BEGIN, _END = "lock:contention_begin", "lock:contention_end"
_MAX_DWARF_STACKS, _MAX_FP_STACKS = 250, 3000
"""How many lock waits per second are recorded with DWARF or frame-pointer stacks. A DWARF stack
costs the target about 0.1 ms."""
# linux/futex.h: FUTEX_WAIT, LOCK_PI, WAIT_BITSET, WAIT_REQUEUE_PI and LOCK_PI2.
_WAIT_OPERATIONS = (0, 6, 9, 11, 13)
_PRIVATE, _CLOCK_REALTIME = 128, 256
_FLAG_COMBINATIONS = (0, _PRIVATE, _CLOCK_REALTIME, _PRIVATE | _CLOCK_REALTIME)
_WAIT_OPCODES = [
    operation | flags for operation in _WAIT_OPERATIONS for flags in _FLAG_COMBINATIONS
]
_FILTER = " || ".join(f"op == {op}" for op in _WAIT_OPCODES)
_FUTEX_KINDS = "futex", "GIL (futex)", USER_MUTEX, CONDITION
_UNKNOWN_CALLER = Frame(UNKNOWN_SYMBOL, "", FrameKind.UNKNOWN)


class _Key(NamedTuple):
    kind: str
    caller: Frame
    pid: int
    comm: str


class Locks(TraceCollector):
    """Aggregates lock waits by kind of lock, caller and thread name."""

    TOOL = TraceView.LOCKS
    EVENTS: ClassVar[tuple[str, ...]] = (ENTER, EXIT)
    _totals: RollingTotals[_Key]

    def __init__(
        self,
        table: StackTable,
        pids: Sequence[int],
        substitutes: SubstituteFiles,
        call_graph: str = "auto",
        sources: SourceFrames | None = None,
    ) -> None:
        super().__init__(pids)
        self._table = table
        self._substitutes = substitutes
        self._call_graph = call_graph
        self._sources = sources
        self._points: dict[int, LockPoint] = {}
        self._futex_timer: FutexTimer | None = None
        self._timing: TraceStream | None = None

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        """Look up the futex tracepoints, and those for kernel locks if this kernel has them."""
        arguments = formats[ENTER].reader("uaddr", "op", "val", "utime")
        self._enter_id = formats[ENTER].id
        self._futex_timer = FutexTimer(formats[ENTER], _WAIT_OPCODES)
        self._points = {
            formats[ENTER].id: LockPoint(True, arguments, is_futex=True),
            formats[EXIT].id: LockPoint(False, None, is_futex=True),
        }
        try:
            kernel = read_formats((_BEGIN, _END))
        except TracepointError:
            self._limitation = "Showing only futexes: kernel lock contention needs Linux 5.19."
            return
        begin, end = kernel[_BEGIN], kernel[_END]
        self._points[begin.id] = LockPoint(True, begin.reader("lock_addr", "flags"))
        self._points[end.id] = LockPoint(False, end.reader("lock_addr"))

    def record(self, pids: tuple[int, ...]) -> _Recording:
        """Create a stream that records these processes' lock waits with stacks."""
        graph = choose_call_graph(pids, self._call_graph)
        return _Recording(
            pids, graph, self._points, self._table, self._substitutes, self._sources, self._totals
        )

    def open_counter(self, pids: tuple[int, ...]) -> SyscallCounter:
        """Count the waits for futexes."""
        return SyscallCounter(self._enter_id, pids, _FILTER)

    @property
    def child_pids(self) -> tuple[int, ...]:
        """The PIDs of the running perf processes."""
        return (*super().child_pids, *(self._timing.pids if self._timing else ()))

    async def measure_flood(self, pids: tuple[int, ...]) -> None:
        """Time the waits for futexes with a second perf, which takes no stacks."""
        assert self._futex_timer is not None
        self._timing = self._futex_timer.record(pids)
        try:
            await self._timing.run()
        finally:
            self._timing = None

    def can_correct_slice(self) -> bool:
        """Return whether the waits have been counted and, in a flood, timed."""
        is_timed = self._timing is None or self._waiting_threads is not None
        return is_timed and super().can_correct_slice()

    @property
    def _waiting_threads(self) -> float | None:
        return self._futex_timer.waiting_threads if self._futex_timer and self._timing else None

    def end_slice(self, seconds_recorded: float, seconds: float) -> None:
        """End a time slice. In a flood, divide the measured waiting time among the futexes."""
        threads = self._waiting_threads
        rows = [totals for key, totals in self._totals.items() if key.kind in _FUTEX_KINDS]
        if threads is not None and (traced := sum(totals.total for totals in rows)):
            for totals in rows:
                totals.timed = totals.count
                totals.total = round(1e9 * threads * seconds_recorded * totals.total / traced)
        super().end_slice(seconds_recorded, seconds)

    def scale_slice(self, calls: float) -> None:
        """Scale the rows of futexes so that they add up to ``calls``."""
        rows = [totals for key, totals in self._totals.items() if key.kind in _FUTEX_KINDS]
        if not rows:  # The burst has overflowed perf's buffer, so divide as in the earlier ones.
            for key, earlier in self._totals.sums().items():
                if key.kind in _FUTEX_KINDS:
                    rows.append(self._totals.totals_for(key))
                    rows[-1].merge(earlier, scale=1)
        if traced := sum(totals.count for totals in rows):
            for totals in rows:
                totals.scale_count(calls / traced)

    def coarser(self, key: _Key) -> _Key:
        """Return a key without the process and the thread."""
        return key._replace(pid=0, comm="(others)")

    def rows(self) -> tuple[LockRow, ...]:
        """Return one row per kind of lock, calling line, process and thread name."""
        return tuple(
            LockRow(kind, at.symbol, at.object, pid, comm, totals.latency, at.file, at.line)
            for (kind, at, pid, comm), totals in self._totals.sums().items()
        )


class _Recording(Stream):
    def __init__(
        self,
        pids: tuple[int, ...],
        call_graph: str,
        points: dict[int, LockPoint],
        table: StackTable,
        substitutes: SubstituteFiles,
        sources: SourceFrames | None,
        totals: RollingTotals[_Key],
    ) -> None:
        self._waits = LockWaits(points)
        has_kernel_locks = len(points) > len(Locks.EVENTS)
        begins = (_BEGIN, ENTER) if has_kernel_locks else (ENTER,)
        self._table, self._totals = table, totals
        self.timer = DutyCycleControl(
            self._waits,
            _MAX_DWARF_STACKS if call_graph.startswith("dwarf") else _MAX_FP_STACKS,
            on_gap=self._waits.gap,
            costly_events=begins,
        )
        symbols = substitutes.new_symbols()
        parser = ScriptParser(table, substitutes.names, symbols=symbols, sources=sources)
        rewriter = Rewriter(
            substitutes, filter=lambda records: self._waits.feed(records, time.monotonic_ns())
        )
        command = locks_command(pids, call_graph, has_kernel_locks)
        super().__init__(command, rewriter, self.timer, parser, self._add_samples)

    async def _pump(self, source: int) -> None:
        await super()._pump(source)
        self._waits.has_ended = True
        await self.take([])

    def _add_samples(self, samples: list[StackSample]) -> None:
        for sample in samples:
            length, flags = split_period(sample.period)
            stack = self._table.resolved(sample.stack)
            if flags in (FUTEX, MUTEX_FUTEX):
                kind, caller = futex_caller(stack, is_mutex=flags == MUTEX_FUTEX)
            else:
                kind, caller = kernel_kind(flags), kernel_caller(stack)
            key = _Key(kind, caller or _UNKNOWN_CALLER, sample.pid, sample.comm)
            self._totals.totals_for(key).add(length)


def locks_command(pids: Sequence[int], call_graph: str, kernel: bool) -> list[str]:
    """Return the ``perf record`` command. ``kernel`` adds the tracepoints of kernel locks."""
    events = ["-e", _BEGIN, "-e", f"{_END}/call-graph=no/"] if kernel else []
    events += ["-e", ENTER, "--filter", _FILTER, "-e", f"{EXIT}/call-graph=no/"]
    # A tracepoint always samples the CPU. If the event that reports an exec did not, its records
    # would have another layout, and the rewriter would misread their times.
    return record_command([*events, "--sample-cpu"], pids, call_graph, start_disabled=True)


# Flags of lock:contention_begin, include/trace/events/lock.h.
_SPIN, _READ, _WRITE, _RT, _PERCPU, _MUTEX = (1 << bit for bit in range(6))
_KERNEL_LOCKS = re.compile(
    r"(__)?traceiter_|trace_|perf_|_*(raw_)?(spin|read|write)_(un)?(try)?lock|_*mutex_"
    r"|(native_|__pv_|pv_)?queued_|ww_mutex|_*rwsem|_*down(_|$)|_*rt_(mutex|spin|read|write)"
    r"|rtlock|_*percpu_|_*lock_|osq_|do_raw_|__bpf|bpf_|futex_"
)
_USER_LOCKS = re.compile(
    r"_*+(GI_++)*(pthread_(mutex|rwlock|cond|spin|barrier|join|clockjoin)|lll_|futex|sem_|new_sem_)"
    r"|do_futex|syscall$|_*libc_(lock|futex)|___pthread|PyThread_(acquire|release)_|take_gil"
    r"|_PySemaphore|_?PyMutex|_PyParkingLot|_PyRawMutex|_PyEvent|uv_(mutex|cond|sem|rwlock)_"
    r"|std::(__\w+::)?(mutex|condition_variable|recursive_mutex|shared_mutex|__atomic_futex)"
    r"|(std::sys|parking_lot|std::sync)|runtime\.(futex|lock|note|sema|gopark|mPark|stopm)"
)
_CONDITION_WAIT = re.compile(r"_*+(GI_++)*pthread_cond_|std::.*(condition_variable|Condvar)")


def kernel_kind(flags: int) -> str:
    """Name a kernel lock by the flags of lock:contention_begin, such as "rwsem, read"."""
    side = ""
    if flags & _READ:
        side = ", read"
    elif flags & _WRITE:
        side = ", write"
    if flags & _MUTEX:
        return "mutex"
    if flags & _PERCPU:
        return f"percpu-rwsem{side}"
    if flags & _RT:
        return f"rt rwlock{side}" if side else "rt mutex"
    if flags & _SPIN:
        return f"rwlock{side}" if side else "spinlock"
    return f"rwsem{side}" if side else "semaphore"


def kernel_caller(stack: Sequence[Frame]) -> Frame | None:
    """Return the innermost function that is not part of the lock itself."""
    for frame in reversed(stack):
        if not _KERNEL_LOCKS.match(frame.symbol):
            return frame
    return stack[-1] if stack else None


def futex_caller(stack: Sequence[Frame], is_mutex: bool = False) -> tuple[str, Frame | None]:
    """Return the kind of futex wait and its caller, preferring a Python function.

    ``is_mutex`` says that the arguments of futex(2) were those of a contended mutex.
    """
    user_frames = [frame for frame in stack if frame.kind is not FrameKind.KERNEL]
    if any(frame.symbol == "take_gil" for frame in user_frames):
        kind = "GIL (futex)"
    elif is_mutex:
        kind = USER_MUTEX
    elif any(_CONDITION_WAIT.match(frame.symbol) for frame in user_frames):
        kind = CONDITION
    else:
        kind = "futex"
    callers = [frame for frame in user_frames if not _is_part_of_lock(frame)]
    python = [frame for frame in callers if frame.kind is FrameKind.MANAGED]
    named = [frame for frame in callers if frame.kind is not FrameKind.UNKNOWN]
    candidates = python or named or user_frames or stack
    return kind, candidates[-1] if candidates else None


def _is_part_of_lock(frame: Frame) -> bool:
    return is_in_standard_library(frame) or _USER_LOCKS.match(frame.symbol) is not None
