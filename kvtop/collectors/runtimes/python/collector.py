"""Python stacks of programs that were not started for perf: py-spy reads them from outside.

py-spy has a clock and samples of its own, and writes them when a recording ends. So recordings of
two seconds follow each other, and their stacks go to a ring of their own: a py-spy sample and a
perf sample are never counted together. It looks at each thread 100 times a second, or as often as
its budget allows. By turns it counts only the threads that run or are ready to, and all. Where CPUs
are short, a thread that was woken is still seen in the call that it slept in.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.runtimes.python import py_spy
from kvtop.collectors.runtimes.python.history import LineHistory
from kvtop.collectors.runtimes.python.py_spy import (
    Place,
    Spies,
    SpyError,
    SpyMissingError,
    SpyRecording,
)
from kvtop.collectors.targets.attach import python_support
from kvtop.collectors.thread_names import ThreadNames
from kvtop.events import WALL_CLOCK, Emit, Health, RuntimeSampleBatch, StackSample, Target
from kvtop.linux.procfs import process_exists, read_stat, schedstat
from kvtop.profile.stacks import StackTable
from kvtop.util.async_tasks import cancel, poll_delay, set_within

_POLL_INTERVAL, _LATER_INTERVAL = 1.0, 3.0
_MAX_RECORDINGS_AT_ONCE = 2


class Budget:
    """Lets py-spy take ``AT_ONCE`` CPU seconds for the first screen, then ``share`` of a core."""

    SHARE = 0.04
    AT_ONCE = 1.0

    def __init__(self) -> None:
        self.share = self.SHARE
        self._taken = 0.0
        """CPU seconds that no time has paid for yet."""
        self._at = time.monotonic()

    def take(self, cpu: float, now: float) -> None:
        self._taken = max(0.0, self._taken - self.share * (now - self._at)) + cpu
        self._at = now

    def pause(self, now: float) -> float:
        """Return the seconds until py-spy may look again."""
        return max(0.0, (self._taken - self.AT_ONCE) / self.share - (now - self._at))

    def refill(self) -> None:
        """Let it take ``AT_ONCE`` again: now is the time to look."""
        self._taken = 0.0

    def rate(self, recording: SpyRecording, rate: int, recordings: int) -> int:
        """Return the looks a second that fit the budget, by what the last recording cost."""
        if not recording.cpu:
            return rate
        share = recording.cpu / recording.seconds
        return max(
            py_spy.MIN_LOOKS,
            min(py_spy.LOOKS_A_SECOND, int(rate * self.SHARE / recordings / share)),
        )


class PySpy(StatusReporter, Spies):
    """Emits RuntimeSampleBatch, a recording each, and CollectorStatus; ``history`` keeps the lines.

    ``nameless`` gives the processes whose Python functions perf's samples lack.
    """

    name = "py-spy"

    def __init__(
        self,
        table: StackTable,
        targets: Sequence[Target] = (),
        nameless: Callable[[], frozenset[int]] = frozenset,
    ) -> None:
        super().__init__()
        self.history = LineHistory()
        self._table = table
        self._nameless = nameless
        self._targets = tuple(targets)
        self._changed = asyncio.Event()
        self._running: dict[int, asyncio.Task[None]] = {}
        self.budget = Budget()
        self._threads = ThreadNames()
        self._left_out = 0
        self._slots = asyncio.Semaphore(_MAX_RECORDINGS_AT_ONCE)

    def looks_at(self, pid: int) -> bool:
        task = self._running.get(pid)
        return task is not None and not task.done()

    def retarget(self, targets: Sequence[Target]) -> None:
        self._targets = tuple(targets)
        self._changed.set()

    async def run(self, emit: Emit) -> None:
        running, began = self._running, time.monotonic()
        # The screen and perf have the CPU first.
        await asyncio.sleep(1.0)
        try:
            while True:
                self._changed.clear()
                nameless, programs = self._nameless(), self._programs()
                wanted = await asyncio.to_thread(self._wanted, nameless)
                for pid in running.keys() - wanted:
                    await cancel(running.pop(pid))
                if wanted and self._status is None:
                    self._report(emit, Health.STARTING)
                for pid in sorted(wanted - running.keys()):
                    running[pid] = asyncio.create_task(self._follow(pid, emit))
                while (
                    not self._changed.is_set()
                    and self._nameless() == nameless
                    and self._programs() == programs
                ):
                    pause = poll_delay(began, _POLL_INTERVAL, _LATER_INTERVAL)
                    await set_within(self._changed, pause)
        finally:
            await cancel(*running.values())
            running.clear()

    def _programs(self) -> list[str | None]:
        """Return the targets' program names: a script may exec Python, and that another program."""
        stats = (read_stat(target.pid) for target in self._targets)
        return [None if stat is None else stat.comm for stat in stats]

    def _wanted(self, nameless: frozenset[int]) -> set[int]:
        """Return the Python programs whose functions perf cannot name."""
        wanted: list[int] = []
        for target in self._targets:
            support = python_support(target.pid)
            has_names = (support.jit_dump or support.perf_map) and target.pid not in nameless
            if support.is_python and not has_names:
                wanted.append(target.pid)
        self._left_out = max(0, len(wanted) - py_spy.MAX_PROCESSES)
        return set(wanted[: py_spy.MAX_PROCESSES])

    async def _follow(self, pid: int, emit: Emit) -> None:
        """Record by turns all threads (``idle``) and those that run, until the process ends.

        All come first: they tell which of those that seem to run were only woken.
        """
        seconds, idle, rate = 1, True, 0
        # How many threads were at each line, on average.
        threads_at = defaultdict[Place, float](float)
        while (stat := read_stat(pid)) is not None and not stat.ended:
            rate = rate or py_spy.rate_for(stat.threads)
            try:
                recording, starved = await self._record(pid, seconds, rate, idle)
            except SpyMissingError as error:
                self._report(emit, Health.UNAVAILABLE, str(error))
                return
            except SpyError as error:
                if process_exists(pid):
                    if python_support(pid).is_python:  # it may have become another program
                        self._report(emit, Health.DEGRADED, str(error))
                    await asyncio.sleep(py_spy.SECONDS_UNTIL_RETRY)
                continue
            looks = recording.seconds * rate
            if idle:
                threads_at.clear()
                for stack in recording.stacks:
                    threads_at[stack.place] += stack.samples / looks
                self._deliver(recording, WALL_CLOCK, rate, emit)
                # The rate changes only here: recordings of both kinds have as many looks.
                recordings = min(_MAX_RECORDINGS_AT_ONCE, len(self._running))
                rate = self.budget.rate(recording, rate, recordings)
            else:
                looks_at = {place: threads * looks for place, threads in threads_at.items()}
                stacks = py_spy.without_wakings(recording.stacks, looks_at, starved)
                recording = recording._replace(stacks=stacks)
                self.history.add(recording)
                self._deliver(recording, self.name, rate, emit)
                seconds = py_spy.SECONDS_OF_RECORDING
            idle = not idle

    async def _record(
        self, pid: int, seconds: int, rate: int, idle: bool
    ) -> tuple[SpyRecording, float]:
        """Record once the budget allows it; return also for which share of the time (0..1) the
        threads were ready and had no CPU."""
        async with self._slots:
            while (pause := self.budget.pause(time.monotonic())) > 0:  # noqa: ASYNC110
                await asyncio.sleep(min(pause, _POLL_INTERVAL))
            ran_before, queued_before = self._cpu_times(pid)
            recording = await py_spy.record(pid, seconds, self, rate, idle)
            ran, queued = self._cpu_times(pid)
            self.budget.take(recording.cpu, time.monotonic())
        queued -= queued_before
        return recording, queued / (ran - ran_before + queued) if queued > 0 else 0.0

    @staticmethod
    def _cpu_times(pid: int) -> tuple[int, int]:
        """Return the nanoseconds in which threads ran, and in which they waited for a CPU."""
        threads = schedstat(pid).values()
        return sum(times.ran_ns for times in threads), sum(times.queued_ns for times in threads)

    def _deliver(self, recording: SpyRecording, event: str, rate: int, emit: Emit) -> None:
        """Emit a recording's samples; all get its middle as their time, as py-spy gives none."""
        table, samples, pid = self._table, [], recording.pid
        for stack in py_spy.mark_torn(recording.stacks):
            frames = [
                table.intern(replace(frame, line=line))
                for frame, line in zip(stack.frames, stack.lines, strict=True)
            ]
            # Python has no name for threads that C code began, or the module _thread.
            name = stack.thread or self._threads.name(pid, stack.tid) or "thread"
            thread, stack_id = (pid, stack.tid or pid, name), table.stack_id(frames)
            sample = StackSample(recording.time, *thread, event, 1_000_000_000 // rate, stack_id)
            samples += [sample] * stack.samples
        reasons = []
        if self._left_out:
            programs = (
                f"{py_spy.MAX_PROCESSES} Python programs, at {self._left_out} more it does not"
            )
            reasons.append(f"py-spy looks at {programs}.")
        if rate <= py_spy.LOOKS_A_SECOND // 2:
            reasons.append(
                f"To take no more than {100 * self.budget.share:g} % of a core, py-spy looks at "
                f"programs with many threads less often."
            )
        self._report(emit, Health.OK, " ".join(reasons))
        emit(RuntimeSampleBatch(tuple(samples)))
