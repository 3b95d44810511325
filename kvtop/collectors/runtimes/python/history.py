"""Sums up samples per line of Python functions, from py-spy's recordings of the last minutes."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from kvtop.collectors.runtimes.python.py_spy import SpyRecording
from kvtop.profile.frames import Frame

SECONDS = 600.0
"""As far back as the rings of samples reach."""
_ANY_LINE = 0


class _Recorded(NamedTuple):
    """One recording; ``rows`` has three numbers for each line of code that was seen."""

    time: float
    pid: int
    seconds: float
    rows: array[int]
    """The line's number in `LineHistory`, its samples as the leaf, and those anywhere."""


@dataclass(frozen=True, slots=True)
class FunctionLines:
    """Samples of a function by line: as the leaf (``own``), and anywhere on the stack.

    Line 0 of ``own`` has those whose line py-spy did not know.
    A sample in which the function is on the stack several times counts once for each line, and
    once in ``total``. ``seconds`` were recorded of the process that was recorded longest, with or
    without the function.
    """

    own: dict[int, int] = field(default_factory=dict)
    totals: dict[int, int] = field(default_factory=dict)
    total: int = 0
    seconds: float = 0.0


class LineHistory:
    """Sums up samples per line over any time. A "place" is the number of a function's line here."""

    def __init__(
        self, seconds: float = SECONDS, max_rows: int = 500_000, max_places: int = 200_000
    ) -> None:
        self._seconds = seconds
        self._max_rows = max_rows
        self._max_places = max_places
        self._recordings: deque[_Recorded] = deque()
        self._rows = 0
        self._functions: dict[tuple[str, str], dict[int, int]] = {}
        """File and name -> line -> place."""
        self._places = 0

    def add(self, recording: SpyRecording) -> None:
        if self._places > self._max_places:
            # Code that is made anew all the time: its names would stay for ever.
            self._recordings.clear()
            self._functions.clear()
            self._rows = self._places = 0
        own: dict[int, int] = {}
        totals: dict[int, int] = {}
        for stack in recording.stacks:
            places = [*map(self._place, stack.frames, stack.lines)]
            own[places[-1]] = own.get(places[-1], 0) + stack.samples
            seen = {*places, *(self._place(frame, _ANY_LINE) for frame in stack.frames)}
            for place in seen:
                totals[place] = totals.get(place, 0) + stack.samples
        rows = array("L")
        for place, total in totals.items():
            rows.extend((place, own.get(place, 0), total))
        self._recordings.append(_Recorded(recording.time, recording.pid, recording.seconds, rows))
        self._rows += len(rows) // 3
        oldest = recording.time - self._seconds
        while self._recordings and (
            self._rows > self._max_rows or self._recordings[0].time < oldest
        ):
            self._rows -= len(self._recordings.popleft().rows) // 3

    def lines(
        self, frame: Frame, start: float, end: float, pids: Collection[int] | None = None
    ) -> FunctionLines:
        """Sum the recordings whose middle is in this time, of these processes (None: of all)."""
        lines = {p: line for line, p in self._functions.get((frame.file, frame.symbol), {}).items()}
        own: dict[int, int] = {}
        totals: dict[int, int] = {}
        seconds: dict[int, float] = {}
        for recording in self._recordings:
            if not start <= recording.time <= end or (
                pids is not None and recording.pid not in pids
            ):
                continue
            seconds[recording.pid] = seconds.get(recording.pid, 0.0) + recording.seconds
            rows = iter(recording.rows)
            for place, as_leaf, anywhere in zip(rows, rows, rows, strict=True):
                line = lines.get(place)
                if line is None:
                    continue
                totals[line] = totals.get(line, 0) + anywhere
                if as_leaf:
                    own[line] = own.get(line, 0) + as_leaf
        total = totals.pop(_ANY_LINE, 0)
        return FunctionLines(own, totals, total, max(seconds.values(), default=0.0))

    def _place(self, frame: Frame, line: int) -> int:
        lines = self._functions.setdefault((frame.file, frame.symbol), {})
        place = lines.get(line)
        if place is None:
            place = lines[line] = self._places
            self._places += 1
        return place
