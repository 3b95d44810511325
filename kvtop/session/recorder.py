"""Records a run into a file: from its start, or from a key press on, with the minutes before that.

`Recorder` gets every event of the store. While a file is recorded, a task writes first the past,
then what came meanwhile; from then on events are encoded where they come, and a thread compresses
and writes them once a second, so that a slow disk holds nothing up.
"""

from __future__ import annotations

import asyncio
import logging
import os
import platform
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvtop import __version__
from kvtop.config.settings import Config, UsageError
from kvtop.events import CollectorStatus, Event, FunctionSource, Health, LogLine
from kvtop.linux.output_files import open_own_file, rename_file
from kvtop.profile.frames import FrameKind
from kvtop.recording.history import EventHistory
from kvtop.recording.meta import RecordingError, RecordingMeta
from kvtop.recording.writer import RecordingWriter, starts_like_recording
from kvtop.session.base import StartError
from kvtop.state.run_state import RunState
from kvtop.util import redact
from kvtop.util.async_tasks import set_within
from kvtop.util.sanitize import safe_text

RECORDING = "recording"
FLUSH_SECONDS = 1.0
_MAX_SOURCES, _MAX_LINES, _LINES_OF_COMPILED_FUNCTION = 10, 500, 60
"""How many functions' source is recorded, and how much of each: compiled ones have no known end."""
_PAST_EVENTS_WRITTEN_AT_ONCE = 500
_log = logging.getLogger("kvtop.recorder")


@dataclass(frozen=True, slots=True)
class SavedRecording:
    """A recording, with its size in bytes."""

    path: Path
    size: int

    @property
    def size_text(self) -> str:
        return f"{self.size / 1e6:.1f} MB" if self.size >= 1e6 else f"{self.size / 1e3:.0f} kB"


class Recorder:
    """Records the events of a store, at most one file at a time."""

    def __init__(self, state: RunState, config: Config) -> None:
        self.problem = ""
        """The reason why the last recording ended early; '' if it did not."""
        self._state = state
        self._config = config
        self._history = EventHistory(state.ring.seconds)
        self._writer: RecordingWriter | None = None
        self._take_event: Callable[[Event], object] | None = None
        """Takes each new event: the list of those that wait for the past, then the writer."""
        self._stop = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        state.hook = self._on_event

    @property
    def current(self) -> SavedRecording | None:
        if self._writer is None:
            return None
        return SavedRecording(self._writer.path, self._writer.size)

    def start(self, path: Path, past_seconds: float = 0.0) -> None:
        """Record into a new file from now on, and what is held of the last ``past_seconds``.

        RecordingError if the file cannot be made; one that is recorded already goes on.
        """
        if self._task is not None:
            return

        self.problem = ""
        meta = recording_meta(self._state, self._config)
        writer = self._writer = RecordingWriter(path, meta, self._state.table)
        self._stop.clear()
        past = self._history.events(self._state, past_seconds) if past_seconds else iter(())
        # The stacks of events that wait live on in the store's rings.
        waiting: list[Event] = list(self._state.sources.excerpts(self._state.newest))
        self._take_event = waiting.append
        self._task = asyncio.create_task(self._record(writer, past, waiting))

    async def stop(self) -> SavedRecording | None:
        """End the file properly; None if nothing was recorded."""
        if self._task is None or self._writer is None:
            return None
        self._take_event = None
        writer, task = self._writer, self._task
        self._stop.set()
        with suppress(asyncio.CancelledError):
            await asyncio.shield(task)  # Whoever stops waiting, the file gets its end.
        return SavedRecording(writer.path, writer.size)

    async def save(self, path: Path, past_seconds: float) -> None:
        """Write the last ``past_seconds`` into a new file; RecordingError, OSError."""

        writer = RecordingWriter(path, recording_meta(self._state, self._config), self._state.table)
        try:
            await _write(writer, self._history.events(self._state, past_seconds))
            await _write(writer, self._state.sources.excerpts(self._state.newest))
            for source in sources_of(self._state):
                writer.write(source)
            await asyncio.to_thread(writer.close, time.monotonic())
        finally:
            writer.abandon()

    def _on_event(self, event: Event) -> None:
        self._history.add(event)
        if self._take_event is not None:
            self._take_event(event)

    async def _record(
        self, writer: RecordingWriter, past: Iterator[Event], waiting: list[Event]
    ) -> None:
        try:
            await _write(writer, past)
            for event in waiting:
                writer.write(event)
            self._take_event = writer.write
            while not self._stop.is_set():
                await set_within(self._stop, FLUSH_SECONDS)
                await asyncio.to_thread(writer.flush, writer.take())
            self._take_event = None
            for source in sources_of(self._state):
                writer.write(source)
            await asyncio.to_thread(writer.close, time.monotonic())
        except OSError as error:
            self._end_early(writer, error.strerror or str(error))
        finally:
            self._take_event = None
            self._writer = self._task = None
            writer.abandon()

    def _end_early(self, writer: RecordingWriter, reason: str) -> None:
        """End the recording; the run goes on, and the file can be read up to there."""
        self._take_event = None
        name = safe_text(str(writer.path))
        self.problem = f"The recording into {name} ended early: {reason}."
        _log.error("%s", self.problem)
        now = time.monotonic()
        self._state.apply(CollectorStatus(now, RECORDING, Health.UNAVAILABLE, self.problem))
        self._state.apply(LogLine(now, RECORDING, "error", self.problem))


