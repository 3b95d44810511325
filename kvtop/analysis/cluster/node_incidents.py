"""Finds brief cluster incidents that averages hide: stalls, failures and lost leaders.

A disk that stalls for 0.8 s once in ten seconds raises the mean of 800 syncs from 1 ms to 2 ms, and
yet delays every twelfth write.

The evidence is each node's own counters, and its `NodeProbes`. Pings distinguish a stalled disk
from a stalled node:

    slowest sync   pings meanwhile     conclusion
    0.8 s          all about 1 ms      the disk stalled
    0.8 s          one took 0.7 s      the whole node stood still, so the disk is not blamed

A ping is *late* if it takes more than twice as long as the fastest one, plus a margin.
"""

from __future__ import annotations

from itertools import pairwise
from statistics import quantiles
from typing import NamedTuple

from msgspec import Struct

from kvtop.analysis.cluster.node_figures import (
    RECENT_SECONDS,
    late_share,
    node_figures,
    probes_between,
)
from kvtop.analysis.cluster.node_troubles import MIN_LATE_SHARE, MIN_THROTTLED_SHARE
from kvtop.analysis.requests.routes import Traffic
from kvtop.model.events import NodeStatus
from kvtop.model.state.leadership import Election
from kvtop.model.state.run_state import RunState
from kvtop.model.state.sync_history import Sync

MIN_DISK_STALL_SECONDS = 0.5
"""A single sync that takes this long counts as a disk stall. This is half the usual election
timeout, and the threshold of etcd's own sync alert."""
_MIN_FACTOR_OF_SLOWDOWN, _MIN_SECONDS_OF_SLOWDOWN = 3.0, 0.02
"""Test reads count as slowed down if their latency rises by this factor and also reaches this many
seconds. In a healthy cluster, their latency varies by a factor of two and stays well below that
time.
"""
_MIN_READS_FOR_QUARTILE = 4
_REPORT_DELAY_SECONDS = 1.0
"""The longest delay before an incident shows up in a node's status or probes."""
_SECONDS_TO_RECOVER = 2.0
"""Seconds after an election during which failed test reads do not count as an outage. An election
makes reads fail at healthy nodes too, and their next read follows within this time.
"""


def disk_stall(state: RunState, name: str, start: float, end: float) -> Sync | None:
    """Return a node's slowest sync in a time range, if that was a stall of its disk."""
    sync = state.cluster.slowest_sync(name, start, end)
    if sync is None or sync.seconds < MIN_DISK_STALL_SECONDS:
        return None
    return sync if _kept_running_during(state, name, sync) else None


def _kept_running_during(state: RunState, name: str, sync: Sync) -> bool:
    """Return whether a node kept answering pings during a slow sync.

    On a paused or CPU-starved node, any sync looks slow.
    """
    if not any(probes.pings for probes in state.cluster.probes.get(name, ())):
        return True  # The cluster's description defines no ping, so assume that it kept running.
    pings = _pings(state, name, sync.seen_at - sync.seconds - _REPORT_DELAY_SECONDS, sync.seen_at)
    answered_each_second = len(pings) >= sync.seconds
    if not answered_each_second:
        return False
    return max(pings) < sync.seconds / 2 and late_share(pings) <= 1 / 2


def _pings(state: RunState, name: str, start: float, end: float) -> list[float]:
    return [
        seconds for probes in probes_between(state, name, start, end) for seconds in probes.pings
    ]


def fails_test_reads(state: RunState, node: NodeStatus) -> bool:
    """Return whether a node's newest test read has failed, although the cluster has a leader."""
    cluster = state.cluster
    if not cluster.has_test_reads or node.leader is None:
        return False  # If no read has ever worked, kvtop's request itself may be wrong.
    probes = probes_between(state, node.name, state.newest - 2 * RECENT_SECONDS, state.newest)
    reads = [probe for probe in probes if probe.test_reads or probe.failed_reads]
    if not reads or reads[-1].test_reads:
        return False
    # Prefer the election that kvtop saw: a node that hangs reports the change of leader late.
    election, changed_at = cluster.leadership.election, cluster.leader_changed_at
    if election is not None and election.previous_leader is not None:
        changed_at = election.time
    return changed_at is None or reads[-1].time - changed_at > _SECONDS_TO_RECOVER


class LastSeconds(Struct, frozen=True):
    """What was wrong with a leader just before it was replaced."""

    node: str
    stall: Sync | None = None
    was_throttled: bool = False
    late_share: float | None = None
    """The share of the leader's pings that were late; None unless that share was high."""


