"""The dashboard of a program or a command."""

from __future__ import annotations

from collections.abc import Iterator
from typing import override

from kvtop.app.screens.dashboard import DashboardPane, DashboardScreen
from kvtop.widgets.cluster.nodes import MembersPane
from kvtop.widgets.cluster.perf_panes import SyncsStatPane
from kvtop.widgets.interfaces import RunViewer


class ProgramScreen(DashboardScreen):
    """The dashboard of a program. Processes that form a cluster are listed as cluster members."""

    PERF_STAT = SyncsStatPane

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.members = MembersPane(viewer)

    @override
    def _table_panes(self) -> Iterator[DashboardPane]:
        yield from (self.routes, self.targets, self.members, self.output)

    @override
    def _requests_or_targets(self) -> DashboardPane:
        if not self.state.cluster.is_undescribed:
            return super()._requests_or_targets()
        return self.routes if self.state.requests.has_routes and self._is_toggled else self.members
