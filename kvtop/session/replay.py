"""A session over a recording: time goes as fast as one likes, and nothing runs."""

from __future__ import annotations

from typing import NoReturn

from kvtop.collectors.perf.annotate.source_lines import AnnotateError
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.collectors.runtimes.python.lines import line_samples, with_line_samples
from kvtop.config.settings import Config, UsageError
from kvtop.config.values import TimeOfDay
from kvtop.events import WALL_CLOCK, CollectorStatus, Health
from kvtop.events.trace import TraceView
from kvtop.linux.output_files import OutputDirectory
from kvtop.profile.frames import Frame
from kvtop.profile.listing import Listing, SourceFile
from kvtop.profile.ring import SampleFilter
from kvtop.recording.player import Player
from kvtop.recording.reader import Recording
from kvtop.session.base import Collectors, Session
from kvtop.util.formatting import clock, moment
from kvtop.util.sanitize import safe_text

SPEEDS = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0)


class ReplaySession(Session):
    why_no_faults = "this is a replay, nothing runs here"

    def __init__(
        self,
        config: Config,
        recording: Recording,
        start: float = 0.0,
        time_of_day: TimeOfDay | None = None,
    ) -> None:
        super().__init__(config)
        self.speed = 1.0
        self.playing = True
        self._recording = recording
        self._start = start
        self._time_of_day = time_of_day
        self.player: Player

    async def start(self) -> None:
        # Not in a thread: the CPU and memory budget can interrupt only the main one.
        self.player = Player(self._recording)
        self.state = self.player.state
        self.collectors = ReplayCollectors(self.player)
        start = self.player.start + self._start
        self.seek(start if self._time_of_day is None else self._find(self._time_of_day))

    def _find(self, time_of_day: TimeOfDay) -> float:
        first, last = self.state.wall_time(self.player.start), self.state.wall_time(self.player.end)
        wall = time_of_day(last)
        # A time without seconds means the whole minute.
        if not first - 60 < wall <= last:
            name = safe_text(self._recording.path.name)
            raise UsageError(
                f"nothing was recorded at {clock(wall)}: {name} is from {clock(first)} "
                f"to {clock(last)}."
            )
        return wall - self.state.info.wall_offset

    async def stop(self) -> None:
        """Do nothing: a replay has no processes."""

    def available_view(self, action: str) -> str:
        nothing = action == "off_cpu" and self.player.wait_span is None
        if action in tuple(TraceView):
            nothing = self.player.first_use_of(TraceView(action)) is None
        if not nothing:
            return action
        return "wall_clock" if WALL_CLOCK in self.state.runtime_samples.events else "flamegraph"

    @property
    def now(self) -> float:
        return self.player.position

    @property
    def banner(self) -> str:
        state = f"▶ {self.speed:g}x" if self.playing else "⏸"
        position, length = (moment(t - self.player.start)[1:] for t in (self.now, self.player.end))
        hosts = safe_text(", ".join(self.state.disconnected_hosts))
        missing = f"MISSING {hosts} " if hosts else ""
        time_of_day = clock(self.state.wall_time(self.now))
        return f" REPLAY {state} {position}/{length} · {time_of_day} {missing}"

    def advance(self, seconds: float) -> None:
        if self.playing:
            self.seek(self.now + seconds * self.speed)
            self.playing = self.now < self.player.end

    def seek(self, time: float) -> None:
        self.player.seek(time)

    def toggle(self) -> None:
        """Pause or play; at the end begin again."""
        if not self.playing and self.now >= self.player.end:
            self.seek(self.player.start)
        self.playing = not self.playing

    def change_speed(self, faster: bool) -> None:
        if faster:
            self.speed = min((s for s in SPEEDS if s > self.speed), default=SPEEDS[-1])
        else:
            self.speed = max((s for s in SPEEDS if s < self.speed), default=SPEEDS[0])


class ReplayCollectors(Collectors):
    """Answers from the recording in place of collectors."""

    def __init__(self, player: Player) -> None:
        self._player = player

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Put the recorded source together with the lines in the runtime's stacks."""
        state = self._player.state
        file = frame.file or state.source_of(frame).rpartition(":")[0]
        source = state.sources.functions.get((frame.symbol, file))
        selection = SampleFilter(start, end, None if label is None else frozenset((label,)))
        samples = line_samples(state.runtime_samples, frame, selection)
        if source is None and not samples.total:
            raise AnnotateError("Neither its source nor samples per line were recorded.")
        remark = "Samples per line of compiled functions are shown of a live run."
        first = source.first_line if source is not None else 0
        text = ("",) * (first - 1) + (source.lines if source is not None else ())
        files = (SourceFile(file, text, first),)
        return with_line_samples(Listing(0, files, remark="" if samples.total else remark), samples)

    async def list_tasks(self, pid: int) -> NoReturn:
        raise TaskListError("This is a replay. Only the tasks of a running program can be listed.")

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        raise ValueError("a recording has no raw samples to write perf.data from")

    def follow_waits(self, on: bool) -> None:
        if on and self._player.state.waits.ring.last_time is None:
            reason = "No waits were recorded: they are while one looks at them (key w)."
            if (waits := self._player.wait_span) is not None:
                first, last = map(self._clock, waits)
                reason = f"Waits were recorded from {first} to {last}: go there with , and . keys."
            self._report_missing("off_cpu", reason)

    def follow_tool(self, tool: TraceView | None) -> None:
        if tool is not None and self._player.state.traces.reading(tool) is None:
            reason = "Nothing of this was recorded: it is while one looks at it."
            if (first := self._player.first_use_of(tool)) is not None:
                reason = f"This was recorded from {self._clock(first)} on: go there with the . key."
            self._report_missing(tool, reason)

    def _clock(self, time: float) -> str:
        return clock(self._player.state.wall_time(time))

    def _report_missing(self, collector: str, reason: str) -> None:
        now = self._player.position
        self._player.state.apply(CollectorStatus(now, collector, Health.UNAVAILABLE, reason))