def before_election(state: RunState, election: Election) -> LastSeconds | None:
    """Return the old leader's problems just before an election; None if that leader is unknown."""
    name = election.previous_leader
    if name is None:
        return None
    lost_at = election.time - (election.leaderless_seconds or 0.0)
    start = lost_at - RECENT_SECONDS / 2
    pings = _pings(state, name, start, lost_at)
    late = late_share(pings) if pings else 0.0
    return LastSeconds(
        name,
        disk_stall(state, name, start, election.time),
        node_figures(state, name, lost_at).throttled_share >= MIN_THROTTLED_SHARE,
        late if late >= MIN_LATE_SHARE else None,
    )


class Slowdown(NamedTuple):
    """The upper quartile of kvtop's test-read latency before and after a slowdown, in seconds."""

    before: float
    now: float


def slowdown_of_reads(state: RunState) -> Slowdown | None:
    """Return the slowdown if the newest test reads are far slower than the oldest ones kept.

    The comparison is relative, because 30 ms is normal for some clusters, but a problem for one
    that used to take 4 ms.
    """
    probes = state.cluster.probes

    def quartile_from(start: float) -> float | None:
        reads = [
            seconds
            for name in probes
            for probe in probes_between(state, name, start, start + RECENT_SECONDS)
            for seconds in probe.test_reads
        ]
        return quantiles(reads)[-1] if len(reads) >= _MIN_READS_FOR_QUARTILE else None

    now = quartile_from(state.newest - RECENT_SECONDS)
    if now is None or now < _MIN_SECONDS_OF_SLOWDOWN:
        return None
    before = quartile_from(min(kept[0].time for kept in probes.values()) - _REPORT_DELAY_SECONDS)
    if before is None or now < _MIN_FACTOR_OF_SLOWDOWN * before:
        return None
    return Slowdown(before, now)


class WorstFigures(Struct, frozen=True):
    """The failures and slowest operations of all nodes in a time range. Times are in seconds."""

    failed_requests: int = 0
    """The number of the clients' requests that got a server error."""
    failed_reads: int = 0
    """The number of kvtop's test reads that failed."""
    slowest_read: float = 0.0
    slowest_sync: float = 0.0
    slowest_request: float = 0.0
    p99: float = 0.0
    """The 99th percentile of the traced requests."""
    slowdown: Slowdown | None = None

    @property
    def longest_seconds(self) -> float:
        """The duration of the slowest test read, sync or request."""
        return max(self.slowest_read, self.slowest_sync, self.slowest_request)


def worst_figures(state: RunState, start: float, traffic: Traffic | None) -> WorstFigures:
    """Return the failures and the slowest operations of all nodes since ``start``.

    ``traffic`` has the traced requests. A failed request may appear both there and in the nodes'
    own counters, so the larger of the two counts is used.
    """
    cluster, now = state.cluster, state.newest
    probes = [probe for name in cluster.nodes for probe in probes_between(state, name, start, now)]
    syncs = filter(None, (cluster.slowest_sync(name, start, now) for name in cluster.nodes))
    routes = [route for route in traffic.routes if not route.is_long_poll] if traffic else []
    failures_at_nodes = sum(_failures_since(state, name, start) for name in cluster.nodes)
    requests = [route.histogram.maximum for route in routes]
    requests += [_slowest_write_since(state, name, start) for name in cluster.nodes]
    return WorstFigures(
        failed_requests=max(failures_at_nodes, round(traffic.total.errors) if traffic else 0),
        failed_reads=sum(probe.failed_reads for probe in probes),
        slowest_read=max((read for probe in probes for read in probe.test_reads), default=0.0),
        slowest_request=max(requests, default=0.0),
        p99=(traffic.total.p99 or 0.0) if traffic else 0.0,
        slowdown=slowdown_of_reads(state),
        slowest_sync=max((sync.seconds for sync in syncs), default=0.0),
    )


def _failures_since(state: RunState, name: str, start: float) -> int:
    totals = [
        status.failed_requests
        for status in state.cluster.readings.get(name, ())
        if status.time >= start - _REPORT_DELAY_SECONDS and status.failed_requests is not None
    ]
    # Sum the increments one by one, because a restart resets the counter.
    return sum(max(0, later - earlier) for earlier, later in pairwise(totals))


def _slowest_write_since(state: RunState, name: str, start: float) -> float:
    """Return a lower bound on a node's slowest write: the highest mean of any polling interval."""
    totals = [
        (status.writes, status.write_seconds)
        for status in state.cluster.readings.get(name, ())
        if status.time >= start and status.writes is not None and status.write_seconds is not None
    ]
    means = (
        (seconds - old_seconds) / (writes - old_writes)
        for (old_writes, old_seconds), (writes, seconds) in pairwise(totals)
        if writes > old_writes
    )
    return max(means, default=0.0)
