"""Samples the JavaScript stacks of a running Node.js process, without ever stopping it.

perf cannot name the code that V8 compiles, unless Node.js was started with ``--perf-basic-prof``.
Here the kernel copies the stacks of running threads (`StackSampler`), those of sleeping threads
are read from /proc, and `V8Memory` finds the JavaScript functions in them.
"""

from __future__ import annotations

import asyncio
import select
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from kvtop.collectors.runtimes.base import RuntimeStacks
from kvtop.collectors.runtimes.v8 import Stack, V8Memory
from kvtop.events import ON_CPU, WALL_CLOCK, Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.linux.procfs import ThreadTimes, process_exists, schedstat
from kvtop.linux.stack_sampler import StackSampler
from kvtop.linux.subprocesses import wait_readable
from kvtop.profile.frames import Frame, FrameKind
from kvtop.symbols.perf_map import has_perf_map
from kvtop.symbols.runtimes import RUNTIMES

_INTERVAL_SECONDS = 0.03
_MAX_CPU_SHARE = 0.04  # of one core, for each process
_MAX_SAMPLED_THREADS = 32
_MAX_CPU_SECONDS_PER_READ = 0.5
"""Forged objects can make one stack take minutes, and kvtop cannot exit during a read."""
_EVENT_LOOP = Frame("uv_run", "node", FrameKind.NATIVE)


class NodeStacks(RuntimeStacks):
    """Samples Node.js processes that do not write a perf map."""

    name = "node"
    RUNTIME = RUNTIMES["node"]

    async def _follow(self, pid: int, emit: Emit) -> None:
        if await asyncio.to_thread(has_perf_map, pid):
            return
        try:
            memory = await asyncio.to_thread(V8Memory, pid)
            with closing(_ThreadSamplers(pid, memory)) as threads:
                await self._sample_until_exit(pid, threads, emit)
        except OSError as error:
            reason = f"the process cannot be inspected ({error.strerror})"
        except LookupError:
            reason = "this build of Node.js has no debugger metadata"
        else:
            return
        if process_exists(pid):
            self._report(emit, Health.UNAVAILABLE, f"JavaScript names are missing: {reason}.")

    async def _sample_until_exit(self, pid: int, threads: _ThreadSamplers, emit: Emit) -> None:
        polled_at, interval = time.monotonic(), _INTERVAL_SECONDS
        while process_exists(pid):
            await wait_readable(threads.fileno(), max(0.0, polled_at + interval - time.monotonic()))
            now = time.monotonic()
            is_poll_due = now >= polled_at + interval
            stacks, cpu_seconds = await asyncio.to_thread(
                threads.read, now if is_poll_due else None
            )
            samples = []
            for sampled_at, tid, event, frames in stacks:
                seconds = now - polled_at if event == WALL_CLOCK else _INTERVAL_SECONDS
                weight, stack = round(1e9 * seconds), self._stack_id(frames)
                samples.append(StackSample(sampled_at, pid, tid, "node", event, weight, stack))
            if samples:
                emit(RuntimeSampleBatch(tuple(samples)))
            if is_poll_due:
                polled_at, interval = now, max(_INTERVAL_SECONDS, cpu_seconds / _MAX_CPU_SHARE)
            if cpu_seconds > _INTERVAL_SECONDS:
                # The kernel drops the samples that arrive meanwhile.
                await asyncio.sleep(cpu_seconds / _MAX_CPU_SHARE)


class _ThreadStack(NamedTuple):
    time: float
    tid: int
    event: str
    frames: Stack


class _ThreadSamplers:
    """The stack samplers of one process. The descriptor is readable when one has a sample."""

    def __init__(self, pid: int, memory: V8Memory) -> None:
        self._pid = pid
        self._memory = memory
        self._epoll = select.epoll()
        self._samplers: dict[int, StackSampler] = {}
        self._lock = threading.Lock()
        self._last_running: dict[int, Stack] = {}
        self._last_polled: dict[int, tuple[ThreadTimes, Stack]] = {}
        """A thread that has not run since the last poll is still where it was."""

    def fileno(self) -> int:
        return self._epoll.fileno()

    def close(self) -> None:
        with self._lock:
            for sampler in self._samplers.values():
                sampler.close()
            self._samplers.clear()
            self._epoll.close()

    def read(self, poll_time: float | None) -> tuple[list[_ThreadStack], float]:
        """Return the new CPU samples, and the CPU seconds that reading them took.

        With ``poll_time``, every thread also gets a wall-clock sample of that time.
        """
        cpu_before = time.thread_time()
        with self._lock:
            if self._epoll.closed:
                return [], 0.0
            self._memory.cpu_deadline = cpu_before + _MAX_CPU_SECONDS_PER_READ
            stacks = list(self._cpu_samples())
            if poll_time is not None:
                stacks += self._wall_clock_samples(poll_time)
        return stacks, time.thread_time() - cpu_before

    def _cpu_samples(self) -> Iterator[_ThreadStack]:
        hung_up = {fd for fd, events in self._epoll.poll(0) if events & select.EPOLLHUP}
        for tid, sampler in list(self._samplers.items()):
            for copy in sampler.read():
                frames = self._or_event_loop(tid, self._memory.running_stack(copy))
                self._last_running[tid] = frames
                if frames:
                    yield _ThreadStack(copy.time, tid, ON_CPU, frames)
            if sampler.fileno() in hung_up:
                self._epoll.unregister(sampler)
                self._samplers.pop(tid).close()
                self._last_running.pop(tid, None)

    def _wall_clock_samples(self, now: float) -> Iterator[_ThreadStack]:
        before, self._last_polled = self._last_polled, {}
        for tid, times in sorted(schedstat(self._pid).items())[:_MAX_SAMPLED_THREADS]:
            self._start_sampler(tid)
            times_before, frames = before.get(tid, (None, ()))
            if times != times_before:
                sleeping = self._memory.sleeping_stack(tid)
                frames = self._last_running.get(tid, ()) if sleeping is None else sleeping
            self._last_polled[tid] = times, frames
            if frames := self._or_event_loop(tid, frames):
                yield _ThreadStack(now, tid, WALL_CLOCK, frames)

    def _start_sampler(self, tid: int) -> None:
        if tid in self._samplers:
            return
        try:
            self._samplers[tid] = StackSampler(tid, _INTERVAL_SECONDS)
        except OSError:
            # Another thread may just have exited, or may exceed this user's locked memory.
            if tid == self._pid:
                raise
            return
        self._epoll.register(self._samplers[tid], select.EPOLLIN)

    def _or_event_loop(self, tid: int, frames: Stack) -> Stack:
        """Return the event loop for a main thread that is outside of JavaScript."""
        return (_EVENT_LOOP,) if tid == self._pid and not frames else frames
