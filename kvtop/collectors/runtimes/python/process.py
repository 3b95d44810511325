"""Samples the threads of one Python process."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

from kvtop.collectors.runtimes.python.code_objects import InconsistentReadError, Location
from kvtop.collectors.runtimes.python.interpreter import Interpreter
from kvtop.collectors.runtimes.python.protocol import WaitRow
from kvtop.collectors.runtimes.python.simple_queue import SIMPLE_QUEUE_GET, SimpleQueueCalls
from kvtop.collectors.runtimes.python.stack_reader import RawFrame, Stack, StackReader
from kvtop.collectors.runtimes.python.wait_reader import WaitRequest
from kvtop.linux.procfs import Memory
from kvtop.linux.thread_probe import SchedulerState, ThreadProbe, Wakeup

MAX_THREADS = 2000
MAX_SECONDS_PER_IDLE_SAMPLE = 0.5
"""A thread that stays blocked is not read again, and gets one sample for this much time."""
_MAX_ATTEMPTS = 3
_MAX_SECONDS_BETWEEN_SEARCHES = 1.0
_PAUSE_PER_SECOND_WITHOUT_FRAMES = 0.125
_MAX_REMEMBERED_STACKS = 1024
_RUNNING, _GIL = "running", "gil"  # values of KernelState
_MAY_BE_IN_QUEUE = None, "futex", "futex with timeout", "mutex"


class Sample(NamedTuple):
    """The stack of a thread at one moment. It is empty while the thread runs no Python code."""

    time: float
    """Seconds on CLOCK_MONOTONIC."""
    pid: int
    tid: int
    is_running: bool
    seconds: float
    """How much of the thread's time, up to ``time``, the sample stands for."""
    stack: Stack
    wait: WaitRow | None
    """None if the thread's system call could not be read."""


class Tick(NamedTuple):
    """One round of sampling."""

    time: float
    seconds: float
    """How much time its samples stand for, at most."""
    wakeup: Wakeup | None


class _Thread:
    """What is remembered of a thread from one sample to the next."""

    def __init__(self, pid: int, tid: int, now: float) -> None:
        self.tid = tid
        self.probe = ThreadProbe(pid, tid)
        self.counters_off_cpu = b""
        """The scheduler's counters when it was last read, if it was not on a CPU then."""
        self.states: list[int] = []
        """The addresses of its PyThreadState structs."""
        self.last_in_python_at = now
        self.search_due_at = now
        self.known_frames: dict[RawFrame, Location] = {}
        self.starts_in_function = False
        """Whether it was seen with a root frame that is no generator or coroutine."""
        self.blocked_in: Stack | None = None
        self.frames: list[RawFrame] = []
        self.wait: WaitRow | None = None
        """The wait that it is in, while it is blocked."""
        self.has_unread_wait = False
        self.unreported_seconds = 0.0
        self.last_blocked_at = now


