"""The perf stat pane: the rate of each counter, with a sparkline.

Ratios such as instructions per cycle follow the events that they are computed from. Below perf's
counters come a few rates from /proc, which show where time off the CPU goes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from msgspec import Struct
from textual.strip import Strip
from typing_extensions import override

from kvtop.analysis import time_series
from kvtop.model.events import Health, MachineActivity, ProcessActivity
from kvtop.model.profile.series import Points
from kvtop.model.state.history import MIN_SHARE_NOT_MULTIPLEXED
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import MISSING, integer_text, number, percent_text, size_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets import tracks
from kvtop.widgets.toolkit.border import Label, text_label
from kvtop.widgets.toolkit.glyphs import block_columns
from kvtop.widgets.toolkit.line import clip_middle
from kvtop.widgets.toolkit.plot import Track, trend, trend_values
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, fit_columns
from kvtop.widgets.viewer import RunViewer

_VALUE_WIDTH = 9
_MAX_TARGET_WIDTH = 16
_MIN_TREND_WIDTH_BESIDE_TARGETS = 12
_HEADROOM = 1.25
"""Keeps a tall sparkline from touching the one above it."""
_MS_PER_SECOND = 1000


class Ratio(Struct, frozen=True):
    """A metric that is one event's count divided by another's."""

    numerator: str
    denominator: str
    show: Callable[[float | None], str] = percent_text


RATIOS = {
    "IPC": Ratio("instructions", "cycles", number),
    "cache-miss rate": Ratio("cache-misses", "cache-references"),
    "branch-miss rate": Ratio("branch-misses", "branches"),
    # Intel's top-down method, level 1: what became of the pipeline slots.
    "retiring": Ratio("topdown-retiring", "slots"),
    "bad speculation": Ratio("topdown-bad-spec", "slots"),
    "frontend bound": Ratio("topdown-fe-bound", "slots"),
    "backend bound": Ratio("topdown-be-bound", "slots"),
}


def _per_second(amount: float | None, activity: ProcessActivity) -> float | None:
    return None if amount is None or activity.interval <= 0 else amount / activity.interval


_PROC_METRICS: Mapping[
    str, tuple[Callable[[ProcessActivity], float | None], Callable[[float | None], str]]
] = {
    "run-queue wait": (lambda process: process.run_queue_length, tracks.cpu_text),
    "read/write calls": (lambda process: _per_second(process.io.calls, process), integer_text),
    "read/write bytes": (lambda process: _per_second(process.io.total_bytes, process), size_text),
    "disk read": (lambda process: _per_second(process.io.disk_read_bytes, process), size_text),
}
_MACHINE_METRICS: Mapping[
    str, tuple[Callable[[MachineActivity], float], Callable[[float | None], str]]
] = {
    "context-switches": (lambda machine: machine.context_switch_rate, integer_text),
    "forks": (lambda machine: machine.fork_rate, integer_text),
    "disk read": (lambda machine: machine.disk_read_rate, size_text),
    "disk written": (lambda machine: machine.disk_write_rate, size_text),
    "swap-ins": (lambda machine: machine.swap_in_rate, integer_text),
}


def counter_tracks(state: RunState, start: float, label: str | None) -> Iterator[Track]:
    """Yield the rows of the pane since ``start``, for one process or for all."""
    unsupported = state.counters.unsupported
    rates = {
        event: time_series.counter_rate(state, event, start, label)
        for event in state.counters.events
        if event not in unsupported
    }
    for event, points in rates.items():
        yield Track(event, _clock_text if event.endswith("-clock") else integer_text, points)
        for name, ratio in RATIOS.items():
            if ratio.numerator == event and ratio.denominator in rates:
                yield Track(name, ratio.show, _divided(points, rates[ratio.denominator]))
    if state.cluster.fdatasyncs:
        yield Track("fdatasync", integer_text, time_series.fdatasync_rate(state, start, label))
    if state.info.is_machine:
        for name, (of_machine, show) in _MACHINE_METRICS.items():
            if name not in rates:
                yield Track(name, show, time_series.machine_metric(state, of_machine, start))
    elif state.activity.processes:
        for name, (metric, show) in _PROC_METRICS.items():
            yield Track(name, show, time_series.activity_metric(state, metric, start, label))


def is_estimate(state: RunState, name: str, label: str | None) -> bool:
    """Return whether perf scaled a row's events, because they had to share a hardware counter."""
    ratio = RATIOS.get(name)
    events = (name,) if ratio is None else (ratio.numerator, ratio.denominator)
    labels = time_series.shown_labels(state, state.counters.labels, label)
    readings = (state.counters.last(target, event) for target in labels for event in events)
    return any(
        reading.running < MIN_SHARE_NOT_MULTIPLEXED
        for reading in readings
        if reading is not None and reading.value is not None
    )


def _clock_text(ms_per_second: float | None) -> str:
    return tracks.cpu_text(None if ms_per_second is None else ms_per_second / _MS_PER_SECOND)


def _divided(numerators: Points, denominators: Points) -> Points:
    denominator_at = dict(denominators)
    quotients: list[tuple[float, float | None]] = []
    for time, numerator in numerators:
        denominator = denominator_at.get(time)
        is_known = numerator is not None and denominator
        quotients.append((time, numerator / denominator if is_known else None))  # type: ignore[operator]
    return quotients


