"""Draws figures over time as columns of text. No widget.

``tracks`` takes the figures from the store, ``curve`` draws one of them, ``marker_row`` the events
and ``time_axis`` the line below. All share a `TimeSpan`, which says what time a column stands for.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean

from rich.style import Style

from kvtop.events import Marker, MarkerKind, ProcessActivity
from kvtop.profile.ring import host_of
from kvtop.profile.scope import TimeRange
from kvtop.profile.series import Points
from kvtop.state.run_state import Store
from kvtop.util.formatting import MISSING, clock, count, duration, in_bytes, span
from kvtop.util.immutable import immutable
from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.line import Piece, fit, width_of

StyleOf = Callable[[str], Style]
_MAX_AGE_OF_FIGURE = 2.5  # seconds; one comes each second
_GAP_SECONDS = 5.0
_MAX_MARK_SHIFT = 2
_EIGHTHS = " ▁▂▃▄▅▆▇█"
_SPANS = (60.0, 180.0, 600.0)
NAME_CELLS, FIGURE_CELLS = 11, 9
MARK = "▾"
_SHORT_MARKER_TEXTS = {
    MarkerKind.ELECTION: "leader",
    MarkerKind.KILL: "killed",
    MarkerKind.PAUSE: "paused",
    MarkerKind.RESUME: "goes on",
    MarkerKind.RESTART: "restarted",
    MarkerKind.EXIT: "ended",
    MarkerKind.GAP: "gap",
    MarkerKind.NOTE: "",
    MarkerKind.PARTITION: "partitioned",
    MarkerKind.HEAL: "reconnected",
    MarkerKind.SLOW_DISK: "slow disk",
    MarkerKind.DISK_RESTORED: "disk restored",
    MarkerKind.LOAD: "load",
}
MARKER_STYLES = {
    MarkerKind.ELECTION: "accent",
    MarkerKind.KILL: "bad",
    MarkerKind.PAUSE: "warn",
    MarkerKind.RESUME: "good",
    MarkerKind.RESTART: "good",
    MarkerKind.EXIT: "bad",
    MarkerKind.GAP: "warn",
    MarkerKind.NOTE: "dim",
    MarkerKind.PARTITION: "bad",
    MarkerKind.HEAL: "good",
    MarkerKind.SLOW_DISK: "warn",
    MarkerKind.DISK_RESTORED: "good",
    MarkerKind.LOAD: "dim",
}


@immutable
class Track:
    """A figure over time; of several values in one column the highest counts where ``peaks``."""

    name: str
    show: Callable[[float | None], str]
    points: Points
    style: str = "first"
    peaks: bool = False

    def value_between(self, start: float, end: float) -> float | None:
        """The highest value between two moments if ``peaks``, else the mean; None without any."""
        values = [v for time, v in self.points if v is not None and start <= time <= end]
        return (max if self.peaks else fmean)(values) if values else None


def cores(share: float | None) -> str:
    """CPU time in percent of one core."""
    return MISSING if share is None else f"{100 * share:.0f}%"


_GAUGES: tuple[
    tuple[str, Callable[[float | None], str], Callable[[ProcessActivity], float | None]], ...
] = (
    ("CPU", cores, lambda p: (p.user + p.system) / p.interval if p.interval else None),
    ("memory", in_bytes, lambda p: p.rss),
    ("threads", count, lambda p: p.thread_count),
    ("open files", count, lambda p: p.files),
)


def tracks(store: Store, start: float, label: str | None = None) -> list[Track]:
    """The figures since ``start``, of all targets or one: requests first, then load and memory."""
    tracks = []
    stress = store.stress
    if stress.last is not None:
        name = "requests/s" if stress.timed else "commits/s"
        tracks.append(Track(name, count, stress.rate.since(start)))
        if stress.timed:
            tracks.append(Track("p99", duration, stress.p99.since(start), "second", peaks=True))
    has_hosts = bool(store.info.hosts)
    for name, unit, value in _GAUGES:
        sums: dict[tuple[float, str], float] = {}
        for intervals in store.activity.processes.values():
            for interval in intervals:
                host = host_of(interval.label) if has_hosts else ""
                if interval.time < start or (label and label not in (host, interval.label)):
                    continue
                amount = value(interval)
                if amount is not None:
                    sums[interval.time, host] = sums.get((interval.time, host), 0) + amount
        if sums:
            style = "first" if name == "CPU" else "third"
            tracks.append(Track(name, unit, _of_all_hosts(sums), style, peaks=name != "CPU"))
    return tracks


def _of_all_hosts(sums: Mapping[tuple[float, str], float]) -> Points:
    """Add up hosts, which measure at different moments: the newest figure counts until it is
    stale."""
    newest: dict[str, tuple[float, float]] = {}
    points: list[tuple[float, float | None]] = []
    for (time, host), value in sorted(sums.items()):
        newest[host] = time, value
        fresh = (n for measured_at, n in newest.values() if time - measured_at < _MAX_AGE_OF_FIGURE)
        points.append((time, sum(fresh)))
    return points


@immutable
class TimeSpan:
    """The time range of a chart's columns, monotonic seconds; ``end`` is exclusive."""

    start: float
    end: float
    cells: int

    @property
    def step(self) -> float:
        return (self.end - self.start) / self.cells

    def column(self, time: float) -> int:
        return math.floor((time - self.start) / self.step)


