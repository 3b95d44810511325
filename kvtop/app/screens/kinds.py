"""Chooses the dashboard for a run."""

from __future__ import annotations

from kvtop.app.screens.cluster import ClusterScreen, WatchedClusterScreen
from kvtop.app.screens.dashboard import DashboardScreen
from kvtop.app.screens.program import ProgramScreen
from kvtop.widgets.interfaces import RunViewer
lazy from kvtop.app.screens.machine import MachineScreen


def new_dashboard(viewer: RunViewer) -> DashboardScreen:
    """Create the dashboard that suits the target: a machine, a cluster or a program."""
    info = viewer.state.info
    if info.is_machine:
        return MachineScreen(viewer)
    if info.has_cluster:
        return WatchedClusterScreen(viewer) if info.watched else ClusterScreen(viewer)
    return ProgramScreen(viewer)
