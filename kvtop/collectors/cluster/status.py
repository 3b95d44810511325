"""Polls the status of kvtop nodes and etcd members twice per second."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.base import StatusReporter
from kvtop.model.events import Emit, Health, NodeState, NodeStatus, Role, Target, TargetsChanged
from kvtop.util.async_tasks import set_within
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.util.sanitize import safe_text
from kvtop.util.scheduler import seconds_until_tick
from kvtop.workload.etcd.api import fetch_metrics, fetch_raft_state
from kvtop.workload.etcd.api import fetch_status as fetch_member
from kvtop.workload.etcd.prometheus import Metrics, RecentQuantile, parse
from kvtop.workload.status import NodeReport, fetch_status
from kvtop.workload.supervisor.protocol import Status

_ROLES = {
    "leader": Role.LEADER,
    "follower": Role.FOLLOWER,
    "learner": Role.FOLLOWER,
    "candidate": Role.CANDIDATE,
    "pre-candidate": Role.CANDIDATE,
}
TIMEOUT = 0.8
_TURNS_TO_LISTEN, _TURN_SECONDS = 8, 0.05
"""A timeout is the node's fault only if kvtop's event loop listened for half of `TIMEOUT`."""
_MAX_MEMBER_IDS = 1000
"""A hostile server could claim a new ID in every response."""
_PROCESS_SEARCH_INTERVAL = 2.0
"""Each search reads all of /proc."""
_METRICS_INTERVAL = 2.0
"""etcd's metrics page has 150 kB, which takes a member several milliseconds to write."""


class _Node(Struct, frozen=True):
    name: str
    pid: int | None
    state: NodeState
    host: str
    port: int
    known_since: float
    partitioned: bool
    disk_delay: float
    hotspot: bool


TargetsCallback = Callable[[tuple[Target, ...]], None]
"""Called with the new targets whenever they change."""


async def follow(
    find: Callable[[], Awaitable[tuple[Target, ...]]], on_change: TargetsCallback, emit: Emit
) -> None:
    """Find the nodes' processes every few seconds, and report changes."""
    known: tuple[Target, ...] | None = None
    while True:
        targets = await find()
        if targets != known:
            emit(TargetsChanged(time.monotonic(), targets))
            if known is not None:
                on_change(targets)
            known = targets
        await asyncio.sleep(_PROCESS_SEARCH_INTERVAL)


async def _listen() -> None:
    """Return once the event loop has been responsive for long enough. A stall is only one turn."""
    for _ in range(_TURNS_TO_LISTEN):
        await asyncio.sleep(_TURN_SECONDS)


