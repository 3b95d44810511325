"""The pane with the counts of ``perf stat`` per second.

``event_lines`` makes a line for each event, with its rate for each target, and for each ratio, such
as instructions per cycle (IPC). `Counters` shows them as a table with a column for each target.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from textual.strip import Strip

from kvtop.events import Role
from kvtop.profile.ring import host_of
from kvtop.state.run_state import Store
from kvtop.util.formatting import MISSING, count, digits3
from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.line import clip_middle, wrap
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row, fit_columns
from kvtop.widgets.viewer import RunViewer

ALL_TARGETS = "all"
_MAX_AGE_IN_INTERVALS = 3.5
_MIN_FIGURE_WIDTH = 6
_EVENT_WIDTH = 16
_MAX_TARGET_WIDTH = 16
_TITLES = {
    "context-switches": "switches",
    "cpu-migrations": "migrations",
    "page-faults": "page faults",
}


class Ratio(NamedTuple):
    part: str
    whole: str
    percent: bool = True


RATIOS = {
    "IPC": Ratio("instructions", "cycles", percent=False),
    "cache-miss rate": Ratio("cache-misses", "cache-references"),
    "branch-miss rate": Ratio("branch-misses", "branches"),
    # Intel's top-down method, level 1: pipeline slots by what became of them.
    "retiring": Ratio("topdown-retiring", "slots"),
    "bad speculation": Ratio("topdown-bad-spec", "slots"),
    "frontend bound": Ratio("topdown-fe-bound", "slots"),
    "backend bound": Ratio("topdown-be-bound", "slots"),
}


class CounterLine(NamedTuple):
    """An event and how often it came in a second for each target, None where unknown.

    For the ``shared`` targets it was on the hardware only for a part of the time, so perf scaled
    the figure.
    """

    event: str
    values: Mapping[str, float | None]
    shared: frozenset[str] = frozenset()

    def texts(self) -> Iterator[tuple[str, str]]:
        """The text for each target; clocks count ms, so that their rate is shown in % of a core."""
        ratio = RATIOS.get(self.event)
        for label, value in self.values.items():
            if value is None:
                yield label, MISSING
                continue
            if self.event.endswith("-clock"):
                text = f"{digits3(value / 10)}%"
            elif ratio is not None:
                text = digits3(100 * value) + "%" if ratio.percent else digits3(value)
            else:
                text = count(value)
            yield label, f"~{text}" if label in self.shared else text


def event_lines(store: Store, labels: Sequence[str]) -> Iterator[CounterLine]:
    """The events that this machine counts; after each event the ratios that begin with it."""
    hidden = store.counters.unsupported
    lines = {
        event: _event_line(store, labels, event)
        for event in store.counters.events
        if event not in hidden
    }
    for event, line in lines.items():
        yield line
        for name, ratio in RATIOS.items():
            if ratio.part == event and (whole := lines.get(ratio.whole)) is not None:
                values = {
                    label: _divide(part, whole.values[label]) for label, part in line.values.items()
                }
                yield CounterLine(name, values, line.shared | whole.shared)


def _divide(part: float | None, whole: float | None) -> float | None:
    return part / whole if part is not None and whole else None


def _event_line(store: Store, labels: Iterable[str], event: str) -> CounterLine:
    newest, values, shared = store.counters.time, dict[str, float | None](), set[str]()
    # A cluster without nodes has no rates; a command that has ended keeps its last ones.
    is_down = store.info.has_cluster and not store.targets
    for label in labels:
        last = store.counters.last(label, event)
        values[label] = None
        if last is None or last.value is None or last.interval <= 0 or is_down:
            continue
        if (newest or last.time) - last.time < _MAX_AGE_IN_INTERVALS * last.interval:
            values[label] = last.value / last.interval
            if last.running < 0.99:
                shared.add(label)
    known = [value for value in values.values() if value is not None]
    return CounterLine(
        event, {ALL_TARGETS: sum(known) if known else None, **values}, frozenset(shared)
    )


class Counters(LiveTable[CounterLine]):
    """A table with a row for each event and a column for each target."""

    NAME = "Counters (perf stat)"
    COLLECTORS = ("perf_stat",)
    SORTABLE = False

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._labels: list[str] = []

    def data_revision(self) -> object:
        # The counts of a second come target by target: draw them together.
        counters = self.store.counters
        return int(counters.time or 0), len(counters.labels), bool(self.store.targets)

    def update_data(self) -> None:
        counters = self.store.counters
        # The clients of a cluster only load it, so that their counts are of no interest.
        targets = [
            label
            for label, target in self.store.targets.items()
            if target.role is not Role.CLIENT or not self.store.info.has_cluster
        ]
        live = [label for label in targets if label in counters.labels]
        self._labels = live or counters.labels
        self.update_items([*event_lines(self.store, self._labels)])

    def update_border(self) -> None:
        self.set_subtitle("per second")

    def draw(self, width: int, height: int) -> list[Strip]:
        lines, missing = super().draw(width, height), self.store.counters.unsupported
        if not missing or not self.items:
            return lines
        text = wrap(f"Not counted here: {', '.join(missing)}.", width)
        return [*lines, self.blank(), *(self.line([(line, self.style("dim"))]) for line in text)]

    def columns(self) -> Sequence[Column]:
        widest = max(
            (len(_TITLES.get(line.event, line.event)) for line in self.items), default=_EVENT_WIDTH
        )
        columns = [Column("name", "event", widest, right=False, grow=1)]
        several = len(self._labels) > 1
        if several:
            columns.append(Column(ALL_TARGETS, ALL_TARGETS, _MIN_FIGURE_WIDTH, rank=1))
        free_cells = 0 if several else self.inner_width - _EVENT_WIDTH - 2
        max_width = max(_MAX_TARGET_WIDTH, free_cells)
        of_host = Counter(map(host_of, self._labels)) if self.store.info.hosts else Counter[str]()
        for number, label in enumerate(self._labels):
            # The end of a label has the PID, which differs between equal names. The only target of
            # a host is named by the host.
            host = host_of(label)
            name = clip_middle(safe_text(host if of_host[host] == 1 else label), max_width)
            columns.append(Column(label, name, max(_MIN_FIGURE_WIDTH, len(name)), rank=2 + number))
        fits = len(fit_columns(columns, self.inner_width)) == len(columns)
        # Without room for all targets show none: some would look like all.
        return columns if fits else columns[:2]

    def identity(self, item: CounterLine) -> str:
        return item.event

    def row(self, item: CounterLine) -> Row:
        row = {"name": Cell(safe_text(_TITLES.get(item.event, item.event)))}
        for column, text in item.texts():
            style = "bold" if column == ALL_TARGETS else "dim" if text == MISSING else ""
            row[column] = Cell(text, style)
        return row