class PerfStatPane(LiveTable[Track]):
    """A row for each counter. A wide pane also has a column for each process."""

    NAME = "perf stat"
    COLLECTORS = ("perf_stat",)
    DEFAULT_CSS = "PerfStatPane { padding: 0 1; scrollbar-size-vertical: 0; }"
    SORTABLE = False
    sort_key = None

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self._start = self._end = viewer.state.newest
        self._tracks_by_target: dict[str, dict[str, Track]] = {}

    @override
    def data_revision(self) -> object:
        return self.state.newest, self._viewer.label, self._viewer.scope

    @override
    def update_data(self) -> None:
        self._start, self._end = tracks.shown_time(self._viewer)
        self._tracks_by_target = {}
        self.update_items(list(counter_tracks(self.state, self._start, self._viewer.label)))

    @override
    def collector_warning(self) -> str:
        counting, sampling = map(self.state.health, ("perf_stat", "perf_record"))
        if counting.health is sampling.health is Health.UNAVAILABLE:
            return ""  # The diagnosis pane says why perf does not work.
        return super().collector_warning()

    @override
    def status_labels(self) -> Sequence[Label]:
        return [text_label("per second" if tracks.is_live(self._viewer) else "avg per second")]

    @override
    def footer_labels(self) -> Sequence[Label]:
        unsupported = self.state.counters.unsupported
        if "cycles" in unsupported:
            return [text_label("no hardware counters")]
        if unsupported:
            return [text_label(safe_text(f"not supported: {', '.join(unsupported)}"))]
        return []

    @property
    @override
    def has_titles(self) -> bool:
        return bool(self._target_columns())

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        return [*self._fixed_columns(), *self._target_columns(), self._trend_column(5)]

    def _fixed_columns(self) -> list[ColumnLayout]:
        name_width = max((len(track.name) for track in self.items), default=1)
        return [
            ColumnLayout("name", "", name_width, align_right=False),
            ColumnLayout("value", "all", _VALUE_WIDTH),
        ]

    def _trend_column(self, width: int) -> ColumnLayout:
        return ColumnLayout("trend", "", width, rank=1, align_right=False, grow=1)

    def _target_columns(self) -> list[ColumnLayout]:
        """Return a column per process, but only if all fit; a subset would be misleading."""
        state = self.state
        labels = time_series.shown_labels(state, state.counters.labels, self._viewer.label)
        labels = [label for label in labels if label in state.targets]
        if not 2 <= len(labels) <= self.inner_width // _VALUE_WIDTH:
            return []
        columns = []
        for label in labels:
            title = clip_middle(safe_text(label), _MAX_TARGET_WIDTH)
            columns.append(
                ColumnLayout(f"target {label}", title, max(_VALUE_WIDTH, len(title)), rank=2)
            )
        wanted = [
            *self._fixed_columns(),
            *columns,
            self._trend_column(_MIN_TREND_WIDTH_BESIDE_TARGETS),
        ]
        return columns if len(fit_columns(wanted, self.inner_width)) == len(wanted) else []

    @override
    def identity(self, item: Track) -> str:
        return item.name

    @override
    def row(self, item: Track) -> Row:
        row = {
            "name": Cell(safe_text(item.name), "dim"),
            "value": Cell(self._value_text(item, self._viewer.label), "bold"),
            "trend": Cell("", draw=partial(trend, item.points, self._start, self._end, "counter")),
        }
        for column, _ in self._column_widths:
            if column.key.startswith("target "):
                label = column.key.removeprefix("target ")
                row[column.key] = Cell(self._value_text(self._track_of(label, item.name), label))
        return row

    @override
    def item_lines(self, item: Track, has_cursor: bool, width: int) -> list[Strip]:
        """Draw the sparkline over several lines if the pane is maximized."""
        height = (self.size.height - self.header_height) // len(self.shown)
        last_column, cells = self._column_widths[-1]
        if height < 2 or last_column.key != "trend":
            return super().item_lines(item, has_cursor, width)
        numbers = trend_values(item.points, self._start, self._end, cells)
        top = _HEADROOM * max((number or 0.0 for number in numbers), default=0.0)
        *upper, lowest = block_columns(numbers, height, top)
        rows = [{"trend": Cell(text, "counter")} for text in upper]
        rows.append(self.row(item) | {"trend": Cell(lowest, "counter")})
        return [self._row_strip(row, False, width) for row in rows]

    def _track_of(self, label: str, name: str) -> Track:
        if label not in self._tracks_by_target:
            is_live = tracks.is_live(self._viewer)
            start = self._end - time_series.MAX_SLOWED_AGE_SECONDS if is_live else self._start
            target_tracks = counter_tracks(self.state, start, label)
            self._tracks_by_target[label] = {track.name: track for track in target_tracks}
        return self._tracks_by_target[label][name]

    def _value_text(self, track: Track, label: str | None) -> str:
        if self.state.info.has_cluster and not self.state.targets:
            return MISSING
        value = tracks.shown_value(track, self._viewer)
        if value is not None and is_estimate(self.state, track.name, label):
            return f"~{track.show(value)}"
        return track.show(value)
