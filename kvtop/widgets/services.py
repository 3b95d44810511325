"""The services pane: what each service of the machine uses, and its hottest function."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import ClassVar, override

from msgspec.structs import replace
from textual.geometry import Region
from textual.strip import Strip

from kvtop.analysis import services
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.diagnosis.model import Finding
from kvtop.model.events import MACHINE_COLLECTOR, MachineActivity, ServiceActivity
from kvtop.util.formatting import MISSING, count, plural, size_text
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern
from kvtop.widgets import tracks
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import function_name, location, shown_profile
from kvtop.widgets.toolkit.border import Label, key_label, text_label, value_label
from kvtop.widgets.toolkit.line import Span, clip, fit, shorten, width_of
from kvtop.widgets.toolkit.plot import trend
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, widened

_MIN_SHOWN_CORES = 0.005
_MIN_SHOWN_RATE = 1e3
_MIN_TREND_TOP_CORES = 1.0
_MAX_NAME_WIDTH_IN_FRAME = 30
_SORT_VALUES: Mapping[str, Callable[[ServiceActivity], float | str]] = {
    "name": lambda activity: activity.service.name.lower(),
    "pid": lambda activity: activity.service.pid,
    "processes": lambda activity: len(activity.service.pids),
    "ports": lambda activity: min(activity.service.ports, default=1 << 16),
    "memory": lambda activity: activity.memory,
    "disk": lambda activity: activity.disk_rate,
    "network": lambda activity: activity.tcp_rate,
    "starts": lambda activity: activity.start_rate,
    "throttled": lambda activity: activity.throttled_share,
    "container": lambda activity: activity.service.container or "~",
    "unit": lambda activity: activity.service.unit or "~",
    "user": lambda activity: activity.service.user,
    "command": lambda activity: activity.service.shown_command,
}
_SORT_ORDER = "cpu", "memory", "disk", "network", "name"


class ServicesPane(LiveTable[ServiceActivity]):
    """A table of the machine's services. Enter attaches to the selected service.

    By default, the services that the diagnosis names come first, followed by the busiest.
    """

    NAME = "Services"
    COLLECTORS = (MACHINE_COLLECTOR,)
    DEFAULT_CSS = "ServicesPane { padding: 0 1; }"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("u", "next_order", "Sort by CPU, memory, disk, network or name", "sort", rank=2),
    )
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout(
            "name", "  service", 16, align_right=False, descending=False, clip_middle=True
        ),
        ColumnLayout(
            "container", "container", 16, align_right=False, descending=False, clip_middle=True
        ),
        ColumnLayout("pid", "PID", 7, rank=6, descending=False),
        ColumnLayout("processes", "procs", 5, rank=2),
        ColumnLayout("ports", "ports", 6, rank=1, align_right=False, descending=False),
        ColumnLayout("cpu", "CPU", 5),
        ColumnLayout("trend", "", 8, rank=8, align_right=False),
        ColumnLayout("memory", "memory", 7),
        ColumnLayout("disk", "disk", 8, rank=1),
        ColumnLayout("network", "network", 8, rank=4),
        ColumnLayout("starts", "new/s", 5, rank=3),
        ColumnLayout("throttled", "throttled", 9, rank=3),
        ColumnLayout("function", "hottest function", 28, rank=5, align_right=False, grow=2),
        ColumnLayout("unit", "unit", 17, rank=7, align_right=False, descending=False),
        ColumnLayout("user", "user", 8, rank=9, align_right=False, descending=False),
        ColumnLayout(
            "command", "command", 30, rank=10, align_right=False, grow=3, descending=False
        ),
    )

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self.machine = MachineActivity(0.0, 0.0, 0.0, 0)
        """The whole machine's usage, with rates averaged over the time window. Its ``interval`` is
        0 until the first reading arrives.
        """
        self._accused: list[int] = []
        self._seen_columns: set[str] = set()
        """The keys of the optional columns that have had a value so far. These columns stay
        visible, so that the layout does not jump."""
        self._stacks: Mapping[int, list[Mapping[int, int]]] = {}
        self._functions: dict[int, AppFunction | None] = {}
        self._cpu_points: dict[int, dict[float, float]] = {}
        self._times: list[float] = []
        self._painted_choice: ServiceActivity | None = None
        """The service that was under the cursor when the table was last painted, or None if the
        user has changed the selection since then."""

    @override
    def data_revision(self) -> object:
        viewer, intervals = self._viewer, self.state.activity.machine
        self._accused = _accused_pids(viewer.session.diagnosis(viewer.scope).findings)
        return intervals[-1].time if intervals else None, viewer.scope, self._accused

    @override
    def update_data(self) -> None:
        start, end = tracks.shown_time(self._viewer)
        activities = self._read_intervals(start, end)
        rank = {pid: index for index, pid in reversed(list(enumerate(self._accused)))}
        activities.sort(key=lambda activity: rank.get(activity.service.pid, len(rank)))
        self._note_columns(activities)
        self._stacks = services.stacks_by_process(shown_profile(self._viewer))
        self._functions = {}
        self.update_items(activities)

    def _read_intervals(self, start: float, end: float) -> list[ServiceActivity]:
        intervals = services.activity_between(self.state, start, end)
        self._times = [interval.time for interval in intervals]
        self._cpu_points = {}
        for interval in intervals:
            for activity in interval.services:
                if activity.cpu_cores:
                    points = self._cpu_points.setdefault(activity.service.pid, {})
                    points[interval.time] = activity.cpu_cores
        if not intervals:
            return []
        self.machine = services.mean_activity(self.state, intervals)
        return list(self.machine.services)

    def _note_columns(self, activities: Sequence[ServiceActivity]) -> None:
        has_value = {
            "network": any(activity.tcp_rate >= _MIN_SHOWN_RATE for activity in activities),
            "starts": any(activity.start_rate >= 1 for activity in activities),
            "throttled": any(activity.throttled_share for activity in activities),
            "container": any(activity.service.container for activity in activities),
            "unit": any(activity.service.unit for activity in activities),
        }
        self._seen_columns |= {key for key in has_value if has_value[key]}

    def rows_needed(self) -> int:
        """Return the number of lines that the header and all rows need."""
        return self.header_height + max(1, len(self.items))

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        name, *others = self.COLUMNS
        optional = {"container", "network", "starts", "throttled", "unit"}
        hidden = optional - self._seen_columns - {self.sort_key}
        name = replace(widened(name, ["x" * (self.inner_width // 5)]), grow=1)
        return [name, *(column for column in others if column.key not in hidden)]

    @override
    def identity(self, item: ServiceActivity) -> Hashable:
        return item.service.pid

    @override
    def filter_text(self, item: ServiceActivity) -> str:
        service = item.service
        ports = " ".join(f":{port}" for port in service.ports)
        words = (
            service.name,
            service.shown_command,
            service.user,
            service.unit,
            service.container,
            ports,
        )
        return f"{' '.join(words)} {service.pid}"

    @override
    def sort_value(self, item: ServiceActivity, key: str) -> float | str | None:
        return _SORT_VALUES[key](item) if key in _SORT_VALUES else item.cpu_cores

    @override
    def row(self, item: ServiceActivity) -> Row:
        service = item.service
        is_accused = service.pid in self._accused
        is_busy = item.cpu_cores >= _MIN_SHOWN_CORES
        name = f"{'▲' if is_accused else ' '} {safe_text(service.name)}"
        starts = item.start_rate
        throttled = f"at {tracks.cpu_text(item.quota_cores)}" if item.throttled_share else ""
        return {
            "name": Cell(name, "warn bold" if is_accused else "bold" if is_busy else ""),
            "pid": Cell(str(service.pid), "dim"),
            "processes": Cell(f"{len(service.pids):,}", "" if len(service.pids) > 1 else "dim"),
            "ports": Cell(" ".join(map(str, service.ports)), "counter"),
            "cpu": Cell(tracks.cpu_text(item.cpu_cores), "bold" if is_busy else "dim"),
            "trend": Cell("", draw=partial(self._trend, service.pid)),
            "memory": Cell(size_text(item.memory) if item.memory else ""),
            "disk": _rate_cell(item.disk_rate, item.has_io),
            "network": _rate_cell(item.tcp_rate, item.has_io),
            "starts": Cell(count(round(starts)) if starts >= 1 else ""),
            "throttled": Cell(throttled, "bad"),
            "function": Cell("", draw=partial(self._function_spans, item)),
            "container": Cell(safe_text(service.container)),
            "unit": Cell(safe_text(service.unit), "dim"),
            "user": Cell(safe_text(service.user), "dim"),
            "command": Cell(safe_text(service.shown_command), "dim"),
        }

    def _trend(self, pid: int, width: int) -> list[Span]:
        cores = self._cpu_points.get(pid)
        if cores is None:
            return [(" " * width, "")]
        points = [(time, cores.get(time, 0.0)) for time in self._times]
        return trend(points, *tracks.shown_time(self._viewer), "first", width, _MIN_TREND_TOP_CORES)

    def _function_spans(self, item: ServiceActivity, width: int) -> list[Span]:
        pid = item.service.pid
        if pid not in self._functions:
            stacks = services.stacks_of(item, self._stacks)
            self._functions[pid] = services.hottest_function(self.state.table, stacks)
        if (function := self._functions[pid]) is None:
            return [(" " * width, "")]
        name = shorten(function_name(self.state.table, function.frame), width)
        room = width - width_of(name)
        place = f" {location(self._viewer, function.frame_with_line)}"
        return [(name, "app"), (fit(place if clip(place, room) == place else "", room), "dim")]

    @override
    def status_labels(self) -> Sequence[Label]:
        if not self.items:
            return []
        processes = sum(len(activity.service.pids) for activity in self.items)
        labels = [
            text_label(plural(len(self.items), "service")),
            value_label("kvtop itself", tracks.cpu_text(self.machine.own_cores), "dim"),
        ]
        labels.insert(1, text_label(plural(processes, "process", "processes")))
        if self.pattern is not None:
            labels.insert(0, text_label(safe_text(f"/{self.pattern.pattern}"), "accent"))
        return labels

    @override
    def footer_labels(self) -> Sequence[Label]:
        if not self.has_focus:
            return []
        labels = [key_label("/", "search", "app.search"), key_label("u", "sort", "next_order")]
        if self.chosen is not None and self._viewer.offers("attach"):
            name = clip(safe_text(self.chosen.service.name), _MAX_NAME_WIDTH_IN_FRAME)
            labels.insert(0, key_label("enter", f"attach to {name}", "app.open_selection"))
        return labels

    def action_next_order(self) -> None:
        """Sort by the next column in the cycle, or return to the default order after the last."""
        current = self.sort_key if self.sort_key in _SORT_ORDER else _SORT_ORDER[0]
        following = _SORT_ORDER[(_SORT_ORDER.index(current) + 1) % len(_SORT_ORDER)]
        if following == _SORT_ORDER[0]:
            self.sort_key = None
            self.update_items(self.items)
        else:
            self.sort_key = following
            self.descending = following == "name"  # `sort_by` reverses it.
            self.sort_by(following)
        self.select(None)
        self.scroll_home(animate=False)
        self.redraw()

    @override
    def render_lines(self, crop: Region) -> list[Strip]:
        self._painted_choice = self.chosen
        return super().render_lines(crop)

    @override
    def move_cursor_to(self, index: int) -> None:
        self._painted_choice = None
        super().move_cursor_to(index)

    @override
    def select(self, identity: Hashable | None) -> None:
        self._painted_choice = None
        super().select(identity)

    @override
    def set_filter(self, pattern: Pattern | None) -> None:
        self._painted_choice = None
        super().set_filter(pattern)

    @override
    def open_selection(self) -> None:
        """Attach to the service that was under the cursor when the table was last painted.

        New data may have reordered the rows since then.
        """
        if (choice := self._painted_choice or self.chosen) is not None:
            self._viewer.attach(choice.service)


def _accused_pids(findings: Sequence[Finding]) -> list[int]:
    return [finding.pid for finding in findings if finding.pid]


def _rate_cell(bytes_per_second: float, is_visible: bool) -> Cell:
    if not is_visible:
        return Cell(MISSING, "dim")
    return Cell(f"{size_text(bytes_per_second)}/s" if bytes_per_second >= _MIN_SHOWN_RATE else "")
