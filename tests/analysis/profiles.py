"""Builds synthetic profiles that have samples from both perf and a runtime sampler."""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.call_paths import app_functions
from kvtop.analysis.profiles import profile_of
from kvtop.model.events import (
    ON_CPU,
    Role,
    StackSample,
    ThreadExit,
    ThreadObservations,
    ThreadStart,
)
from kvtop.model.profile import model
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame, FrameKind, make_frame, short_file_name
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.profiles import empty_state

SAMPLE_TIME = 1.0


def python(name: str, file: str = "/srv/app/shop.py", line: int = 0) -> Frame:
    """Return the frame of a Python function, by default one of the application."""
    return Frame(name, short_file_name(file), FrameKind.MANAGED, file, line)


class Profile:
    """The samples of one process. Stacks start at the root."""

    def __init__(self) -> None:
        self.table = StackTable()
        self.state = empty_state(self.table)
        self.perf, self.runtime = self.state.ring, self.state.runtime_samples

    def add_perf(
        self,
        count: int,
        *stack: Frame | str,
        tid: int = 1,
        event: str = "cpu-clock",
        comm: str = "app",
    ) -> None:
        """Add perf's samples. A string is a native frame, written as ``"symbol object"``."""
        frames = [
            make_frame(*frame.rsplit(" ", 1)) if isinstance(frame, str) else frame
            for frame in stack
        ]
        self._add(self.perf, count, frames, tid, event, comm)

    def add_runtime(self, count: int, *stack: Frame, tid: int = 1, event: str = ON_CPU) -> None:
        """Add the runtime's samples, by default of a running thread."""
        self._add(self.runtime, count, stack, tid, event)

    def add_process(self, pid: int, count: int, native: str, function: Frame | None) -> None:
        """Add perf samples of a process, and one runtime sample of ``function``, if given."""
        frame = make_frame(*native.rsplit(" ", 1))
        self._add(self.perf, count, [frame], pid, "cpu-clock", pid=pid)
        if function is not None:
            self._add(self.runtime, 1, [function], pid, ON_CPU, pid=pid)

    def add_life(self, tid: int, seconds: float | None, pid: int = 1) -> None:
        """Add a thread that starts at time 0 and exits after ``seconds``, or never if None."""
        start = ThreadStart(0.0, pid, tid, "app")
        exits = () if seconds is None else (ThreadExit(seconds, pid, tid),)
        self.state.threads.add(ThreadObservations(SAMPLE_TIME, life_events=(start, *exits)))

    @property
    def merged(self) -> model.Profile:
        return profile_of(self.state)

    @property
    def functions(self) -> list[AppFunction]:
        """The blamed functions and their callers, without entry points that only call others."""
        return [
            function
            for function in app_functions(self.table, self.merged.counts)
            if function.samples or code_origin(function.frame) is not CodeOrigin.ENTRY_POINT
        ]

    @property
    def shares(self) -> dict[str, tuple[int, int]]:
        """The self and total percentage of each function, by name."""
        return {
            function.symbol: (round(100 * function.self_share), round(100 * function.total_share))
            for function in self.functions
        }

    def _add(
        self,
        ring: SampleRing,
        count: int,
        frames: Sequence[Frame],
        tid: int,
        event: str,
        comm: str = "app",
        pid: int = 1,
    ) -> None:
        stack = self.table.stack_id([self.table.intern(frame) for frame in frames])
        for _ in range(count):
            ring.append(
                StackSample(SAMPLE_TIME, pid, tid, comm, event, 1, stack), "app", Role.OTHER
            )
