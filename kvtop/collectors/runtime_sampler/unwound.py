"""Samples a process whose frames are on the native stack (`Unwinder`), without ever stopping it.

On-CPU samples are the kernel's copies of running threads' stacks (`stack_copies`). Wall-clock
samples are polled: a blocked thread is unwound from its memory, and a running one is taken to be
where its last copy showed it.
"""

from __future__ import annotations

import errno
import os
import time
from contextlib import suppress
from functools import partial

from kvtop.collectors.runtime_sampler.helper_client import MAX_THREADS_PER_REQUEST
from kvtop.collectors.runtime_sampler.pacing import STEADY_INTERVAL_SECONDS, interval_at
from kvtop.collectors.runtime_sampler.process import (
    RUNNING,
    Round,
    SampledProcess,
    SampledThread,
    Tools,
)
from kvtop.collectors.runtime_sampler.protocol import WaitRow
from kvtop.collectors.runtime_sampler.stack_copies import ThreadEvent, first_period
from kvtop.collectors.runtime_sampler.watchdog import ReaderError
from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.procfs import Memory, read_stat
from kvtop.linux.stack_sampler import StackCopy
from kvtop.model.runtimes import Runtime
from kvtop.runtimes.interface import Caveats, InconsistentReadError, LockOwners, Stack, Unwinder
from kvtop.util.detuning import detuned

_STEADY_PERIOD_SECONDS = 1 / detuned(round(1 / STEADY_INTERVAL_SECONDS))
"""The CPU time between two copies of a thread's stack. Unlike a poll, it can have no jitter."""
_MAX_SECONDS_PER_POLL = 2.0
"""The most seconds of a thread's time that one polled sample can represent. Any time beyond this
goes unsampled.
"""
_STARTUP_SECONDS = 1.0
"""Seconds after a process starts during which its empty stacks are dropped, because it may not have
reached its event loop yet.
"""
_MAX_REMEMBERED_WAITS = 16  # for each thread
_SECONDS_BETWEEN_ATTEMPTS_TO_OPEN = 5.0


class _Thread(SampledThread):
    def __init__(self, pid: int, tid: int) -> None:
        super().__init__(pid, tid)
        self.event: ThreadEvent | None = None
        self.is_new = True
        self.has_run = tid == pid
        """Whether the thread has been seen to run. Always True for the main thread."""
        self.unsampled_seconds = 0.0
        """The seconds of the thread's time that its next polled sample will represent."""
        self.last_running: Stack | None = None
        self.stack_by_stack_pointer: dict[int, Stack] = {}
        """The stacks of earlier waits, by stack pointer. They are reused when a thread wakes up
        before its stack has been unwound.
        """