async def _write(writer: RecordingWriter, past: Iterator[Event]) -> None:
    for number, event in enumerate(past):
        writer.write(event)
        if number % _PAST_EVENTS_WRITTEN_AT_ONCE == _PAST_EVENTS_WRITTEN_AT_ONCE - 1:
            await asyncio.to_thread(writer.flush, writer.take())


def sources_of(state: RunState) -> Iterator[FunctionSource]:
    """Yield the source of the busiest functions, so that a replay can show it."""
    # Not at the top: on other hosts, which have this module, there is no kvtop.analysis.
    from kvtop.analysis.app_frames import AppStacks
    from kvtop.analysis.merge_stacks import merged_stacks

    functions = AppStacks(state.table).functions(
        merged_stacks(state.ring, state.runtime_samples).counts
    )
    for function in sorted(functions, key=lambda function: -function.total_share)[:_MAX_SOURCES]:
        file, _, line = state.source_of(function.frame).rpartition(":")
        is_python = function.frame.kind is FrameKind.MANAGED
        if is_python:
            file = function.file
        source = state.sources.file(file)
        if source is None:
            continue
        if is_python:
            first, last = source.python_function(function.frame.symbol)
        else:
            first = int(line or 0)
            last = first + _LINES_OF_COMPILED_FUNCTION
        if first:
            text = source.lines[first - 1 : min(last, first + _MAX_LINES)]
            yield FunctionSource(time.monotonic(), function.frame.symbol, file, first, text)


def open_recorder(state: RunState, config: Config) -> Recorder:
    recorder = Recorder(state, config)
    if config.record is not None:
        try:
            back_up_existing(config.record)
        except RecordingError as error:
            raise UsageError(f"--record: {error}.") from error
        try:
            recorder.start(config.record)
        except RecordingError as error:
            raise StartError(f"{error}.") from error
    return recorder


def back_up_existing(path: Path) -> None:
    """Rename an older recording of this name to FILE.old, as ``perf record`` does.

    Raises RecordingError if that would move or replace anything but a recording.
    """
    if not os.path.lexists(path):
        return
    old = path.with_name(f"{path.name}.old")
    _check_is_recording(path)
    if os.path.lexists(old):
        _check_is_recording(old)
    try:
        rename_file(path, old.name)
    except OSError as error:
        raise RecordingError(f"cannot rename {safe_text(str(path))}: {error.strerror}") from error


def _check_is_recording(path: Path) -> None:
    """Raise RecordingError unless this is a recording of ours, or an empty file."""
    name = safe_text(str(path))
    refusal = f"{name} exists and is no recording: name another file"
    try:
        with open_own_file(path) as file:
            is_empty = os.fstat(file.fileno()).st_size == 0
            if not is_empty and not starts_like_recording(file):
                raise RecordingError(refusal)
    except PermissionError as error:
        raise RecordingError(f"cannot replace {name}: {error.strerror}") from error
    except OSError as error:
        raise RecordingError(refusal) from error


def recording_meta(state: RunState, config: Config) -> RecordingMeta:
    commands = [target.command for target in state.targets.values()]
    commands = commands or [redact.command_line(config.command)]
    return RecordingMeta(
        kvtop=__version__,
        host=state.info.host,
        kernel=state.info.kernel,
        perf=state.info.perf_version,
        cpu=state.info.cpu or cpu_model(),
        cpus=state.info.cpus or os.cpu_count() or 0,
        event=config.event or "",
        frequency=0 if config.period else config.frequency,
        period=config.period,
        call_graph=config.call_graph,
        command=("kvtop", *redact.arguments(sys.argv[1:])),
        targets=tuple(command for command in commands if command),
        wall=time.time(),
        run=state.info,
    )


def cpu_model() -> str:
    """The CPU's model in /proc/cpuinfo (proc(5)), or else its architecture."""
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text(errors="replace").splitlines():
            name, _, value = line.partition(":")
            if name.strip() == "model name":
                return value.strip()
    return platform.machine()
