"""Follows the current state of a cluster, which outranks anything in the time window."""

from __future__ import annotations

from enum import Enum
from itertools import islice
from math import inf

from msgspec import Struct

from kvtop.analysis.changes import SETTLE_SECONDS, last_fault
from kvtop.analysis.client_load import (
    MIN_INTERVALS,
    MIN_SHARE_OF_TARGET,
    LoadSummary,
    client_intervals,
    has_latency_problem,
    summarize_load,
)
from kvtop.analysis.cluster_health import ClusterCondition, ClusterHealth, assess_cluster
from kvtop.analysis.node_functions import NodeFunction
from kvtop.analysis.run_metrics import ClientLoad, client_totals
from kvtop.diagnosis.model import LoadVerdict
from kvtop.model.events import MarkerKind
from kvtop.model.state.run_state import RunState

_SATURATED_SHARE = 0.95
"""Of the host's CPU time. From here on, nodes and clients wait for a CPU."""
_UNRELATED_MARKERS = (MarkerKind.GAP, MarkerKind.NOTE)


class ClientImpact(Enum):
    """What kvtop's stress clients experienced, and so which findings are problems."""

    NONE = "none"
    """They were served well. Neither the hottest function nor the slowest request matters."""
    SPIKES = "spikes"
    """They reached their target rate but saw stalls, or there is no quorum. The causes of slow
    requests matter."""
    THROUGHPUT = "throughput"
    """They missed their target rate, have none, or are not kvtop's. Every use of time matters."""


class ClusterState(Struct, frozen=True):
    """Everything that a cluster rule may read."""

    health: ClusterHealth
    load: LoadSummary | None
    """None without kvtop's stress clients, and just after a fault."""
    has_new_load: bool = False
    """Whether `load` is missing because the user has just changed it."""
    hottest: NodeFunction | None = None
    """The function with the most self time in one node."""
    was_below_target: bool = False
    """Whether `load` is missing, and the stress clients have missed their rate in every recent
    report."""
    is_host_saturated: bool = False
    totals: ClientLoad | None = None
    """What the clients measured in the time window."""

    @property
    def load_verdict(self) -> LoadVerdict | None:
        """Why the cluster cannot be said to cope with its load; None if it can."""
        if self.load is not None and self.load.is_overloaded:
            return LoadVerdict.OVERLOADED
        if self.has_new_load or self.was_below_target:
            return LoadVerdict.MEASURING
        return LoadVerdict.SLOW if self.load is not None and self.load.is_slow else None


class ClusterMonitor:
    """Assesses one cluster again and again. Its only state is for hysteresis."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._load: LoadSummary | None = None
        self._had_latency_problem = False

    def current_state(self, start: float, hottest: NodeFunction | None) -> ClusterState | None:
        """Return the state now, and the load since ``start``; None without a cluster.

        This is cheap enough for every redraw.
        """
        health = assess_cluster(self._state)
        if health is None:
            return None
        settled = client_intervals(self._state, max(start, self.settled_at()), inf)
        load = summarize_load(settled, self._load)
        self._load = load or self._load
        has_new_load = load is None and self._load_changed_last()
        was_below_target = load is None and self._was_below_target()
        return ClusterState(
            health,
            load,
            has_new_load,
            hottest,
            was_below_target,
            self._is_host_saturated(),
            client_totals(self._state, start),
        )

    def _was_below_target(self) -> bool:
        recent = list(islice(reversed(self._state.throughput.intervals), MIN_INTERVALS))
        return len(recent) == MIN_INTERVALS and all(
            stats.rate < MIN_SHARE_OF_TARGET * (stats.target_rate or 0.0) for stats in recent
        )

    def _is_host_saturated(self) -> bool:
        recent = list(islice(reversed(self._state.activity.machine), MIN_INTERVALS))
        busy_cores = sum(interval.busy_cores for interval in recent)
        return busy_cores > _SATURATED_SHARE * sum(interval.cpus for interval in recent)

    def _load_changed_last(self) -> bool:
        kinds = (marker.kind for marker in reversed(self._state.markers.items))
        return (
            next((kind for kind in kinds if kind not in _UNRELATED_MARKERS), None)
            is MarkerKind.LOAD
        )

    def client_impact(self, start: float, end: float) -> ClientImpact:
        """Return how the stress clients fared in a time range."""
        newest = self._state.throughput.last
        if newest is None or not newest.target_rate:
            return ClientImpact.THROUGHPUT
        intervals = client_intervals(self._state, start, end)
        self._had_latency_problem = has_latency_problem(intervals, self._had_latency_problem)
        load = summarize_load(intervals, self._load)
        health = assess_cluster(self._state)
        if health is not None and health.condition is ClusterCondition.NO_QUORUM:
            return ClientImpact.SPIKES  # No function keeps them from their rate.
        if load is not None and load.is_overloaded:
            return ClientImpact.THROUGHPUT
        return ClientImpact.SPIKES if self._had_latency_problem else ClientImpact.NONE

    def settled_at(self) -> float:
        """Return when the effects of the last fault, election or change of load were over."""
        fault = last_fault(self._state)
        if fault is None:
            return -inf
        return fault.time + SETTLE_SECONDS if fault.cause else fault.time