class ClusterCollector(StatusReporter):
    """Emits a NodeStatus for each node every ``interval`` seconds.

    The supervisor reports whether a process is up, paused or down (`set_process`), and the node
    itself reports the rest. A node that does not respond gets an ``error``, unless it has just been
    started.
    """

    name = "cluster"
    state_if_silent: ClassVar[NodeState | None] = None
    """The state of a node that does not respond, if there is no supervisor to report it."""

    def __init__(self, interval: float = 0.5, max_start: float = 15.0) -> None:
        self.interval, self._max_start = interval, max_start
        self._nodes: dict[str, _Node] = {}
        self._has_responded: set[tuple[str, int | None]] = set()
        self._changed = asyncio.Event()
        self._warning = ""
        """A reason why the nodes' status may be wrong, or empty."""

    def set_process(
        self,
        name: str,
        pid: int | None,
        state: NodeState,
        host: str,
        status_port: int,
        *,
        partitioned: bool = False,
        disk_delay: float = 0.0,
        hotspot: bool = False,
    ) -> None:
        """Register a node's process and its injected faults, and poll all nodes at once."""
        before = self._nodes.get(name)
        is_same = before is not None and before.pid == pid
        since = before.known_since if before is not None and is_same else time.monotonic()
        self._nodes[name] = _Node(
            name, pid, state, host, status_port, since, partitioned, disk_delay, hotspot
        )
        self._changed.set()

    async def run(self, emit: Emit) -> None:
        """Poll all nodes until cancelled."""
        while True:
            self._changed.clear()
            nodes = sorted(self._nodes.values(), key=lambda node: node.name)
            results = await asyncio.gather(*map(self._read_status, nodes))
            statuses = _with_lag([status for status in results if status is not None])
            for status in statuses:
                # Skip the result if the supervisor reported a change during the poll.
                if self._nodes[status.name] in nodes:
                    emit(status)
            if len(statuses) == len(nodes):
                self._report_health(statuses, emit)
            await set_within(self._changed, seconds_until_tick(self.interval))

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Fetch one node's status. Raises HttpError."""
        return from_report(name, await fetch_status(host, port, TIMEOUT))

    async def _read_status(self, node: _Node) -> NodeStatus | None:
        status = await self._poll_unless_stalled(node) or await self._poll_unless_stalled(node)
        if status is None:
            return None
        return replace(
            status, partitioned=node.partitioned, disk_delay=node.disk_delay, hotspot=node.hotspot
        )

    async def _poll_unless_stalled(self, node: _Node) -> NodeStatus | None:
        """Return None if the time ran out while kvtop was stalled, so that the node may be fine."""
        polled_at, listening = time.monotonic(), asyncio.create_task(_listen())
        try:
            status = await self._poll(node)
            has_timed_out = status.error and time.monotonic() - polled_at >= TIMEOUT
            return None if has_timed_out and not listening.done() else status
        finally:
            listening.cancel()

    async def _poll(self, node: _Node) -> NodeStatus:
        now = time.monotonic()
        if node.state in (NodeState.DOWN, NodeState.PAUSED):
            return NodeStatus(now, node.name, node.pid, node.state)
        try:
            status = await self.fetch_node_status(node.name, node.pid, node.host, node.port)
        except HttpError as error:
            is_starting = node.state is NodeState.STARTING
            never_responded = (node.name, node.pid) not in self._has_responded
            if is_starting and never_responded and now - node.known_since < self._max_start:
                return NodeStatus(now, node.name, node.pid, node.state)
            state = self.state_if_silent or (NodeState.UP if is_starting else node.state)
            text = safe_text(str(error), 200)
            return NodeStatus(time.monotonic(), node.name, node.pid, state, error=text)
        self._has_responded.add((node.name, node.pid))
        return status

    def _report_health(self, statuses: list[NodeStatus], emit: Emit) -> None:
        silent = [s for s in statuses if s.error]
        health = (Health.DEGRADED, self._warning) if self._warning else (Health.OK, "")
        if silent and len(silent) == len(statuses):
            health = (Health.UNAVAILABLE, f"No node responds: {silent[0].error}.")
        elif silent:
            names = ", ".join(s.name for s in silent)
            health = (Health.DEGRADED, f"{names}: {silent[0].error}.")
        if any(status.state is not NodeState.STARTING for status in statuses):
            self._report(emit, *health)


class LogStatusCollector(ClusterCollector):
    """Collects the status of a third-party store, whose nodes report it only in their logs."""

    warn_after_seconds = 15.0
    """A leader is expected within this time."""

    def __init__(self, why_no_leader: Callable[[], str], interval: float = 0.5) -> None:
        """``why_no_leader`` returns a warning message, and may block for a second."""
        super().__init__(interval)
        self._why_no_leader = why_no_leader
        self.status_by_node: dict[str, Status] = {}

    async def run(self, emit: Emit) -> None:
        """Emit the nodes' status until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(emit))
            group.create_task(self._warn_until_first_leader())

    async def _warn_until_first_leader(self) -> None:
        """Warn until the first leader appears. After that, a missing leader means an election."""
        end = time.monotonic() + self.warn_after_seconds
        while all(status.role != "leader" for status in self.status_by_node.values()):
            if time.monotonic() >= end:
                self._warning = await asyncio.to_thread(self._why_no_leader)
            await asyncio.sleep(self.interval)
        self._warning = ""

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Return the status from the node's log, or only that it is up if the log has none."""
        status = NodeStatus(time.monotonic(), name, pid, NodeState.UP)
        logged = self.status_by_node.get(name)
        if logged is None:
            return status
        return replace(
            status,
            role=_ROLES.get(logged.role, Role.UNKNOWN),
            leader=logged.leader,
            term=logged.term,
            commit=logged.commit,
            applied=logged.applied,
        )


