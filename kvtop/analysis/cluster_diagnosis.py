"""Decides what the diagnosis says about a cluster. The current state outranks the time window."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from math import inf

from kvtop.analysis import cluster_messages as messages
from kvtop.analysis.client_load import (
    LoadSummary,
    client_intervals,
    has_latency_problem,
    summarize_load,
)
from kvtop.analysis.cluster_health import (
    RECENT_RESTART_SECONDS,
    ClusterCondition,
    ClusterHealth,
    assess_cluster,
)
from kvtop.analysis.message import Message
from kvtop.events import MarkerKind
from kvtop.state.leadership import Election
from kvtop.state.run_state import Store
from kvtop.util.immutable import immutable

RECENT_ELECTION_SECONDS = RECENT_RESTART_SECONDS
"""For this long, an election is reported even if the fault that caused it has been undone."""
SETTLE_SECONDS = 2.0
"""After a fault or its end, clients time out (1 s), find the leader and work off their backlog."""
LOAD_WINDOW_SECONDS = 30.0
"""The summary describes the load of at most this much time."""
_UNRELATED_MARKERS = (MarkerKind.GAP, MarkerKind.NOTE)


class ClientImpact(Enum):
    """What kvtop's stress clients experienced, and so which findings are problems."""

    NONE = "none"
    """They were served well. Neither the hottest function nor the slowest request matters."""
    SPIKES = "spikes"
    """They reached their target rate, but saw stalls. The causes of slow requests matter."""
    THROUGHPUT = "throughput"
    """They missed their target rate, have none, or are not kvtop's. Every use of time matters."""


@immutable
class ClusterFinding:
    rule_id: str
    message: Message
    is_outage: bool = False
    """Whether the cluster serves no requests because of this."""


@immutable
class ClusterDiagnosis:
    findings: tuple[ClusterFinding, ...] = ()
    """What is wrong now or happened just now, the most important first."""
    summary: Message | None = None
    """A description of the cluster if it is healthy."""
    settled_at: float = -inf
    """Earlier measurements show the last fault, election or load, and not the current state."""


class ClusterDiagnoser:
    """Diagnoses one store again and again. Its only state is for hysteresis."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._load: LoadSummary | None = None
        self._had_latency_problem = False

    def diagnose(self) -> ClusterDiagnosis:
        """Return the current state. This is cheap enough for every redraw."""
        health = assess_cluster(self._store)
        if health is None:
            return ClusterDiagnosis()
        settled_at = self._find_settled_at()
        start = max(settled_at, health.time - LOAD_WINDOW_SECONDS)
        load = summarize_load(client_intervals(self._store, start, inf), self._load)
        self._load = load or self._load
        findings = tuple(_find_all(health, load))
        is_healthy = health.condition is ClusterCondition.HEALTHY
        is_overloaded = load is not None and load.is_overloaded
        summary = messages.healthy(health, load) if is_healthy and not is_overloaded else None
        return ClusterDiagnosis(findings, summary, settled_at)

    def client_impact(self, start: float, end: float) -> ClientImpact:
        """Return how the stress clients fared in a time range."""
        newest = self._store.stress.last
        if newest is None or not newest.target_rate:
            return ClientImpact.THROUGHPUT
        intervals = client_intervals(self._store, start, end)
        self._had_latency_problem = has_latency_problem(intervals, self._had_latency_problem)
        load = summarize_load(intervals, self._load)
        if load is not None and load.is_overloaded:
            return ClientImpact.THROUGHPUT
        return ClientImpact.SPIKES if self._had_latency_problem else ClientImpact.NONE

    def _find_settled_at(self) -> float:
        first_election = None
        for marker in self._store.markers.items:
            if marker.kind is MarkerKind.ELECTION:
                first_election = marker
                break
        for marker in reversed(self._store.markers.items):
            if marker is first_election:
                return marker.time  # The clients start after it.
            if marker.kind not in _UNRELATED_MARKERS:
                return marker.time + SETTLE_SECONDS
        return -inf


def _find_all(health: ClusterHealth, load: LoadSummary | None) -> Iterator[ClusterFinding]:
    if health.condition is ClusterCondition.NO_QUORUM:
        yield ClusterFinding("no-quorum", messages.no_quorum(health), is_outage=True)
        return
    is_electing = health.condition is ClusterCondition.ELECTING
    if is_electing and not any(problem.kind.loses_vote for problem in health.problems):
        yield ClusterFinding("no-leader", messages.no_leader(), is_outage=True)
    for problem in health.problems:
        is_outage = is_electing and problem.kind.loses_vote
        yield ClusterFinding(
            f"node-{problem.kind}", messages.node_problem(problem, health), is_outage
        )
    if health.leader is None:
        return
    yield from _find_recent_events(health)
    if load is not None and load.is_overloaded:
        yield ClusterFinding("overloaded", messages.overloaded(load))


def _find_recent_events(health: ClusterHealth) -> Iterator[ClusterFinding]:
    election = _unexplained_recent_election(health)
    if election is not None and election.previous_leader not in health.restarted:
        yield ClusterFinding("new-leader", messages.new_leader(election, health))
    for node in health.restarted:
        caused = election if election is not None and election.previous_leader == node else None
        yield ClusterFinding("node-restarted", messages.node_restarted(node, health, caused))


def _unexplained_recent_election(health: ClusterHealth) -> Election | None:
    """Return the latest election if it is recent, and no current problem accounts for it."""
    election = health.election
    if election is None or election.previous_leader is None:
        return None
    if health.time - election.time > RECENT_ELECTION_SECONDS:
        return None
    if any(health.election_that_replaced(problem) for problem in health.problems):
        return None
    return election
