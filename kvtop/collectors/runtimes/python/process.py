"""Samples the threads of one Python process."""

from __future__ import annotations

import random
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from kvtop.collectors.runtimes.python.blocking_sites import BlockingSites
from kvtop.collectors.runtimes.python.code_objects import InconsistentReadError, Location
from kvtop.collectors.runtimes.python.interpreter import Interpreter
from kvtop.collectors.runtimes.python.stack_reader import RawFrame, Stack, StackReader
from kvtop.linux.procfs import Memory
from kvtop.linux.thread_probe import RunState, ThreadProbe, cpu_ns

MAX_THREADS = 2000
MAX_SECONDS_PER_IDLE_SAMPLE = 0.5
"""A thread that stays blocked is not read again, and gets one sample for this much time."""
_MAX_ATTEMPTS = 3
_MAX_CPU_NS_TO_ENTER_A_WAIT = 200_000
"""A thread that uses less CPU time than this before it blocks was only on its way into the wait."""
_MAX_SECONDS_BETWEEN_SEARCHES = 1.0
_PAUSE_PER_SECOND_WITHOUT_FRAMES = 0.125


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
        self.unreported_seconds = 0.0
        self.last_blocked_at = now
        self.unconfirmed: tuple[Sample, int] | None = None
        """A sample that may show the thread entering a wait, and its CPU nanoseconds by then."""


class PythonProcess:
    """One process that runs CPython. Always `close` it."""

    def __init__(self, pid: int, memory: Memory, interpreter: Interpreter) -> None:
        """Raises UnsupportedPythonError."""
        self.pid = pid
        self.reads = 0
        self.discarded = 0
        """How many of the ``reads`` of a stack gave no consistent result, even when repeated."""
        self._memory = memory
        self._interpreter = interpreter
        self._reader = StackReader(memory, interpreter)
        self._threads: dict[int, _Thread] = {}
        self._blocking_sites = BlockingSites()
        self._searched_at = 0.0

    @property
    def is_gone(self) -> bool:
        """Whether the process has exited, or has replaced its program with execve(2)."""
        return not self._memory.at(self._interpreter.code_type, 1)

    def close(self) -> None:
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

    def sample(self, now: float, seconds: float, samples: list[Sample]) -> None:
        """Append samples that stand for the last ``seconds`` of each thread."""
        for thread in list(self._threads.values()):
            try:
                counters = thread.probe.counters()
                if counters != thread.counters_off_cpu:
                    self._report_blocked_time(thread, samples)
                    self._sample_thread(thread, counters, now, seconds, samples)
                elif thread.blocked_in is not None:
                    thread.unreported_seconds += seconds
                    thread.last_blocked_at = now
                    if thread.unreported_seconds >= MAX_SECONDS_PER_IDLE_SAMPLE:
                        self._report_blocked_time(thread, samples)
            except OSError:
                self._report_blocked_time(thread, samples)
                self._threads.pop(thread.tid).probe.close()

    def flush(self, samples: list[Sample]) -> None:
        """Append the samples that are being held back for idle threads."""
        for thread in self._threads.values():
            self._report_blocked_time(thread, samples)

    def _report_blocked_time(self, thread: _Thread, samples: list[Sample]) -> None:
        seconds, thread.unreported_seconds = thread.unreported_seconds, 0.0
        if seconds and thread.blocked_in:
            time = thread.last_blocked_at
            samples.append(Sample(time, self.pid, thread.tid, False, seconds, thread.blocked_in))

    def _sample_thread(
        self, thread: _Thread, counters: bytes, now: float, seconds: float, samples: list[Sample]
    ) -> None:
        thread.counters_off_cpu, thread.blocked_in = b"", None
        self.reads += 1
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                counters = thread.probe.counters()
            with suppress(InconsistentReadError):
                state, stack = self._read(thread, counters, now)
                break
        else:
            self.discarded += 1
            return
        if state is not RunState.ON_CPU:
            thread.counters_off_cpu = counters
        self._confirm_previous_sample(thread, stack, cpu_ns(counters), samples)
        sample = Sample(now, self.pid, thread.tid, state is not RunState.BLOCKED, seconds, stack)
        if state is RunState.BLOCKED:
            self._blocking_sites.add_blocked(stack)
            thread.blocked_in = stack
            if stack:
                samples.append(sample)
        elif state is RunState.WOKEN:
            self._blocking_sites.add_woken(stack)
        elif state is RunState.ON_CPU:
            self._blocking_sites.add_computing(stack)
            samples.append(sample)
        elif not self._may_be_in_a_wait(thread, stack):
            samples.append(sample)
        elif state is RunState.PREEMPTED:
            thread.unconfirmed = sample, cpu_ns(counters)
        elif random.random() < self._blocking_sites.probability_of_computing(stack):
            samples.append(sample)

    def _may_be_in_a_wait(self, thread: _Thread, stack: Stack) -> bool:
        # A thread releases the GIL before it blocks, and cannot take it again before it runs.
        return stack in self._blocking_sites and not any(map(self._reader.holds_gil, thread.states))

    def _confirm_previous_sample(
        self, thread: _Thread, stack: Stack, cpu_ns_now: int, samples: list[Sample]
    ) -> None:
        """Append a held-back sample, unless the thread has since done nothing but enter a wait.

        Releasing the GIL wakes another thread, which often preempts this one at once. Without this
        check, a busy machine would charge CPU time to calls such as ``sleep``.
        """
        if thread.unconfirmed is None:
            return
        (sample, cpu_ns_before), thread.unconfirmed = thread.unconfirmed, None
        has_moved = stack[-1:] != sample.stack[-1:]
        if has_moved or cpu_ns_now - cpu_ns_before > _MAX_CPU_NS_TO_ENTER_A_WAIT:
            self._blocking_sites.add_computing(sample.stack)
            samples.append(sample)

    def _read(self, thread: _Thread, counters: bytes, now: float) -> tuple[RunState, Stack]:
        frames = self._capture(thread, now)
        state = thread.probe.state_since(counters)
        if state is None:
            raise InconsistentReadError
        stack = self._reader.symbolize(frames, thread.known_frames)
        if stack and not stack[0].is_resumable:
            thread.starts_in_function = True
        elif stack and thread.starts_in_function and state is RunState.ON_CPU:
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
