"""Runs the collectors that concern a cluster as a whole."""

from __future__ import annotations

import asyncio
import time

from kvtop.collectors.cluster.disk_space import DiskSpaceCollector
from kvtop.collectors.peers.collector import PeerCollector
from kvtop.collectors.peers.directory import PeerDirectory
from kvtop.collectors.peers.members import ConnectedMembers
from kvtop.model.state.run_state import RunState
from kvtop.session.collectors.tasks import CollectorTasks
lazy from kvtop.collectors.cluster.collector import ClusterCollector


class ClusterMonitors:
    """Polls the status pages, connections and disks of a cluster's members.

    Every live session has an instance, because any profiled program may turn out to have cluster
    peers.
    """

    def __init__(self, state: RunState, tasks: CollectorTasks) -> None:
        self._state = state
        self._tasks = tasks
        self._status: ClusterCollector | None = None
        self._peers: PeerCollector | None = None
        self._peers_task: asyncio.Task[None] | None = None

    def launch_status(self, status: ClusterCollector) -> asyncio.Task[None]:
        """Start polling the members' status pages."""
        self._status = status
        return self._tasks.launch(status)

    def launch_peers(self, members: ConnectedMembers | None = None) -> None:
        """Start polling the members' connections and disks.

        If you use `launch_status`, call it first.
        """
        describe = self._status.describe if self._status else lambda: None
        self._peers = PeerCollector(self._state, describe, members)
        self._peers_task = self._tasks.launch(self._peers)
        if known := self._status.membership if self._status else members:
            self._tasks.launch(DiskSpaceCollector(lambda: known.names_by_pid))

    def peers(self) -> PeerDirectory:
        """Return a snapshot of the members' sockets, which tells cluster peers from clients."""
        return PeerDirectory() if self._peers is None else self._peers.directory

    def keep_metrics_fresh(self) -> None:
        """Keep comparing the store's metrics with their baseline for a few more seconds.

        Without this call, they are compared only during a problem.
        """
        if self._status is not None:
            self._status.comparer.keep_fresh(time.monotonic())

    def finish(self) -> None:
        """Stop polling the members' connections."""
        if self._peers_task is not None:
            self._peers_task.cancel()
