"""Names the metrics, and writes a snapshot in Prometheus's text format.

The names follow https://prometheus.io/docs/practices/naming/. They
are an interface: users' alert rules depend on them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from msgspec import Struct
from msgspec.structs import asdict
from prometheus_client import Metric, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from kvtop import __version__
from kvtop.diagnosis.model import Severity
from kvtop.fleet.prometheus.snapshot import (
    Latencies,
    MetricsSnapshot,
    RaftMetrics,
    Requests,
    StressTotals,
)
from kvtop.fleet.push_status import PushStatus
from kvtop.model.events import NodeState, NodeStatus, Role, ThreadState

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""The content type of Prometheus's text format 0.0.4, which every Prometheus version reads."""
_RAFT_ROLES = (Role.LEADER, Role.FOLLOWER, Role.CANDIDATE)


def render(snapshot: MetricsSnapshot) -> bytes:
    """Return the body of the response to a scrape."""
    return generate_latest(_SnapshotCollector(snapshot))


@dataclass(frozen=True)
class _SnapshotCollector(Collector):
    snapshot: MetricsSnapshot

    def collect(self) -> list[Metric]:
        return [family for family in _families(self.snapshot) if family.samples]


def _families(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    yield InfoMetricFamily("kvtop_build", "The version of kvtop.", {"version": __version__})
    yield GaugeMetricFamily("kvtop_targets", "Processes being profiled.", snapshot.targets)
    yield _thread_seconds(snapshot.thread_seconds)
    if snapshot.findings is not None:
        yield from _findings(snapshot.findings)
    if snapshot.requests is not None:
        yield from _requests(snapshot.requests)
    if snapshot.stress is not None:
        yield from _stress(snapshot.stress)
    if snapshot.raft is not None:
        yield from _raft(snapshot.raft)
    if snapshot.push is not None:
        yield from _push(snapshot.push)


def _push(push: PushStatus) -> Iterator[Metric]:
    yield CounterMetricFamily(
        "kvtop_push_failures", "Failed attempts to deliver the spool to ClickHouse.", push.failures
    )
    yield CounterMetricFamily(
        "kvtop_push_lost_batches", "Batches that will never be delivered.", push.lost_batches
    )
    yield GaugeMetricFamily(
        "kvtop_push_spool_bytes", "Size of the batches that wait on disk.", push.spool_bytes
    )
    yield GaugeMetricFamily(
        "kvtop_push_spool_limit_bytes", "The value of --spool-size.", push.spool_limit_bytes
    )


def _thread_seconds(seconds_by_state: Mapping[ThreadState, float]) -> Metric:
    family = CounterMetricFamily(
        "kvtop_thread_seconds", "Wall time of the targets' threads, by state.", labels=["state"]
    )
    for state, seconds in seconds_by_state.items():
        family.add_metric([state.name.lower()], seconds)
    return family


def _findings(severity_by_rule: Mapping[str, Severity]) -> Iterator[Metric]:
    active = GaugeMetricFamily(
        "kvtop_finding_active",
        "1 for each diagnosis rule that currently reports a finding.",
        labels=["rule", "severity"],
    )
    for rule_id, severity in severity_by_rule.items():
        active.add_metric([rule_id, severity.name.lower()], 1)
    yield active

    counts = Counter(severity_by_rule.values())
    totals = GaugeMetricFamily(
        "kvtop_findings", "Diagnosis rules that currently report a finding.", labels=["severity"]
    )
    for severity in Severity:
        totals.add_metric([severity.name.lower()], counts[severity])
    yield totals


def _requests(requests: Requests) -> Iterator[Metric]:
    durations = HistogramMetricFamily(
        "kvtop_request_duration_seconds",
        "Latency of the requests that the targets served, as the kernel measured it.",
        labels=["route"],
    )
    abandoned = CounterMetricFamily(
        "kvtop_requests_abandoned",
        "Requests whose connection was closed before a response.",
        labels=["route"],
    )
    errors = CounterMetricFamily(
        "kvtop_request_errors",
        "Requests that were answered with a server error, or whose response was cut short.",
        labels=["route"],
    )
    outcomes = CounterMetricFamily(
        "kvtop_request_outcomes",
        "Requests that succeeded, that failed (errors and abandoned), or whose status is unseen.",
        labels=["route", "outcome"],
    )
    for route, totals in requests.routes.items():
        for outcome, count in asdict(totals.outcomes).items():
            outcomes.add_metric([route, outcome], round(count))
        if totals.errors is not None:
            errors.add_metric([route], totals.errors)
        durations.add_metric([route], _buckets(totals.latencies), totals.latencies.total_seconds)
        abandoned.add_metric([route], totals.abandoned)
    yield durations
    yield outcomes
    yield abandoned
    yield errors
    yield GaugeMetricFamily(
        "kvtop_request_oldest_unanswered_seconds",
        "Age of the oldest request that is still waiting for its response.",
        requests.oldest_unanswered_seconds,
    )
    yield GaugeMetricFamily(
        "kvtop_request_traced_ratio",
        "Share of the time in which requests are traced. Below 1, counts are extrapolated.",
        requests.traced_share,
    )
    yield CounterMetricFamily(
        "kvtop_request_lost_records",
        "Records of the request tracer that were lost because kvtop fell behind.",
        requests.lost_records,
    )


def _buckets(latencies: Latencies) -> list[tuple[str, float]]:
    return [(floatToGoString(bound), count) for bound, count in latencies.buckets]  # type: ignore[no-untyped-call]


def _stress(stress: StressTotals) -> Iterator[Metric]:
    yield HistogramMetricFamily(
        "kvtop_stress_operation_duration_seconds",
        "Latency of the stress clients' successful operations, including retries.",
        _buckets(stress.latencies),
        stress.latencies.total_seconds,
    )
    yield CounterMetricFamily(
        "kvtop_stress_errors", "Failed operations of the stress clients.", stress.errors
    )


def _raft(raft: RaftMetrics) -> Iterator[Metric]:
    up = GaugeMetricFamily(
        "kvtop_raft_node_up", "Whether the node is running and responds.", labels=["node"]
    )
    for name, status in raft.nodes.items():
        up.add_metric([name], _responds(status))
    yield up

    # Omit unresponsive nodes, because their last status is stale.
    responding = {name: status for name, status in raft.nodes.items() if _responds(status)}
    yield _roles(responding)
    for gauge in _NODE_GAUGES:
        family = GaugeMetricFamily(gauge.name, gauge.help, labels=["node"])
        for name, status in responding.items():
            if (value := gauge.read(status)) is not None:
                family.add_metric([name], value)
        yield family

    fdatasyncs = SummaryMetricFamily(
        "kvtop_raft_fdatasync_duration_seconds", "The node's fdatasync calls.", labels=["node"]
    )
    for name, (calls, seconds) in raft.fdatasyncs.items():
        fdatasyncs.add_metric([name], round(calls), seconds)
    yield fdatasyncs
    yield CounterMetricFamily(
        "kvtop_raft_elections", "Elections since the first leader that kvtop saw.", raft.elections
    )


def _responds(status: NodeStatus) -> bool:
    """Return whether a node is up. After a failed poll, its status has an error and no term."""
    return status.has_answered or (status.state is NodeState.UP and not status.error)


def _roles(nodes: Mapping[str, NodeStatus]) -> Metric:
    family = GaugeMetricFamily(
        "kvtop_raft_role", "1 for the node's role, and 0 for the others.", labels=["node", "role"]
    )
    for name, status in nodes.items():
        if status.role in _RAFT_ROLES:
            for role in _RAFT_ROLES:
                family.add_metric([name, role.value], status.role is role)
    return family


def _has_leader(status: NodeStatus) -> bool | None:
    if status.role is Role.LEADER or status.leader is not None:
        return True
    return None if status.term is None else False


class _NodeGauge(Struct, frozen=True):
    name: str
    help: str
    read: Callable[[NodeStatus], float | None]
    """A function that reads the gauge's value from a node's status, or returns None if it is not
    reported."""


_NODE_GAUGES = (
    _NodeGauge("kvtop_raft_has_leader", "Whether the node knows a leader.", _has_leader),
    _NodeGauge("kvtop_raft_term", "The node's current term.", lambda node: node.term),
    _NodeGauge("kvtop_raft_commit_index", "The last committed entry.", lambda node: node.commit),
    _NodeGauge("kvtop_raft_applied_index", "The last applied entry.", lambda node: node.applied),
    _NodeGauge(
        "kvtop_raft_lag_entries", "Entries behind the leader's commit index.", lambda node: node.lag
    ),
)
