"""Base classes of the tools, which record while on the screen and emit rows once a second."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, NoReturn, Protocol, TypeVar

from kvtop.collectors.base import RestartingCollector
from kvtop.collectors.perf.command import tracepoints_command
from kvtop.collectors.perf.control import DutyCycleControl
from kvtop.collectors.perf.trace import TraceEvent, TraceStream
from kvtop.collectors.thread_names import ThreadNames
from kvtop.collectors.trace.tracepoints import TracepointError, TracepointFormat, read_formats
from kvtop.events import Emit, Health
from kvtop.events.trace import Latency, Row, TraceCoverage, TraceReading, TraceView
from kvtop.linux.procfs import EVERY_PID
from kvtop.util.async_tasks import first_completed

Key = TypeVar("Key", bound=Hashable)
WINDOW_SECONDS = 10


@dataclass(slots=True)
class Totals:
    """What happened under one key: times in ns, ``size`` in bytes.

    ``marks`` counts what a tool wants to tell apart: errors, or classes of durations.
    """

    count: int = 0
    timed: int = 0
    total: int = 0
    longest: int = 0
    size: int = 0
    waited: int = 0
    marks: Counter[int] = field(default_factory=Counter)

    def add(self, duration: int | None) -> None:
        self.count += 1
        if duration is not None:
            self.time(duration)

    def time(self, duration: int) -> None:
        self.timed += 1
        self.total += duration
        if duration > self.longest:
            self.longest = duration

    def merge(self, other: Totals) -> None:
        self.count += other.count
        self.timed += other.timed
        self.total += other.total
        self.longest = max(self.longest, other.longest)
        self.size += other.size
        self.waited += other.waited
        self.marks.update(other.marks)

    @property
    def latency(self) -> Latency:
        longest = self.longest / 1e9 if self.timed else None
        return Latency(self.count, self.timed, self.total / 1e9, longest)


class RollingTotals(Generic[Key]):
    """Sums by key over the latest slices of time; a slice is a second or so."""

    def __init__(self) -> None:
        self._slice: dict[Key, Totals] = defaultdict(Totals)
        self._slices: deque[tuple[float, float, dict[Key, Totals]]] = deque(maxlen=WINDOW_SECONDS)
        """Seconds that were recorded, seconds that passed, and the sums."""

    def __len__(self) -> int:
        return len(self._slice)

    def totals_for(self, key: Key) -> Totals:
        """The sum of the present slice, to be added to."""
        return self._slice[key]

    def end_slice(self, seconds_recorded: float, seconds: float) -> None:
        self._slices.append((seconds_recorded, seconds, self._slice))
        self._slice = defaultdict(Totals)

    @property
    def recorded(self) -> float:
        return sum(seconds for seconds, _, _ in self._slices)

    @property
    def share(self) -> float:
        passed = sum(passed for _, passed, _ in self._slices)
        return min(1.0, self.recorded / passed) if passed > 0 else 1.0

    def sums(self) -> dict[Key, Totals]:
        merged: dict[Key, Totals] = defaultdict(Totals)
        for _, _, sums in self._slices:
            for key, totals in sums.items():
                merged[key].merge(totals)
        return dict(merged)


class RecordingStream(Protocol):
    @property
    def pids(self) -> tuple[int, ...]: ...
    @property
    def timer(self) -> DutyCycleControl: ...
    async def run(self) -> str: ...


class TraceCollector(RestartingCollector):
    """Emits TraceReading (1 Hz) and CollectorStatus; ``run`` ends where it cannot go on.

    A subclass names its ``EVENTS``, begins to ``record`` them, and makes rows of its tally.
    """

    TOOL: ClassVar[TraceView]
    EVENTS: ClassVar[tuple[str, ...]]
    WHOLE_MACHINE: ClassVar[bool] = False

    def __init__(self, pids: Sequence[int]) -> None:
        self.name = str(self.TOOL)
        super().__init__(pids)
        self._totals: RollingTotals[Any] = RollingTotals()
        self._stream: RecordingStream | None = None
        self._missing = ""  # a sentence of the subclass, if it can record only a part

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        raise NotImplementedError

    def record(self, pids: tuple[int, ...]) -> RecordingStream:
        raise NotImplementedError

    def rows(self) -> tuple[Row, ...]:
        raise NotImplementedError

    def end_slice(self, seconds_recorded: float, seconds: float) -> None:
        self._totals.end_slice(seconds_recorded, seconds)

    def covered(self) -> tuple[float, float]:
        """Return the seconds recorded for the rows, and their share of the time passed, 0..1."""
        return self._totals.recorded, self._totals.share

    @property
    def child_pids(self) -> tuple[int, ...]:
        return () if self._stream is None else self._stream.pids

    async def run(self, emit: Emit) -> None:
        try:
            self.prepare(read_formats(self.EVENTS))
        except TracepointError as error:
            self._report(emit, Health.UNAVAILABLE, str(error))
            return
        await self._keep_recording(
            lambda pids: self._record(pids, emit), emit, without_targets=self.WHOLE_MACHINE
        )

    async def _record(self, pids: tuple[int, ...], emit: Emit) -> str:
        stream = self._stream = self.record(pids)
        try:
            return await first_completed(
                stream.run(), self._until_changed(), self._report_every_second(stream, emit)
            )
        finally:
            self._stream = None

    async def _report_every_second(self, stream: RecordingStream, emit: Emit) -> NoReturn:
        slice_began, recorded_before, seen_before = time.monotonic(), 0.0, 0
        while True:
            await asyncio.sleep(1.0)
            now, recorded, counts = time.monotonic(), stream.timer.recorded, stream.timer.counts
            if not recorded:
                # perf still looks at what the processes are.
                slice_began = now
                continue
            seconds = recorded - recorded_before
            self.end_slice(seconds, now - slice_began)
            rate = (counts.seen - seen_before) / seconds if seconds > 0 else 0.0
            slice_began, recorded_before, seen_before = now, recorded, counts.seen
            self._report(emit, Health.DEGRADED if self._missing else Health.OK, self._missing)
            self.emit_rows(emit, rate, counts.lost)

    def emit_rows(self, emit: Emit, rate: float, lost: int) -> None:
        now = time.monotonic()
        seconds, share = self.covered()
        emit(TraceReading(self.TOOL, TraceCoverage(now, seconds, share, rate, lost), self.rows()))


class TracepointCollector(TraceCollector):
    """Reads tracepoints without stacks; a subclass makes sums of them in ``take``."""

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self.threads = ThreadNames()

    def take(self, events: list[TraceEvent]) -> None:
        raise NotImplementedError

    def command(self, pids: tuple[int, ...]) -> list[str]:
        return tracepoints_command(self.EVENTS, (EVERY_PID,) if self.WHOLE_MACHINE else pids)

    def record(self, pids: tuple[int, ...]) -> TraceStream:
        return TraceStream(self.command(pids), self.take, self.threads)
