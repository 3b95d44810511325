"""The dashboard of a cluster: its nodes, their faults, and the store's own metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, override

from kvtop.analysis.cluster.node_figures import shows_figures
from kvtop.app.dashboard_layout import Slot
from kvtop.app.screens.dashboard import DashboardPane, DashboardScreen
from kvtop.model.events import Health
from kvtop.session.base import Controls
from kvtop.widgets.charts import ThroughputChart
from kvtop.widgets.cluster.charts import ClusterLatencyChart, ReadLatencyChart
from kvtop.widgets.cluster.nodes import ClusterPane
from kvtop.widgets.cluster.perf_panes import NodesFlamegraphPane, NodesStatPane, NodesTopPane
from kvtop.widgets.cluster.store_metrics import CallsPane, DifferencesPane
from kvtop.widgets.diagnosis import DiagnosisPane
from kvtop.widgets.dialogs import PromptScreen
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.table import LiveTable
from kvtop.workload.tuning import Tuning
lazy from kvtop.widgets.cluster.tuning import TuningScreen

_SECONDS_BETWEEN_LOOKS = 0.25
"""Seconds between checks for a change in a node's state, so that a lost quorum appears without
waiting for the next regular refresh.
"""


class ClusterScreen(DashboardScreen):
    """A dashboard that lists a cluster's nodes, with keys that act on the selected node."""

    PERF_TOP = NodesTopPane
    PERF_STAT = NodesStatPane
    FLAMEGRAPH = NodesFlamegraphPane

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.targets = self.nodes = ClusterPane(viewer)
        self.diagnosis = DiagnosisPane(viewer, self.nodes)
        self.latency, self.read_latency = ClusterLatencyChart(viewer), ReadLatencyChart(viewer)
        self._shown_nodes: object = None

    @override
    def _has_wide_targets(self) -> bool:
        return shows_figures(self.state)

    @override
    def start_watching(self, refresh: Callable[[], None]) -> None:
        self.set_interval(_SECONDS_BETWEEN_LOOKS, partial(self._show_changes, refresh))

    def _show_changes(self, refresh: Callable[[], None]) -> None:
        nodes = [
            (node.state, node.role, node.partitioned, node.disk_delay, node.hotspot)
            for node in self.state.cluster.nodes.values()
        ]
        if nodes != self._shown_nodes and not self.viewer.paused:
            self._shown_nodes = nodes
            if self.viewer.top is self:
                refresh()

    @override
    def _chart_panes(self) -> Iterator[DashboardPane]:
        yield from (self.throughput, self.cpu, self.latency, self.read_latency, self.memory)

    @override
    def _chart_without_latencies(self) -> DashboardPane:
        has_test_reads = self.state.cluster.has_test_reads
        return self.read_latency if has_test_reads else super()._chart_without_latencies()

    @override
    def _requests_or_targets(self) -> DashboardPane:
        return self.routes if self.state.requests.has_routes and self._is_toggled else self.nodes

    @override
    def _refreshed_while_hidden(self) -> Sequence[DashboardPane]:
        return [self.nodes]  # This pane selects the node that the keys and hints refer to.

    @override
    def action_fault(self, key: str) -> None:
        """Inject or undo the fault that is bound to ``key``, or say why that is not possible."""
        if (fault := self.nodes.fault_of(key)) is None:
            self.notify("The nodes have not started yet.", timeout=3)
        else:
            self.viewer.inject(fault)

    @override
    def action_tune(self) -> None:
        """Ask which setting of the store to change, and change it."""
        controls = self.viewer.session.controls
        if controls is None or controls.tuning is None:
            super().action_tune()
        else:
            self.app.push_screen(TuningScreen(controls.tuning), partial(_tune, controls))

    @override
    def _offers(self, node: object, key: Key) -> bool:
        if key.action == "tune":
            controls = self.viewer.session.controls
            return controls is not None and controls.tuning is not None
        if key.action.startswith("fault("):
            return self.nodes.offers_fault(key.key)
        return super()._offers(node, key)


class WatchedClusterScreen(ClusterScreen):
    """The dashboard of a cluster that kvtop did not start.

    If no member can be profiled, the store's own metrics replace the perf panes.
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.throughput = ThroughputChart(viewer, awaited="the nodes")
        self.differences, self.calls = DifferencesPane(viewer), CallsPane(viewer)

    @override
    def _all_panes(self) -> Iterator[DashboardPane]:
        yield from super()._all_panes()
        yield from (self.differences, self.calls)

    def _has_only_metrics(self) -> bool:
        state = self.state
        if not state.cluster.metrics or state.perf.last_time is not None:
            return False
        is_unavailable = state.health("perf_record").health is Health.UNAVAILABLE
        return is_unavailable and not state.is_perf_starting

    @override
    def _panes_by_slot(self) -> Mapping[Slot, DashboardPane]:
        panes = dict(super()._panes_by_slot())
        if self._has_only_metrics():
            del panes[Slot.SOURCE], panes[Slot.FLAMEGRAPH]
            panes |= {Slot.PERF_TOP: self.differences, Slot.PERF_STAT: self.calls}
        return panes

    @override
    def _searchable_tables(self) -> Sequence[LiveTable[Any]]:
        return *super()._searchable_tables(), self.differences, self.calls

    @override
    def search(self) -> None:
        if not self._has_only_metrics() or self.focused is self.routes:
            super().search()
            return
        table = self.calls if self.focused is self.calls else self.differences
        self.app.push_screen(PromptScreen("Search", table.pattern, table.set_filter))


def _tune(controls: Controls, tuning: Tuning | None) -> None:
    if tuning is not None:
        controls.tune(tuning)
