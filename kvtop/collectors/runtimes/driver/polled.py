"""Samples a process whose interpreter keeps its own list of frames (`FrameListReader`)."""

from __future__ import annotations

from collections.abc import Set
from contextlib import suppress
from math import inf
from time import monotonic

from kvtop.collectors.runtimes.driver.helper_client import MAX_THREADS_PER_REQUEST
from kvtop.collectors.runtimes.driver.process import (
    MAX_SECONDS_PER_IDLE_SAMPLE,
    RUNNING,
    Round,
    SampledProcess,
    SampledThread,
    Tools,
)
from kvtop.collectors.runtimes.driver.protocol import WaitRow
from kvtop.collectors.runtimes.interface import (
    BuiltinWaits,
    Forkable,
    FrameListReader,
    InconsistentReadError,
    KernelReadable,
    LockOwners,
    RawFrames,
    Runtime,
    Stack,
)
from kvtop.linux.procfs import Memory
from kvtop.linux.thread_probe import SchedulerState

_MAX_ATTEMPTS = 3
_MAX_REMEMBERED_STACKS = 1024
_MAX_INTERPRETER_LOCKS = 64
_GIL = "gil"  # a value of KernelState
_MAY_BE_IN_BUILTIN = None, "futex", "futex with timeout", "mutex"


class _Thread(SampledThread):
    frames: RawFrames = ()
    has_unread_wait = False


class PolledProcess(SampledProcess[_Thread]):
    """Reads the frames of each thread that has run, in every round."""

    _has_polled_cpu_samples = True

    def __init__(
        self, pid: int, runtime: Runtime, memory: Memory, tools: Tools, reader: FrameListReader
    ) -> None:
        super().__init__(pid, runtime, memory, tools)
        self.reader = reader
        self.forkable = reader if isinstance(reader, Forkable) else None
        self.kernel_layout = reader.kernel_layout() if isinstance(reader, KernelReadable) else None
        self._builtin_waits = reader if isinstance(reader, BuiltinWaits) else None
        self._lock_owners = reader if isinstance(reader, LockOwners) else None
        self._has_readable_waits = False
        self._state_by_stack: dict[Stack, str] = {}
        """The kind of wait that was last seen in each stack."""

    def ask_helper(self) -> None:
        """Find out what the newly blocked threads wait for."""
        threads = [thread for thread in self._threads.values() if thread.has_unread_wait]
        for start in range(0, len(threads), MAX_THREADS_PER_REQUEST):
            batch = threads[start : start + MAX_THREADS_PER_REQUEST]
            asked = [(thread.tid, thread.probe.is_interruptible) for thread in batch]
            waits = self._tools.helper.waits(self.pid, self.memory, asked)
            for thread, wait in zip(batch, waits, strict=False):
                thread.has_unread_wait = False
                if wait is not None:
                    with suppress(OSError, InconsistentReadError):
                        self._set_wait(thread, wait)

    def sample_out_of_turn(self, tids: Set[int]) -> None:
        """Sample some threads between two rounds, if the last one is long ago."""
        now, threads = monotonic(), [self._threads[tid] for tid in tids & self._threads.keys()]
        if not threads or now - self.sampled_at < MAX_SECONDS_PER_IDLE_SAMPLE:
            return
        # So short a sample is held back until the helper has named its wait.
        self._sample_threads(threads, Round(now, MAX_SECONDS_PER_IDLE_SAMPLE / 2, None, False), inf)
        self.ask_helper()
        for thread in threads:
            self._report_blocked_time(thread)
            thread.sampled_out_of_turn_at = now

    def _new_thread(self, tid: int) -> _Thread:
        return _Thread(self.pid, tid)

    def _reconsider_wait(self, thread: _Thread) -> None:
        if thread.wait is not None and not thread.wait.is_certain:
            thread.has_unread_wait = True

    def _set_wait(self, thread: _Thread, wait: WaitRow) -> None:
        """Take the helper's answer, unless the thread has moved on."""
        if not thread.blocked_in or not self._is_in_same_place(thread):
            return
        if wait.kind == "OnFutex" and self._call(self.reader.is_interpreter_lock, int(wait.value)):
            has_room = len(self.interpreter_locks) < _MAX_INTERPRETER_LOCKS
            if has_room and not self.runtime.shares_lock_futex:
                self.interpreter_locks.add(int(wait.value))
            wait = wait._replace(state=_GIL)
        last_state = self._state_by_stack.get(thread.blocked_in)
        if wait.state in _MAY_BE_IN_BUILTIN and last_state not in _MAY_BE_IN_BUILTIN:
            thread.blocked_in = self._with_builtin(thread, thread.blocked_in)
        thread.wait, self._has_readable_waits = wait, True
        if wait.is_certain:
            if len(self._state_by_stack) >= _MAX_REMEMBERED_STACKS:
                self._state_by_stack.clear()
            self._state_by_stack[thread.blocked_in] = wait.state

    def _with_builtin(self, thread: _Thread, stack: Stack) -> Stack:
        if self._builtin_waits is None:
            return stack
        builtin = self._call(self._builtin_waits.builtin_in_futex, thread.frames)
        return stack if builtin is None or builtin == stack[-1] else (*stack, builtin)

    def _is_in_same_place(self, thread: _Thread) -> bool:
        if thread.probe.counters() == thread.counters_off_cpu:
            return True
        return self._call(self.reader.capture, thread.probe.inner_tid) == thread.frames

    def _wait_of(self, thread: _Thread) -> WaitRow | None:
        wait, stack = thread.wait, thread.blocked_in
        if (wait is None or not wait.is_certain) and stack and stack in self._state_by_stack:
            # It ended too soon to be read. To drop it would leave only the long waits.
            return WaitRow(self._state_by_stack[stack])
        return wait

    def _look_at(self, thread: _Thread, counters: bytes, this_round: Round) -> None:
        thread.has_unread_wait = False
        self.reads += 1
        for attempt in range(_MAX_ATTEMPTS):
            if attempt:
                counters = thread.probe.counters()
            with suppress(InconsistentReadError):
                state, stack = self._read(thread, counters, this_round)
                break
        else:
            self.discarded += 1
            return
        if state is not SchedulerState.ON_CPU:
            thread.counters_off_cpu = counters
        if state is SchedulerState.BLOCKED:
            thread.blocked_in, thread.has_unread_wait = stack or None, bool(stack)
        elif state is not SchedulerState.QUEUED:
            # Unless its waits are reported too, the thread is left to the /proc poller.
            wait = RUNNING if stack and self._has_readable_waits else None
            self._add_sample(
                this_round.time, thread, this_round.seconds, stack, wait, is_on_cpu=True
            )

    def _read(
        self, thread: _Thread, counters: bytes, this_round: Round
    ) -> tuple[SchedulerState, Stack]:
        thread.read_at = monotonic()
        tid = thread.probe.inner_tid
        has_frames = thread.tid == self.pid or not self.runtime.is_single_threaded
        thread.frames = self._call(self.reader.capture, tid) if has_frames else ()
        state = thread.probe.state_since(counters, this_round.wakeup)
        if state is None:
            raise InconsistentReadError
        if state is SchedulerState.QUEUED:
            return state, ()
        stack = self._call(self.reader.symbolize, tid, thread.frames)
        is_blocked = state is SchedulerState.BLOCKED
        if is_blocked and stack and self._state_by_stack.get(stack) in _MAY_BE_IN_BUILTIN:
            stack = self._with_builtin(thread, stack)
        return state, stack