def from_report(name: str, report: NodeReport) -> NodeStatus:
    """Convert a kvtop node's report into an event, with sanitized text."""
    return NodeStatus(
        time.monotonic(),
        name,
        report.pid,
        NodeState.UP,
        role=_ROLES.get(report.role, Role.UNKNOWN),
        term=report.term,
        leader=None if report.leader is None else safe_text(report.leader, 80),
        commit=report.commit,
        applied=report.applied,
        last_index=report.last_index,
        fdatasync_p99=report.fdatasync_p99,
        fdatasyncs=report.fdatasyncs,
        fdatasync_buckets=report.fdatasync_buckets,
        keys=report.keys,
        error=safe_text(report.failure, 200),
        fdatasync_seconds=report.fdatasync_seconds,
        leader_seconds=report.leader_seconds,
        campaign_seconds=report.campaign_seconds,
        first_commit_seconds=report.first_commit_seconds,
    )


def _with_lag(statuses: list[NodeStatus]) -> list[NodeStatus]:
    """Set each ``lag`` to the entries behind the commit index of the leader of the highest term."""
    leaders = [s for s in statuses if s.role is Role.LEADER and s.commit is not None]
    leaders = [leader for leader in leaders if not leader.partitioned]
    if not leaders:
        return statuses
    commit = max(leaders, key=lambda s: s.term or 0).commit or 0
    return [s if s.commit is None else replace(s, lag=max(0, commit - s.commit)) for s in statuses]


FSYNC = "etcd_disk_wal_fsync_duration_seconds"
KEYS = "etcd_debugging_mvcc_keys_total"
STARTED = "process_start_time_seconds"


class EtcdMember:
    """Polls one etcd member over a persistent connection."""

    def __init__(self, host: str, port: int) -> None:
        self.version = ""
        self._connection = HttpConnection(host, port)
        self._quantile = RecentQuantile(0.99)
        self._metrics_read_at = float("-inf")
        self._metrics = Metrics()
        self._fsync_p99: float | None = None

    @property
    def started(self) -> float | None:
        """The Unix time at which the member says that its process started."""
        return self._metrics.values.get(STARTED)

    async def read(self, name: str, pid: int | None, names: dict[int, str]) -> NodeStatus:
        """Fetch the status, and every two seconds the metrics. Raises HttpError.

        ``names`` maps member IDs to names, and this member is added to it.
        """
        status = await fetch_member(self._connection, TIMEOUT)
        self.version = status.version
        names[status.member] = name
        role = Role.LEADER if status.leader == status.member else Role.FOLLOWER
        if not status.leader:
            state = await fetch_raft_state(self._connection, TIMEOUT)
            role = Role.CANDIDATE if state.endswith("Candidate") else Role.UNKNOWN
        if time.monotonic() - self._metrics_read_at >= _METRICS_INTERVAL:
            self._metrics_read_at = time.monotonic()
            text = await fetch_metrics(self._connection, TIMEOUT)
            self._metrics = parse(text, (FSYNC, f"{FSYNC}_count", f"{FSYNC}_sum", KEYS, STARTED))
            fsyncs = self._metrics.histograms.get(FSYNC)
            if fsyncs is not None:
                self._fsync_p99 = self._quantile.update(self._metrics_read_at, fsyncs)
        return NodeStatus(
            time.monotonic(),
            name,
            pid,
            NodeState.UP,
            role=role,
            term=status.term,
            leader=names.get(status.leader, f"{status.leader:x}") if status.leader else None,
            commit=status.commit,
            applied=status.applied,
            fdatasync_p99=self._fsync_p99,
            fdatasyncs=self._metrics.as_integer(f"{FSYNC}_count"),
            fdatasync_seconds=self._metrics.as_seconds(f"{FSYNC}_sum"),
            keys=self._metrics.as_integer(KEYS),
            db_size=status.db_size,
            error=safe_text("; ".join(status.errors), 200),
        )

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


class EtcdCollector(ClusterCollector):
    """Collects the status of an etcd cluster that kvtop has started."""

    def __init__(self) -> None:
        super().__init__()
        self._members: dict[tuple[str, int], EtcdMember] = {}
        self._names = BoundedDict[int, str](_MAX_MEMBER_IDS)

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Fetch one member's status. etcd does not report its PID. Raises HttpError."""
        member = self._members.setdefault((host, port), EtcdMember(host, port))
        return await member.read(name, pid, self._names)
