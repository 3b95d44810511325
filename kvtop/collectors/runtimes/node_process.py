"""Samples the JavaScript stacks of one Node.js process, without ever stopping it.

The kernel copies the stacks of running threads (`StackSampler`), those of sleeping threads are
read from /proc, and `V8Memory` finds the JavaScript functions in them.
"""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

from kvtop.collectors.proc.thread_state import RUNNING, Wait, WaitClassifier
from kvtop.collectors.runtimes.pacing import MIN_INTERVAL_SECONDS, CpuBudget, interval_at
from kvtop.collectors.runtimes.v8 import Stack, V8Memory
from kvtop.events import ON_CPU, WALL_CLOCK
from kvtop.linux.blocked_call import read_blocked_call
from kvtop.linux.procfs import ThreadTimes, proc_link, read_stat, schedstat
from kvtop.linux.stack_sampler import MIN_BUFFER_BYTES, StackSampler
from kvtop.profile.frames import Frame, FrameKind

_STEADY_INTERVAL_SECONDS = 0.03
_CPU_SHARE = 0.04  # of one core, for each process
_BURST_CPU_SECONDS = 0.5
_MIN_POLL_INTERVAL_SECONDS = 0.015
"""A poll reads files of a dozen threads, and so costs several times as much as a CPU sample."""
_MAX_INTERVALS_PER_POLL = 2.0
"""If the sampler was held up for longer, the rest of that time has no sample."""
_MIN_PERIOD_CHANGE = 0.25
"""Each change restarts the kernel's timer, so small ones are not made."""
_MAX_SAMPLED_THREADS = 32
_MAIN_BUFFER_BYTES = 4 << 20
"""Holds the samples of the first quarter second, while the debugger metadata is being read."""
_MAX_CPU_SECONDS_PER_READ = 0.5
"""Forged objects can make one stack take minutes, and kvtop cannot exit during a read."""
_STARTUP_SECONDS = 1.0
"""A younger process may still be loading libnode, or setting up V8."""
_SECONDS_BETWEEN_ATTEMPTS = 0.02
_EVENT_LOOP = Frame("uv_run", "node", FrameKind.NATIVE)


class ThreadStack(NamedTuple):
    """A sample of one thread."""

    time: float
    tid: int
    event: str
    seconds: float
    """How much CPU time or wall time it stands for."""
    frames: Stack
    wait: Wait | None = None
    """What the thread was doing, for a wall-clock sample."""


def runs_node(pid: int) -> bool:
    """Return whether a process's executable is Node.js."""
    return proc_link(f"{pid}/exe").removesuffix(" (deleted)").endswith("/node")