def time_span(newest: float, seconds: float, cells: int) -> TimeSpan:
    """The last ``seconds`` before ``newest``. Its edges are on whole columns, so that columns keep
    their figures while they move to the left."""
    cells = max(1, cells)
    step = seconds / cells
    end = (math.floor(newest / step) + 1) * step
    return TimeSpan(end - seconds, end, cells)


def run_span(store: Store, cells: int) -> TimeSpan:
    """The whole run, or the last minutes of a long one."""
    newest = store.newest
    age = newest - store.info.started
    return time_span(newest, next((span_ for span_ in _SPANS if span_ >= age), _SPANS[-1]), cells)


def nice_ceiling(value: float) -> float:
    """The smallest of 1, 2, 5 times a power of ten that is not below ``value``."""
    if value <= 0:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    for step in (1.0, 2.0, 5.0):
        if value <= step * power * (1 + 1e-9):
            return step * power
    return 10.0 * power


def values(track: Track, span_: TimeSpan) -> list[float | None]:
    """One value a column, None where nothing was measured.

    A figure counts for the time since the one before it, so it may fill several narrow columns.
    After a gap it fills its own alone.
    """
    by_column: list[list[float]] = [[] for _ in range(span_.cells)]
    measured_at: float | None = None
    for time, value in track.points:
        first = last = span_.column(time)
        if measured_at is not None and time - measured_at < _GAP_SECONDS:
            first = min(span_.column(measured_at) + 1, last)
        measured_at = None if value is None else time
        if value is not None:
            for column in range(max(first, 0), min(last + 1, span_.cells)):
                by_column[column].append(value)
    pick = max if track.peaks else fmean
    return [pick(numbers) if numbers else None for numbers in by_column]


def columns(numbers: Sequence[float | None], height: int, top: float) -> list[str]:
    """Rows of text, the highest first; a value of 0 is a thin line, a missing one is blank."""
    levels = [
        -1 if number is None else max(1, min(8 * height, round(8 * height * number / top)))
        for number in numbers
    ]
    return [
        "".join(_EIGHTHS[max(0, min(8, level - 8 * row))] for level in levels)
        for row in reversed(range(height))
    ]


def curve(
    track: Track, rows: int, axis: TimeSpan, chosen: TimeRange | None, style_of: StyleOf
) -> list[list[Piece]]:
    """Draw a figure over time with its name and value; only the chosen time is bright."""
    numbers = values(track, axis)
    style, dim = style_of(track.style), style_of("dim")
    first, end = 0, axis.cells
    value = next((number for _, number in reversed(track.points) if number is not None), None)
    if chosen is not None:
        first, end = max(0, axis.column(chosen.start)), axis.column(chosen.last) + 1
        value = track.value_between(chosen.start, chosen.end)
    ceiling = nice_ceiling(max((number for number in numbers if number is not None), default=1.0))
    lines: list[list[Piece]] = [
        [
            (" " * NAME_CELLS, dim),
            (text[:first], dim),
            (text[first:end], style),
            (text[end:], dim),
            (" " * FIGURE_CELLS, dim),
        ]
        for text in columns(numbers, rows, ceiling)
    ]
    lines[-1][0] = fit(track.name, NAME_CELLS), dim
    lines[-1][-1] = (
        fit(track.show(value), FIGURE_CELLS, right=True),
        dim if chosen is None else style,
    )
    return lines


def time_axis(span_: TimeSpan, wall_offset: float) -> str:
    """The line under a chart: the clock at its right end, the length of time at its left."""
    left, right = f"-{span(span_.end - span_.start)}", clock(span_.end + wall_offset)
    free = span_.cells - len(left) - len(right)
    return left + " " * free + right if free > 0 else fit(left, span_.cells)


def marker_row(markers: Sequence[Marker], span_: TimeSpan, style_of: StyleOf) -> list[Piece]:
    """One line of marker glyphs; text, or at least a label, where it fits before the next one."""
    placed = _placed(markers, span_)
    pieces: list[Piece] = []
    next_column = 0
    for number, (column, marker) in enumerate(placed):
        if column < next_column:
            continue
        end = placed[number + 1][0] if number + 1 < len(placed) else span_.cells
        free_cells = end - column - 1
        word = _SHORT_MARKER_TEXTS[marker.kind]
        texts = (marker.text, f"{marker.label} {word}".strip(), word)
        text = next((t for t in map(safe_text, texts) if t and width_of(t) + 2 <= free_cells), "")
        text = f"{MARK} {text}".rstrip()
        pieces.append((" " * (column - next_column), Style.null()))
        pieces.append((text, style_of(MARKER_STYLES[marker.kind])))
        next_column = column + width_of(text)
    return pieces


def _placed(markers: Sequence[Marker], span_: TimeSpan) -> list[tuple[int, Marker]]:
    """The column of each marker. Three in one cell stand side by side; of more the newest stay."""
    placed: list[tuple[int, Marker]] = []
    for marker in markers:
        column = span_.column(marker.time)
        if not 0 <= column < span_.cells:
            continue
        if placed and placed[-1][0] >= column:
            last_column, _ = placed[-1]
            if last_column - column < _MAX_MARK_SHIFT and last_column + 1 < span_.cells:
                column = last_column + 1
            else:
                column, _ = placed.pop()
        placed.append((column, marker))
    return placed