class PythonProcess:
    """One process that runs CPython. Always `close` it."""

    def __init__(self, pid: int, memory: Memory, interpreter: Interpreter) -> None:
        """Take over ``memory``. Raises UnsupportedPythonError."""
        self.pid = pid
        self.reads = 0
        self.discarded = 0
        """How many of the ``reads`` of a stack gave no consistent result, even when repeated."""
        self._memory = memory
        self._interpreter = interpreter
        self._reader = StackReader(memory, interpreter)
        self._queue_calls = SimpleQueueCalls(memory, interpreter)
        self._threads: dict[int, _Thread] = {}
        self._searched_at = 0.0
        self._sampled_at = monotonic()
        self._has_readable_waits = False
        self._state_by_stack: dict[Stack, str] = {}
        """The kind of wait that was last seen in each stack."""

    @property
    def gil(self) -> range:
        """The addresses whose futexes belong to the GIL."""
        return self._interpreter.find_gil(self._memory)

    @property
    def is_gone(self) -> bool:
        """Whether the process has exited, or has replaced its program with execve(2)."""
        return not self._memory.at(self._interpreter.code_type, 1)

    def close(self) -> None:
        """Close the files of the process and its threads."""
        for thread in self._threads.values():
            thread.probe.close()
        self._threads.clear()
        self._memory.close()

    def add_threads(self, tids: Collection[int], now: float) -> None:
        """Sample these threads too. Threads that exit are removed by `sample`."""
        for tid in tids:
            if tid not in self._threads and len(self._threads) < MAX_THREADS:
                with suppress(OSError):
                    self._threads[tid] = _Thread(self.pid, tid, now)

    def sample(self, tick: Tick, samples: list[Sample]) -> None:
        """Append a sample of each thread that is running or blocked.

        That of a blocked thread is held back until it has run again, or for half a second.
        """
        tick = tick._replace(seconds=min(tick.seconds, tick.time - self._sampled_at))
        self._sampled_at = tick.time
        for thread in list(self._threads.values()):
            try:
                counters = thread.probe.counters()
                if counters != thread.counters_off_cpu:
                    self._report_blocked_time(thread, samples)
                    if (sample := self._sample_thread(thread, counters, tick)) is not None:
                        samples.append(sample)
                if thread.blocked_in:
                    thread.unreported_seconds += tick.seconds
                    thread.last_blocked_at = tick.time
                    if thread.unreported_seconds >= MAX_SECONDS_PER_IDLE_SAMPLE:
                        self._report_blocked_time(thread, samples)
                        if thread.wait is not None and not thread.wait.is_certain:
                            thread.has_unread_wait = True
            except OSError:
                self._report_blocked_time(thread, samples)
                self._threads.pop(thread.tid).probe.close()

    def wait_requests(self) -> list[WaitRequest]:
        """Return the threads that `sample` has found in a new wait."""
        return [
            WaitRequest(self.pid, thread.tid, thread.probe.is_interruptible, self._memory.fileno())
            for thread in self._threads.values()
            if thread.has_unread_wait
        ]

    def set_wait(self, tid: int, wait: WaitRow | None) -> None:
        """Take the answer to one of the `wait_requests`, unless the thread has moved on."""
        thread = self._threads[tid]
        thread.has_unread_wait = False
        if wait is None or not thread.blocked_in or not self._is_in_same_place(thread):
            return
        if wait.kind == "OnFutex" and wait.value in self.gil:
            wait = wait._replace(state=_GIL)
        last_state = self._state_by_stack.get(thread.blocked_in)
        if wait.state in _MAY_BE_IN_QUEUE and last_state not in _MAY_BE_IN_QUEUE:
            thread.blocked_in = self._with_queue_call(thread, thread.blocked_in)
        thread.wait, self._has_readable_waits = wait, True
        if wait.is_certain:
            if len(self._state_by_stack) >= _MAX_REMEMBERED_STACKS:
                self._state_by_stack.clear()
            self._state_by_stack[thread.blocked_in] = wait.state

    def _with_queue_call(self, thread: _Thread, stack: Stack) -> Stack:
        if stack[-1] != SIMPLE_QUEUE_GET and self._queue_calls.is_in_get(thread.frames[0]):
            return *stack, SIMPLE_QUEUE_GET
        return stack

    def _is_in_same_place(self, thread: _Thread) -> bool:
        try:
            has_run = thread.probe.counters() != thread.counters_off_cpu
            return not has_run or self._capture_known_states(thread) == thread.frames
        except (OSError, InconsistentReadError):
            return False

    def flush(self, samples: list[Sample]) -> None:
        """Append the samples that are being held back for idle threads."""
        for thread in self._threads.values():
            self._report_blocked_time(thread, samples)

    def _report_blocked_time(self, thread: _Thread, samples: list[Sample]) -> None:
        seconds, thread.unreported_seconds = thread.unreported_seconds, 0.0
        if seconds and thread.blocked_in:
            time, stack, wait = thread.last_blocked_at, thread.blocked_in, thread.wait
            if (wait is None or not wait.is_certain) and stack in self._state_by_stack:
                # It ended too soon to be read. To drop it would leave only the long waits.
                wait = WaitRow(self._state_by_stack[stack])
            samples.append(Sample(time, self.pid, thread.tid, False, seconds, stack, wait))

    def _sample_thread(self, thread: _Thread, counters: bytes, tick: Tick) -> Sample | None:
        thread.counters_off_cpu, thread.blocked_in = b"", None
        thread.wait, thread.has_unread_wait = None, False
        self.reads += 1
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                counters = thread.probe.counters()
            with suppress(InconsistentReadError):
                state, stack = self._read(thread, counters, tick)
                break
        else:
            self.discarded += 1
            return None
        if state is not SchedulerState.ON_CPU:
            thread.counters_off_cpu = counters
        if state is SchedulerState.QUEUED:
            return None
        if state is SchedulerState.BLOCKED:
            if stack and self._state_by_stack.get(stack) in _MAY_BE_IN_QUEUE:
                stack = self._with_queue_call(thread, stack)
            thread.blocked_in, thread.has_unread_wait = stack, bool(stack)
            return None
        # Unless its waits are reported too, the thread is left to the /proc poller.
        wait = WaitRow(_RUNNING) if stack and self._has_readable_waits else None
        return Sample(tick.time, self.pid, thread.tid, True, tick.seconds, stack, wait)

    def _read(self, thread: _Thread, counters: bytes, tick: Tick) -> tuple[SchedulerState, Stack]:
        frames = thread.frames = self._capture(thread, tick.time)
        state = thread.probe.state_since(counters, tick.wakeup)
        if state is None:
            raise InconsistentReadError
        if state is SchedulerState.QUEUED:
            return state, ()
        stack = self._reader.symbolize(frames, thread.known_frames)
        if stack and not stack[0].is_resumable:
            thread.starts_in_function = True
        elif stack and thread.starts_in_function and state is SchedulerState.ON_CPU:
            raise InconsistentReadError  # A generator yielded, which unlinks it from its caller.
        return state, stack

    def _capture(self, thread: _Thread, now: float) -> list[RawFrame]:
        try:
            frames = self._capture_known_states(thread)
        except InconsistentReadError:
            self._search_if_due(thread, now)  # Its state may have been freed.
            raise
        if not frames and self._search_if_due(thread, now):
            frames = self._capture_known_states(thread)
        if frames:
            thread.last_in_python_at = thread.search_due_at = now
        return frames

    def _capture_known_states(self, thread: _Thread) -> list[RawFrame]:
        for state in thread.states:
            # Each callback from C into Python gets a new state, so addresses are reused.
            if not self._reader.belongs_to(state, thread.probe.inner_tid):
                continue
            if frames := self._reader.capture(state):
                return frames
        return []

    def _search_if_due(self, thread: _Thread, now: float) -> bool:
        """Look for new thread states; the longer a thread has had no frames, the less often."""
        if now < thread.search_due_at or now == self._searched_at:
            return False
        self._searched_at = now
        pause = _PAUSE_PER_SECOND_WITHOUT_FRAMES * (now - thread.last_in_python_at)
        thread.search_due_at = now + min(pause, _MAX_SECONDS_BETWEEN_SEARCHES)
        threads = {thread.probe.inner_tid: thread for thread in self._threads.values()}
        for inner_tid, states in self._reader.thread_states(threads).items():
            threads[inner_tid].states = states
        return True