class NodeProcess:
    """The stack samplers of one process's threads. Always `close` it."""

    def __init__(self, pid: int) -> None:
        """Start sampling. Raises OSError, or LookupError if there is no debugger metadata."""
        self.pid = pid
        self.has_ended = False
        """Whether the process has exited or called execve(2), and its last samples were read."""
        self._started_at = self._polled_at = self._paused_until = time.monotonic()
        self._budget = CpuBudget(_CPU_SHARE, _BURST_CPU_SECONDS, self._started_at)
        self._interval = MIN_INTERVAL_SECONDS
        self._epoll = select.epoll()
        self._samplers: dict[int, StackSampler] = {}
        self._last_running: dict[int, Stack] = {}
        self._last_polled: dict[int, tuple[ThreadTimes, Stack, Wait | None]] = {}
        """A thread that has not run since the last poll is still where it was."""
        self._classifier = WaitClassifier()
        self._busy_threads = 1
        self._has_run_javascript = False
        self._startup_ends_at = self._started_at + _STARTUP_SECONDS - _age_seconds(pid)
        try:
            self._start_sampler(pid)  # First, so that the kernel collects samples meanwhile.
            self._memory = self._open_memory()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop sampling."""
        for sampler in self._samplers.values():
            sampler.close()
        self._samplers.clear()
        self._epoll.close()

    def sample_for(self, seconds: float, must_stop: threading.Event) -> list[ThreadStack]:
        """Return the samples of the next ``seconds``, or fewer if the process ends."""
        stacks: list[ThreadStack] = []
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self.has_ended:
            # The kernel drops the samples that do not fit into its buffer during a pause.
            is_stopping = must_stop.wait(self._paused_until - time.monotonic())
            stacks += self._read_next()
            if is_stopping:
                break
        self._busy_threads = max(1, len({stack.tid for stack in stacks if stack.event == ON_CPU}))
        return stacks

    def _open_memory(self) -> V8Memory:
        while True:
            try:
                return V8Memory(self.pid)
            except LookupError:
                if time.monotonic() > self._startup_ends_at or not runs_node(self.pid):
                    raise
            time.sleep(_SECONDS_BETWEEN_ATTEMPTS)

    def _read_next(self) -> list[ThreadStack]:
        """Wait for a CPU sample or for the next poll, and return the new samples."""
        cpu_before = time.thread_time()
        poll_interval = max(self._interval, _MIN_POLL_INTERVAL_SECONDS)
        poll_due_at = self._polled_at + poll_interval
        timeout = min(max(0.0, poll_due_at - time.monotonic()), _STEADY_INTERVAL_SECONDS)
        ready = dict(self._epoll.poll(timeout))
        now = time.monotonic()
        self._memory.cpu_deadline = cpu_before + _MAX_CPU_SECONDS_PER_READ
        self.has_ended = self._memory.is_gone
        stacks = list(self._cpu_samples(ready))
        sample_count = max(1, len(stacks))
        if now >= poll_due_at and not self.has_ended:
            seconds = min(now - self._polled_at, _MAX_INTERVALS_PER_POLL * poll_interval)
            stacks += self._wall_clock_samples(now, seconds)
            self._polled_at = now
        self._pace(now, time.thread_time() - cpu_before, sample_count)
        return stacks

    def _pace(self, now: float, cpu_seconds: float, sample_count: int) -> None:
        """Slow down as the process gets older, and as far as the CPU budget requires."""
        for _ in range(sample_count):
            self._budget.charge(cpu_seconds / sample_count, now)
        affordable = self._budget.min_interval * self._busy_threads
        wanted = interval_at(now - self._started_at, _STEADY_INTERVAL_SECONDS)
        self._interval = max(wanted, affordable)
        if cpu_seconds >= _MAX_CPU_SECONDS_PER_READ:
            self._paused_until = now + cpu_seconds / _CPU_SHARE

    def _cpu_samples(self, ready: dict[int, int]) -> Iterator[ThreadStack]:
        """Read the samplers that are ``ready``, which has epoll's events by descriptor."""
        for tid, sampler in list(self._samplers.items()):
            if sampler.fileno() not in ready:
                continue
            for copy in sampler.read():
                frames = self._or_event_loop(tid, self._memory.running_stack(copy), copy.time)
                self._last_running[tid] = frames
                if frames:
                    yield ThreadStack(copy.time, tid, ON_CPU, sampler.period_seconds, frames)
            if ready[sampler.fileno()] & select.EPOLLHUP:
                self._epoll.unregister(sampler)
                self._samplers.pop(tid).close()
                self._last_running.pop(tid, None)
            elif abs(self._interval / sampler.period_seconds - 1) > _MIN_PERIOD_CHANGE:
                sampler.set_period(self._interval)

    def _wall_clock_samples(self, now: float, seconds: float) -> Iterator[ThreadStack]:
        before, self._last_polled = self._last_polled, {}
        for tid, times in sorted(schedstat(self.pid).items())[:_MAX_SAMPLED_THREADS]:
            self._start_sampler(tid)
            times_before, frames, wait = before.get(tid, (None, (), None))
            if times != times_before:
                frames, wait = self._poll_thread(tid)
            self._last_polled[tid] = times, frames, wait
            if frames := self._or_event_loop(tid, frames, now):
                yield ThreadStack(now, tid, WALL_CLOCK, seconds, frames, wait)

    def _poll_thread(self, tid: int) -> tuple[Stack, Wait | None]:
        try:
            call = read_blocked_call(self.pid, tid)
        except OSError:
            return (), None
        if call is None:
            return self._last_running.get(tid, ()), RUNNING
        return self._memory.sleeping_stack(call), self._classifier.classify(self.pid, tid, call)

    def _start_sampler(self, tid: int) -> None:
        if tid in self._samplers:
            return
        is_main = tid == self.pid
        buffer_bytes = _MAIN_BUFFER_BYTES if is_main and self._is_starting() else MIN_BUFFER_BYTES
        try:
            self._samplers[tid] = StackSampler(tid, self._interval, buffer_bytes)
        except OSError:
            # Another thread may just have exited, or may exceed this user's locked memory.
            if is_main:
                raise
            return
        self._epoll.register(self._samplers[tid], select.EPOLLIN)

    def _is_starting(self) -> bool:
        return time.monotonic() < self._startup_ends_at

    def _or_event_loop(self, tid: int, frames: Stack, sampled_at: float) -> Stack:
        """Return the event loop for a main thread that is outside of JavaScript.

        It does not run yet while Node.js starts, and no longer when Node.js exits.
        """
        if frames:
            self._has_run_javascript = True
            return frames
        if tid != self.pid or self.has_ended:
            return ()
        has_started = self._has_run_javascript or sampled_at > self._startup_ends_at
        return (_EVENT_LOOP,) if has_started else ()


def _age_seconds(pid: int) -> float:
    stat = read_stat(pid)
    return 0.0 if stat is None else time.clock_gettime(time.CLOCK_BOOTTIME) - stat.started