class UnwoundProcess(SampledProcess[_Thread]):
    """Samples a process by unwinding its native stacks, polling a few threads per round."""

    def __init__(
        self, pid: int, runtime: Runtime, memory: Memory, tools: Tools, unwinder: Unwinder
    ) -> None:
        super().__init__(pid, runtime, memory, tools)
        self._unwinder = unwinder
        self._lock_owners = unwinder if isinstance(unwinder, LockOwners) else None
        self._attached_at = time.monotonic()
        self._startup_ends_at = self._attached_at + _STARTUP_SECONDS - _age_seconds(pid)
        self._due: list[_Thread] = []
        self._open_due_at = 0.0
        self._failure: ReaderError | None = None

    @property
    def caveat(self) -> str:
        """The unwinder's warning about imprecise stacks, if any."""
        return self._unwinder.caveat if isinstance(self._unwinder, Caveats) else ""

    def ask_helper(self) -> None:
        """Set up perf sampling for threads that have run, and poll the most overdue threads."""
        if self._failure is not None:
            raise self._failure
        due, self._due = self._due, []
        due.sort(key=lambda thread: -thread.unsampled_seconds)
        self._sample_when_running([thread for thread in due if thread.has_run])
        counters = {}
        for thread in due[:MAX_THREADS_PER_REQUEST]:
            with suppress(OSError):
                counters[thread.tid] = thread.probe.counters()
        answers = self._tools.helper.calls(self.pid, self.memory, list(counters))
        for tid, answer in zip(counters, answers, strict=False):
            with suppress(OSError):
                self._poll(self._threads[tid], counters[tid], answer)

    def _new_thread(self, tid: int) -> _Thread:
        return _Thread(self.pid, tid)

    def _remove(self, thread: _Thread) -> None:
        if thread.event is not None:
            self._tools.copies.close(thread.event)
        super()._remove(thread)

    def _reconsider_wait(self, thread: _Thread) -> None:
        if thread.wait is not None and not thread.wait.is_certain:
            thread.counters_off_cpu = b""

    def _look_at(self, thread: _Thread, counters: bytes, this_round: Round) -> None:
        limit = max(_MAX_SECONDS_PER_POLL, this_round.seconds)
        thread.unsampled_seconds = min(thread.unsampled_seconds + this_round.seconds, limit)
        thread.has_run |= not thread.is_new
        self._due.append(thread)

    def _sample_when_running(self, threads: list[_Thread]) -> None:
        now, copies = time.monotonic(), self._tools.copies
        wanted = interval_at(now - self._attached_at, _STEADY_PERIOD_SECONDS)
        if now >= self._open_due_at:
            lacking = [thread for thread in threads if thread.event is None]
            self._open_events(lacking[:MAX_THREADS_PER_REQUEST], copies.affordable_period(wanted))
        for thread in threads:
            if thread.event is not None:
                thread.event.wanted_period = wanted
                if copies.provide_buffer(thread.event, now):
                    self.problem = ""
                elif copies.is_empty:
                    self.problem = "kvtop may not lock enough memory; raise ulimit -l"

    def _open_events(self, threads: list[_Thread], period: float) -> None:
        asked = [(thread.tid, first_period(period)) for thread in threads]
        events = self._tools.helper.events(self.pid, self.memory, asked)
        for thread, event in zip(threads, events, strict=False):
            if event >= 0:
                thread.event = ThreadEvent(event, period, partial(self._on_copy, thread))
            elif -event != errno.ESRCH:
                self.problem = f"the process cannot be inspected ({os.strerror(-event)})"
                self._open_due_at = time.monotonic() + _SECONDS_BETWEEN_ATTEMPTS_TO_OPEN

    def _on_copy(self, thread: _Thread, copy: StackCopy, seconds: float) -> None:
        if self._failure is not None:
            return
        self.reads += 1
        try:
            stack = self._call(self._unwinder.running_stack, thread.probe.inner_tid, copy)
        except InconsistentReadError:
            self.discarded += 1
        except ReaderError as error:
            self._failure = error
        else:
            thread.last_running = self._to_report(thread, stack, copy.time)
            if thread.last_running is not None:
                self._add_sample(
                    copy.time, thread, seconds, stack, None, is_wall_clock=False, is_on_cpu=True
                )

    def _poll(
        self, thread: _Thread, counters: bytes, answer: tuple[WaitRow, BlockedCall | None] | None
    ) -> None:
        seconds, thread.unsampled_seconds, thread.is_new = thread.unsampled_seconds, 0.0, False
        if answer is None:
            thread.counters_off_cpu = counters
            return
        wait, call = answer
        if call is None:
            if thread.last_running is not None:
                self._add_sample(self.sampled_at, thread, seconds, thread.last_running, RUNNING)
            return
        if (stack := self._blocked_stack(thread, counters, call)) is None:
            return
        thread.blocked_in, thread.wait = self._to_report(thread, stack, self.sampled_at), wait
        if thread.blocked_in is not None:
            thread.unreported_seconds, thread.last_blocked_at = seconds, self.sampled_at
        is_too_early = thread.blocked_in is None and self._has_event_loop(thread)
        thread.counters_off_cpu = b"" if is_too_early else counters

    def _blocked_stack(self, thread: _Thread, counters: bytes, call: BlockedCall) -> Stack | None:
        self.reads += 1
        stack, known = None, thread.stack_by_stack_pointer
        with suppress(InconsistentReadError):
            stack = self._call(self._unwinder.blocked_stack, thread.probe.inner_tid, call)
        if thread.probe.counters() != counters:
            # The wait ended too soon. Dropping it would bias the profile toward long waits.
            stack = known.get(call.stack_pointer, stack)
        elif stack is not None:
            if len(known) >= _MAX_REMEMBERED_WAITS:
                known.clear()
            known[call.stack_pointer] = stack
        self.discarded += stack is None
        return stack

    def _has_event_loop(self, thread: _Thread) -> bool:
        return thread.tid == self.pid and bool(self.runtime.event_loop)

    def _to_report(self, thread: _Thread, stack: Stack, sampled_at: float) -> Stack | None:
        if stack:
            self._startup_ends_at = 0.0
            return stack
        has_started = sampled_at > self._startup_ends_at
        return stack if self._has_event_loop(thread) and has_started and not self.is_gone else None


def _age_seconds(pid: int) -> float:
    stat = read_stat(pid)
    return 0.0 if stat is None else time.clock_gettime(time.CLOCK_BOOTTIME) - stat.started
