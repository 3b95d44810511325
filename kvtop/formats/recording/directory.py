"""Reads all recordings in a directory of ``kvtop watch`` as one recording.

Each start of ``kvtop watch``, and each restart of its service, is a *run* with its own files. A
file repeats the last minute of the run's previous file, and those events are read only once. Runs
follow each other on the clock of the first, with a gap between them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from math import inf
from pathlib import Path
from typing import override

from msgspec.structs import replace

from kvtop.formats.recording.files import recordings_in
from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording, times_of
from kvtop.formats.recording.time_shift import shifted
from kvtop.model.events import (
    Batch,
    Event,
    FunctionSource,
    LateFrames,
    Marker,
    MarkerKind,
    SourceExcerpt,
    ThreadObservations,
)
from kvtop.model.profile.stacks import MAX_STACK_BYTES
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text

_MAX_CLOCK_DRIFT_SECONDS = 1.0
"""Two runs share a monotonic clock if its offset from the wall clock differs by less than this."""
_MAX_REPEATED_SECONDS = 3600.0
"""The age at which a high-water mark is dropped, because threads come and go. A file cannot repeat
more than the ten minutes that kvtop keeps in memory."""


def open_recordings(path: Path | str, max_bytes: int = MAX_STACK_BYTES) -> Recording:
    """Open a recording, or all recordings of a directory as one. Raises RecordingError."""
    path = Path(path)
    if not path.is_dir():
        return Recording.open(path, max_bytes)
    files, errors = [], []
    for file in recordings_in(path):
        try:
            files.append(Recording.open(file, max_bytes))
        except RecordingError as error:
            errors.append(error)
    if not files:
        empty = f"{safe_text(str(path))} contains no recordings from kvtop watch."
        raise errors[-1] if errors else RecordingError(empty)
    return RecordingDirectory(path, files, errors, max_bytes)


class RecordingDirectory(Recording):
    """The recordings of a directory, oldest first. Unreadable files are listed in `notes`."""

    def __init__(
        self,
        path: Path,
        files: Sequence[Recording],
        errors: Sequence[RecordingError],
        max_stack_bytes: int,
    ) -> None:
        by_run = defaultdict[Hashable, list[Recording]](list)
        # Within a run, the wall clock may have been set back, so order by the monotonic clock.
        for file in sorted(files, key=lambda file: file.meta.wall - file.meta.run.wall_offset):
            by_run[file.meta.host, file.meta.run.started].append(file)
        self._runs = sorted(by_run.values(), key=lambda run: run[0].meta.wall)
        self._files = files
        self._read_files = set[Recording]()
        self._problems = dict.fromkeys(map(str, errors))
        first, newest = self._runs[0][0].meta, self._runs[-1][-1].meta
        title = newest.run.title
        if earlier := len(self._runs) - 1:
            title += f" and {plural(earlier, 'earlier run')}"
        run = replace(
            newest.run, title=title, started=first.run.started, wall_offset=first.run.wall_offset
        )
        super().__init__(path, replace(newest, run=run, wall=first.wall), max_stack_bytes)

    @override
    def events(self, only_for_stacks: bool = False) -> Iterator[Event]:
        first, last, files_read = inf, -inf, 0
        for run in self._runs:
            shift, repeats = self._shift_of(run[0], after=last), _Repeats()
            if files_read:
                self.table.forget_tickets()
                yield Marker(last, MarkerKind.GAP, "nothing was recorded until the next run")
            for file in run:
                for event in repeats.left_out_of(self._events_of(file, only_for_stacks)):
                    self.share_read = (files_read + file.share_read) / len(self._files)
                    moved = shifted(event, shift) if shift else event
                    if times := times_of(moved):
                        first, last = min(first, *times), max(last, *times)
                    yield moved
                if only_for_stacks and file in self._read_files:
                    # The events that were left out may be the first or the last.
                    first, last = min(first, file.span[0] + shift), max(last, file.span[1] + shift)
                files_read += 1
                last = max(last, self.meta.run.started)
        self.share_read = 1.0
        self._span = min(first, last), last

    @property
    @override
    def notes(self) -> list[str]:
        notes = [
            f"{safe_text(file.path.name)}: {note}" for file in self._files for note in file.notes
        ]
        return [*(problem.rstrip(".") for problem in self._problems), *notes]

    def _events_of(self, file: Recording, only_for_stacks: bool) -> Iterator[Event]:
        file.table = self.table
        try:
            yield from file.events(only_for_stacks)
            self._read_files.add(file)
        except RecordingError as error:  # kvtop watch may have deleted the file meanwhile.
            self._problems[str(error)] = None

    def _shift_of(self, file: Recording, after: float) -> float:
        """Return the seconds to add to a run's times, so that it starts at ``after`` or later."""
        run = file.meta.run
        shift = run.wall_offset - self.meta.run.wall_offset
        if abs(shift) < _MAX_CLOCK_DRIFT_SECONDS:
            shift = 0.0
        return max(shift, after - run.started)


class _Repeats:
    """Recognizes the events with which a file repeats the earlier files of its run.

    Events arrive with different delays, so each source of events has its own high-water mark.
    """

    def __init__(self) -> None:
        self._read_until: dict[Hashable, float] = {}
        self._repeated_until: dict[Hashable, float] = {}

    def left_out_of(self, events: Iterator[Event]) -> Iterator[Event]:
        """Yield the events of the next file, without what the earlier files had."""
        self._repeated_until = dict(self._read_until)
        for event in events:
            if isinstance(event, Batch):
                samples = [
                    sample
                    for sample in event.samples
                    if self._is_new((type(event), sample.tid, sample.event), sample.time)
                ]
                yield type(event)(tuple(samples))
            elif isinstance(event, ThreadObservations):
                intervals = [
                    interval
                    for interval in event.intervals
                    if self._is_new((interval.tid, interval.precision), interval.end)
                ]
                yield replace(event, intervals=tuple(intervals))
            elif isinstance(event, FunctionSource | LateFrames | SourceExcerpt) or self._is_new(
                (type(event), getattr(event, "label", "")), max(times_of(event))
            ):
                yield event
        oldest = max(self._read_until.values(), default=0.0) - _MAX_REPEATED_SECONDS
        self._read_until = {key: time for key, time in self._read_until.items() if time > oldest}

    def _is_new(self, source: Hashable, time: float) -> bool:
        if time <= self._repeated_until.get(source, -inf):
            return False
        self._read_until[source] = max(time, self._read_until.get(source, -inf))
        return True
