"""The dashboard of the whole machine: its resources, and the services that use them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import override

from kvtop.app.dashboard_layout import Layout, Slot, machine_layout
from kvtop.app.screens.dashboard import DashboardPane, DashboardScreen
from kvtop.widgets.dialogs import PromptScreen
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.machine_stat import MachineStatPane
from kvtop.widgets.resources import DiskChart, MachineCpuChart, MachineMemoryChart, NetworkChart
from kvtop.widgets.services import ServicesPane


class MachineScreen(DashboardScreen):
    """The whole-machine dashboard, with a table of services and a chart for each resource."""

    PERF_STAT = MachineStatPane
    WAY_BACK = "machine"
    UNAVAILABLE_ACTIONS = "open('requests')", "open('threads')", "open('waits')"
    """The actions whose keys are hidden on the machine screen. They need all threads of a service,
    which requires attaching to it.
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.services = ServicesPane(viewer)
        self._panes: dict[Slot, DashboardPane] = {
            Slot.DIAGNOSIS: self.diagnosis,
            Slot.FIRST_CHART: MachineCpuChart(viewer, self.services),
            Slot.SECOND_CHART: MachineMemoryChart(viewer, self.services),
            Slot.DISK_CHART: DiskChart(viewer, self.services),
            Slot.NETWORK_CHART: NetworkChart(viewer, self.services),
            Slot.TARGETS: self.services,
            Slot.PERF_TOP: self.perf_top,
            Slot.SOURCE: self.source,
            Slot.PERF_STAT: self.perf_stat,
            Slot.FLAMEGRAPH: self.flamegraph,
        }

    @property
    @override
    def has_first_data(self) -> bool:
        return bool(self.state.activity.machine)

    @override
    def _all_panes(self) -> Iterator[DashboardPane]:
        yield from self._panes.values()

    @override
    def _panes_by_slot(self) -> Mapping[Slot, DashboardPane]:
        return self._panes

    @override
    def _first_focus(self) -> DashboardPane:
        return self.services

    @override
    def _lay_out(self, width: int, height: int) -> Layout:
        self.services.refresh_data()
        self._target_rows = max(self._target_rows, self.services.rows_needed())
        return machine_layout(width, height, self._target_rows)

    @override
    def _connect_charts(self, shown: Collection[DashboardPane]) -> None:
        """Do nothing. This screen's charts stand side by side, so they need no alignment."""

    @override
    def _enter_label(self) -> str:
        if self.focused is not self.services:
            return self._source_label()
        return "attach" if self.services.chosen and self.viewer.offers("attach") else ""

    @override
    def back(self) -> None:
        if self.services.pattern is None:
            super().back()
        else:
            self.services.set_filter(None)

    @override
    def search(self) -> None:
        """Search the services, unless the flamegraph or perf top has the focus."""
        if self.focused in (self.flamegraph, self.perf_top):
            super().search()
            return
        if self.maximized_slot is not None:
            self._set_maximized(Slot.TARGETS)
        self.services.focus()
        self.services.select(None)
        self.services.scroll_home(animate=False)
        self.app.push_screen(
            PromptScreen("Search", self.services.pattern, self.services.set_filter)
        )
