"""The processes pane: one row for each process of the target."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain
from typing import ClassVar, override

from kvtop.model.events import FROZEN, ProcessUsage
from kvtop.util.formatting import integer_text, plural, size_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets import tracks
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.time_axis import shown_axis
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.glyphs import sparkline
from kvtop.widgets.toolkit.line import Span
from kvtop.widgets.toolkit.plot import Track
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, value_cell, widened

_MIN_TREND_TOP_CORES = 0.25
"""A minimum for the sparklines' scale, so that idle processes do not look busy."""
_MIN_CORES_OF_RUNNING_PROCESS = 0.5
"""The CPU usage, in cores, at which a process is shown as running even if its main thread
sleeps."""
_ALARMING_STATES = frozenset(("stopped", FROZEN, "zombie", "dead", "tracing-stop", "exited"))


class TargetTable(LiveTable[str]):
    """A table whose items are the labels of processes. Enter limits all views to one of them."""

    DEFAULT_CSS = "TargetTable { padding: 0 1; }"

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self.viewer = viewer
        self._axis = shown_axis(viewer)
        self._cpu: dict[str, Track] = {}
        self._trend_top = _MIN_TREND_TOP_CORES
        """The top of the sparklines' scale, in cores. All rows share the scale, so that they can be
        compared."""

    @override
    def identity(self, item: str) -> str:
        return item

    def rows_needed(self) -> int:
        """Return the height needed for all rows, the column titles and any warnings."""
        return 1 + max(1, len(self.items)) + len(self.warning_lines())

    def usage(self, label: str) -> ProcessUsage | None:
        """Return a process's latest /proc reading, or None if there is none for its current PID."""
        usage, target = self.state.processes.usage.get(label), self.state.targets.get(label)
        if usage is None or target is None or usage.pid != target.pid:
            return None
        return usage

    def read_cpu_usage(self, labels: Iterable[str], are_nodes: bool = False) -> None:
        """Read the CPU usage of these processes for `cpu_cores` and `usage_cells`."""
        self._axis = shown_axis(self.viewer)
        start = self._axis.first_reading
        track_of = tracks.node_cpu if are_nodes else tracks.own_cpu
        self._cpu = {label: track_of(self.state, start, label) for label in labels}
        all_points = chain.from_iterable(track.points for track in self._cpu.values())
        self._trend_top = max([_MIN_TREND_TOP_CORES, *(cores or 0.0 for _, cores in all_points)])

    def cpu_cores(self, label: str) -> float | None:
        """Return a process's CPU usage in cores, or None if it was not measured.

        In a live view, the result is also None if the process is not running.
        """
        if self.usage(label) is None and tracks.is_live(self.viewer):
            return None
        return tracks.shown_value(self._cpu[label], self.viewer)

    def usage_cells(self, label: str, trend_style: str) -> Row:
        """Return a process's cells: ``name``, ``cpu``, ``trend``, ``run_queue`` and ``rss``."""
        usage = self.usage(label)
        wait_percent = None if usage is None else self.state.activity.run_queue_percent(usage.pid)
        return {
            "name": Cell(safe_text(label), "accent bold" if label == self.viewer.label else "bold"),
            "cpu": value_cell(tracks.cpu_text, self.cpu_cores(label)),
            "trend": Cell("", draw=partial(self._cpu_graph, self._cpu[label], trend_style)),
            "run_queue": value_cell(
                tracks.cpu_text, None if wait_percent is None else wait_percent / 100
            ),
            "rss": value_cell(size_text, None if usage is None else usage.rss),
        }

    def _cpu_graph(self, track: Track, style: str, width: int) -> list[Span]:
        return [(sparkline(self._axis.values(track, width), self._trend_top), style)]

    def filter_label(self) -> Label:
        """Return the border label for the Enter key: "only this" or "show all"."""
        is_limited = self.chosen is not None and self.chosen == self.viewer.label
        return key_label("enter", "show all" if is_limited else "only this", "app.open_selection")

    @override
    def open_selection(self) -> None:
        """Limit all views to the selected process, or show all if it is already the only one."""
        self.viewer.set_label(None if self.chosen == self.viewer.label else self.chosen)


class ProcessesPane(TargetTable):
    """A table of the profiled processes. Top-level processes stay listed after they exit."""

    NAME = "Processes"
    COLLECTORS = ("activity",)
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("name", "process", 12, align_right=False, descending=False, clip_middle=True),
        ColumnLayout("state", "state", 10, rank=1, align_right=False, descending=False),
        ColumnLayout("cpu", "CPU", 5),
        ColumnLayout("trend", "", 8, rank=3, align_right=False, grow=1),
        ColumnLayout("run_queue", "run queue", 9, rank=4),
        ColumnLayout("rss", "RSS", 7, rank=2),
        ColumnLayout("threads", "threads", 7, rank=5),
        ColumnLayout("command", "command", 24, rank=6, align_right=False, grow=4, descending=False),
    )

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self._root_commands: dict[str, str] = {}

    @override
    def data_revision(self) -> object:
        viewer = self.viewer
        return self.state.newest, tuple(self.state.targets), viewer.label, viewer.scope

    @override
    def update_data(self) -> None:
        targets = self.state.targets
        roots = (target for target in self.state.all_targets.values() if target.parent is None)
        self._root_commands |= {target.label: target.command for target in roots}
        labels = [*targets, *(label for label in self._root_commands if label not in targets)]
        self.read_cpu_usage(labels)
        # Keep the order stable if all rows fit. Otherwise, put the busiest first.
        if self.sort_key is None and 0 < self.size.height - self.header_height < len(labels):
            labels.sort(key=lambda label: -(self.cpu_cores(label) or 0.0))
        self.update_items(labels)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        name, *others = self.COLUMNS
        return [widened(name, map(safe_text, self.items)), *others]

    @override
    def status_labels(self) -> Sequence[Label]:
        labels = []
        if len(self.state.targets) > 1:
            labels.append(text_label(plural(len(self.state.targets), "process", "processes")))
        if self.state.requests.are_seen_by_kernel:
            labels.append(key_label("P", "requests", "screen.toggle_processes"))
        return labels

    @override
    def footer_labels(self) -> Sequence[Label]:
        return [self.filter_label()] if self.has_focus and len(self.items) > 1 else []

    @override
    def row(self, item: str) -> Row:
        usage, target = self.usage(item), self.state.targets.get(item)
        state = self._state(item, usage)
        command = self._root_commands.get(item, "") if target is None else target.command
        is_alarming = state in _ALARMING_STATES and not self.state.command_succeeded
        return self.usage_cells(item, "first") | {
            "state": Cell(state, "bad" if is_alarming else "dim"),
            "threads": value_cell(integer_text, None if usage is None else usage.threads),
            "command": Cell(safe_text(command), "dim"),
        }

    def _state(self, label: str, usage: ProcessUsage | None) -> str:
        if label not in self.state.targets:
            return "exited"
        if usage is None:
            return ""
        # The kernel's state is that of the main thread, which may only wait for the others.
        is_busy = (self.cpu_cores(label) or 0.0) >= _MIN_CORES_OF_RUNNING_PROCESS
        return "running" if is_busy and usage.status == "sleeping" else usage.status
