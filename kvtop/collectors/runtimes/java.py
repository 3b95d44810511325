"""Samples the stacks of a JVM through thread dumps, such as jstack prints.

perf cannot name the code that the JVM compiles, nor unwind it without -XX:+PreserveFramePointer.
A thread in a dump looks like this. It counts as running if ``cpu`` has grown since the last dump:

    "main" #1 prio=5 cpu=1413.84ms elapsed=7.20s tid=0x07 nid=0x5b2d runnable  [0x0]
       java.lang.Thread.State: RUNNABLE
            at java.util.ArrayList.add(java.base@21/ArrayList.java:454)
            at Letters.statement(Letters.java:32)
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from statistics import median_low
from typing import NamedTuple

from kvtop.collectors.runtimes.base import RuntimeStacks, samples_of_thread
from kvtop.collectors.runtimes.hotspot import GarbageCollectionWatch, SafepointClock
from kvtop.collectors.runtimes.jvm_attach import (
    AttachRefusedError,
    open_attach_socket,
    request_thread_dump,
)
from kvtop.collectors.thread_names import safe_name
from kvtop.events import Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.linux.procfs import process_exists, read_stat, tids_by_namespace_tid
from kvtop.profile.frames import Frame, managed_frame
from kvtop.profile.stacks import StackTable
from kvtop.symbols.runtimes import RUNTIMES

MAX_PAUSE_SHARE = 0.01
"""A thread dump stops all of the JVM's threads. They never lose more of their time than this."""
_MAX_CPU_SHARE = 0.04  # of one core, for parsing
_MIN_INTERVAL_SECONDS = 0.05
_SECONDS_UNTIL_RECHECK = 2.0
_CHECKS_WHILE_STARTING = 5
_SECONDS_UNTIL_REATTACH = 60.0
_MAX_THREADS = 2000
_MAX_DEPTH = 1024  # the JVM's own default, MaxJavaStackTraceDepth
_MAX_LINE_LENGTH = 1000
_MAX_NAME_LENGTH = 40
_CPU_TIME = re.compile(r"\bcpu=(\d{1,15}\.\d{1,9})ms ")
_NATIVE_ID = re.compile(r"\bnid=(0x[0-9a-f]{1,6}|[1-9]\d{0,6}) ")
_CALL = re.compile(r"\tat ([^(]+)\((?:([^/()]+)/)?([^:()]+)(?::(\d{1,9}))?\)$")
_BLOCKED = "Thread.State: BLOCKED"
_MONITOR_WAIT = "synchronized"
"""The name of the frame that is added to a thread which is blocked on a monitor."""
_NATIVE_METHOD = "Native Method"
_LIBRARY_PREFIX = "java/"
_LIBRARIES = re.compile(
    r"(org\.(apache|springframework|eclipse|hibernate|postgresql|jboss|slf4j)|com\.(google|mysql"
    r"|fasterxml|zaxxer)|io\.(netty|micrometer|vertx|undertow)|ch\.qos|reactor|kotlin|scala)\."
)


class JavaThread(NamedTuple):
    """One thread of a thread dump."""

    name: str
    tid: int
    """In the JVM's own PID namespace."""
    cpu_ms: float
    """The CPU time that it has used so far."""
    frames: tuple[Frame, ...]
    """The root first."""

    def is_running(self, cpu_ms_before: float) -> bool:
        """Return whether the CPU time since the previous dump should be charged to this stack."""
        innermost = self.frames[-1]
        if innermost.symbol == "Runtime.gc":
            return True  # The garbage collector's threads work on its behalf.
        if innermost.symbol == _MONITOR_WAIT:
            return False  # It used its CPU time elsewhere, before it blocked.
        # Idle pool threads and the JVM's reference handlers wake up briefly between two dumps.
        is_library_only = all(frame.file.startswith(_LIBRARY_PREFIX) for frame in self.frames)
        if is_library_only and innermost.file.endswith(f"/{_NATIVE_METHOD}"):
            return False
        return self.cpu_ms > cpu_ms_before


def parse_dump(text: str) -> Iterator[JavaThread]:
    """Yield the threads that run Java code; none for JVMs before 11, which omit CPU times."""
    for block in text.split("\n\n", _MAX_THREADS)[:_MAX_THREADS]:
        header, *lines = block.strip("\n").split("\n", _MAX_DEPTH)
        name, _, details = header[:_MAX_LINE_LENGTH].rpartition('" ')
        cpu_time, native_id = _CPU_TIME.search(details), _NATIVE_ID.search(details)
        if not name.startswith('"') or cpu_time is None or native_id is None:
            continue
        calls = (_CALL.match(line[:_MAX_LINE_LENGTH]) for line in lines)
        frames = tuple(_frame(*call.groups()) for call in calls if call is not None)
        if not frames:
            continue
        if _BLOCKED in block:
            frames = (_frame(_MONITOR_WAIT, "java.base", _NATIVE_METHOD, None), *frames)
        tid = int(native_id[1], 0)
        yield JavaThread(
            safe_name(name[1:], _MAX_NAME_LENGTH), tid, float(cpu_time[1]), frames[::-1]
        )


@lru_cache(maxsize=20_000)
def _frame(name: str, module: str | None, file: str, line: str | None) -> Frame:
    """Mark library code in the file name: the JDK's has a module, others a known package."""
    if module or _LIBRARIES.match(name):
        file = f"{_LIBRARY_PREFIX}{module or 'lib'}/{file}"
    class_and_method = ".".join(name.split(".")[-2:])
    return managed_frame(class_and_method, file, int(line or 0))


