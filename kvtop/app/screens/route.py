"""The screens of one route: where its time goes, and its flamegraph."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import ClassVar, override

from msgspec.structs import replace
from textual.app import ComposeResult

from kvtop.analysis.requests.table import RouteTable
from kvtop.app.screens.base import PaneScreen, ProfileScreen
from kvtop.app.screens.flamegraph_base import GraphScreen
from kvtop.app.screens.requests import RequestsScreen
from kvtop.diagnosis.wording.rows import row_phrase
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.model.profile.tree import Groups
from kvtop.util.sanitize import safe_text
from kvtop.widgets.diagnosis import RouteDiagnosisPane
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.key_bar import KeyBar, KeyHint
from kvtop.widgets.keys import Key
from kvtop.widgets.requests.route_table import RouteTablePane
from kvtop.widgets.samples import open_label
from kvtop.widgets.time_labels import time_text

_MICROSECONDS_PER_SECOND = 1e6


class RouteScreen(PaneScreen):
    """Shows where a route's time goes, below the diagnosis of that route if there is one."""

    FOOTER_LABELS: ClassVar[dict[str, str]] = {
        "f": "flamegraph",
        "r": "slowest",
        "s": "",
        "tab": "",
    }
    DEFAULT_CSS = """
    RouteScreen {
        & > RouteDiagnosisPane { height: 25%; min-height: 3; max-height: 7; }
        & > RouteTablePane { height: 1fr; }
    }
    """
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, route: str) -> None:
        super().__init__(viewer)
        self.pane = self.table = RouteTablePane(viewer, route)
        self.diagnosis = RouteDiagnosisPane(viewer, route)

    @override
    def compose(self) -> ComposeResult:
        yield self.diagnosis
        yield self.table
        yield KeyBar()

    @override
    def refresh_data(self) -> None:
        self.diagnosis.refresh_data()
        self.table.refresh_data()
        self.show_hints()

    def on_live_table_cursor_moved(self) -> None:
        """Update the footer, which offers the source only for a row that has a function."""
        self.show_hints()

    @override
    def footer_label(self, key: Key) -> str:
        if key.key == "enter":
            function = self.table.function
            return "" if function is None else open_label(function.frame)
        if key.label == "r" and not self.state.requests.has_routes:
            return ""  # Polling does not see individual requests.
        return super().footer_label(key)

    @override
    def hints(self) -> list[KeyHint]:
        """Return the key hints, ranked so that r (slowest requests) stays in a narrow footer."""
        ranks = {"r": 0, "f": 1}
        return [replace(hint, rank=ranks.get(hint.key, hint.rank)) for hint in super().hints()]

    @override
    def open_selection(self) -> None:
        self.table.open_selection()

    @override
    def back(self) -> None:
        if self.table.pattern is not None:
            self.table.set_filter(None)
        else:
            self.dismiss()

    @override
    def narrowed(self, name: str) -> ProfileScreen | None:
        if name == "flamegraph":
            return RouteGraphScreen(self.viewer, self.table.route, self.table.table)
        return RequestsScreen(self.viewer, self.table.route) if name == "requests" else None


class RouteGraphScreen(GraphScreen):
    """A still flamegraph of one route, in which the total width is the route's mean latency."""

    KEYS: ClassVar[tuple[Key, ...]] = (
        GraphScreen.KEYS[0],
        Key("g", "group", "Group the stacks by the rows of the route's table", "group", rank=4),
    )
    FOOTER_LABELS: ClassVar[dict[str, str]] = {"space": "", "[ ]": ""}

    def __init__(self, viewer: RunViewer, route: str, table: RouteTable) -> None:
        super().__init__(viewer)
        self.route = route
        self.scope = viewer.scope
        self._window = time_text(self.state, viewer.scope)
        self._by_row = _microseconds_by_row(table, self.state.table)
        self._is_grouped = True
        self.flamegraph.unit = "us"
        self.flamegraph.empty_message = "This route has no requests in this time window."

    def counts(self) -> dict[int, int]:
        """Return the mean microseconds per request by stack ID, with hidden frames included."""
        return merge_counts(self._by_row.values())

    @override
    def rebuild(self) -> None:
        self.flamegraph.set_title(f"Flamegraph · {self.route}")
        groups = self._by_row if self._is_grouped else {"": self.counts()}
        self.show_groups(self.flamegraph, groups, ["wall clock per request", self._window])
        self.arrange_panes()

    def action_group(self) -> None:
        """Toggle whether the stacks are grouped by the rows of the route's table."""
        self._is_grouped = not self._is_grouped
        self.rebuild()


def _microseconds_by_row(table: RouteTable, stacks: StackTable) -> Groups:
    """Return the mean microseconds of each table row, divided among the row's stacks.

    Each row is scaled separately, because rows differ in how often they were sampled.
    """
    groups = defaultdict[str, Counter[int]](Counter)
    for row in table.rows:
        samples = row.stacks or {stacks.stack_id([]): 1}
        per_sample = _MICROSECONDS_PER_SECOND * row.times.mean / sum(samples.values())
        weights = Counter({stack: round(count * per_sample) for stack, count in samples.items()})
        groups[safe_text(row_phrase(row, with_count=False))] += weights
    return groups