class PauseBudget:
    """Spaces thread dumps so that the JVM is paused for `MAX_PAUSE_SHARE` of the time at most."""

    MAX_TIMES_TYPICAL = 4.0
    """After a garbage collection, a dump that takes longer has mostly waited for it to end."""
    HEADROOM = 0.8
    """The part of the limit that is planned with. The rest covers dumps that really were slow."""

    def __init__(self) -> None:
        self._recent_pauses: deque[float] = deque(maxlen=20)

    def interval_after(self, pause_seconds: float, has_collected: bool = False) -> float:
        """Return the seconds to wait after a dump that took ``pause_seconds``.

        Without a garbage collection since the last dump, all of the pause is kvtop's doing: on a
        busy machine the JVM stays stopped while its threads wait for a CPU.
        """
        self._recent_pauses.append(pause_seconds)
        own_pause = pause_seconds
        if has_collected:
            own_pause = min(own_pause, self.MAX_TIMES_TYPICAL * median_low(self._recent_pauses))
        return max(_MIN_INTERVAL_SECONDS, own_pause / (self.HEADROOM * MAX_PAUSE_SHARE))


class JavaStacks(RuntimeStacks):
    """Samples JVMs by thread dumps. With ``readonly`` it only reports that names are missing."""

    name = "java"
    RUNTIME = RUNTIMES["libjvm.so"]

    def __init__(
        self, table: StackTable, pids: Callable[[], Iterable[int]], readonly: bool = False
    ) -> None:
        super().__init__(table, pids)
        self._readonly = readonly

    async def _follow(self, pid: int, emit: Emit) -> None:
        if self._readonly:
            self._report_missing(emit, "--readonly forbids thread dumps, which pause the JVM")
            return
        try:
            while process_exists(pid):
                await self._attach(pid)
                await self._sample_until_failure(pid, emit)
                await asyncio.sleep(_SECONDS_UNTIL_REATTACH)
        except AttachRefusedError as error:
            self._report_missing(emit, str(error))
        except OSError as error:
            if process_exists(pid):
                self._report_missing(emit, f"attaching failed ({error.strerror or error})")

    def _report_missing(self, emit: Emit, reason: str) -> None:
        self._report(emit, Health.UNAVAILABLE, f"Java method names are missing: {reason}.")

    @staticmethod
    async def _attach(pid: int) -> None:
        """Open the attach socket, giving a JVM that is still starting some time."""
        stat = read_stat(pid)
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - (stat.started if stat else 0.0)
        is_young = age < _CHECKS_WHILE_STARTING * _SECONDS_UNTIL_RECHECK
        for _ in range(_CHECKS_WHILE_STARTING if is_young else 0):
            with suppress(AttachRefusedError):
                return await asyncio.to_thread(open_attach_socket, pid)
            await asyncio.sleep(_SECONDS_UNTIL_RECHECK)
        await asyncio.to_thread(open_attach_socket, pid)

    async def _sample_until_failure(self, pid: int, emit: Emit) -> None:
        """Emit samples until a dump fails. Raises OSError if the very first one does."""
        budget = PauseBudget()
        clock = await asyncio.to_thread(SafepointClock, pid)
        collections = await asyncio.to_thread(GarbageCollectionWatch, pid)
        host_tids = tids_by_namespace_tid(pid)
        previous_cpu_ms: dict[int, float] | None = None
        while True:
            try:
                dump = await asyncio.to_thread(_dump_threads, pid, clock)
                has_collected = await asyncio.to_thread(collections.has_collected)
            except OSError:
                if previous_cpu_ms is None:
                    raise
                return
            threads, sampled_at, pause_seconds, cpu_seconds = dump
            if any(thread.tid not in host_tids for thread in threads):
                host_tids = tids_by_namespace_tid(pid)
            interval = budget.interval_after(pause_seconds, has_collected)
            interval = max(interval, cpu_seconds / _MAX_CPU_SHARE)
            samples: list[StackSample] = []
            for thread in threads:
                identity = pid, host_tids.get(thread.tid, thread.tid), thread.name
                cpu_ms_before = (previous_cpu_ms or {}).get(thread.tid, thread.cpu_ms)
                stack, is_running = self._stack_id(thread.frames), thread.is_running(cpu_ms_before)
                samples += samples_of_thread(sampled_at, identity, interval, stack, is_running)
            previous_cpu_ms = {thread.tid: thread.cpu_ms for thread in threads}
            self._report(emit, Health.OK)
            emit(RuntimeSampleBatch(tuple(samples)))
            await asyncio.sleep(interval)


class _ParsedDump(NamedTuple):
    threads: list[JavaThread]
    sampled_at: float
    pause_seconds: float
    """For how long the JVM stood still."""
    cpu_seconds: float
    """kvtop's own CPU time."""


def _dump_threads(pid: int, clock: SafepointClock) -> _ParsedDump:
    """Request a thread dump and parse it. Blocks; raises OSError."""
    cpu_before, paused_before = time.thread_time(), clock.seconds()
    dump = request_thread_dump(pid)
    pause_seconds, paused_after = dump.pause_seconds, clock.seconds()
    if paused_before is not None and paused_after is not None:
        # The response time also includes the waits of kvtop and of the JVM for a CPU.
        pause_seconds = min(pause_seconds, paused_after - paused_before)
    threads = list(parse_dump(dump.text))
    return _ParsedDump(threads, dump.answered_at, pause_seconds, time.thread_time() - cpu_before)
