"""The values of all metrics at one moment. A part that is not being measured is None or empty."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from msgspec import Struct, field

from kvtop.diagnosis.model import Severity
from kvtop.fleet.push_status import PushStatus
from kvtop.model.events import NodeStatus, Outcomes, ThreadState

MAX_AGE_SECONDS = 30.0
"""Seconds after which a measurement is stale. Collectors report every second or two, so one that is
silent this long has stopped."""


class Latencies(Struct, frozen=True):
    """A histogram of durations, in Prometheus's form."""

    buckets: tuple[tuple[float, int], ...]
    """Pairs of an upper bound in seconds and the count up to it. The last bound is infinite."""
    total_seconds: float


class RouteTotals(Struct, frozen=True):
    """All requests of one route so far."""

    latencies: Latencies
    outcomes: Outcomes
    abandoned: int
    errors: int | None
    """None until the status of a response was seen."""


class Requests(Struct, frozen=True):
    """The requests that the targets have served."""

    routes: Mapping[str, RouteTotals]
    oldest_unanswered_seconds: float | None
    traced_share: float
    lost_records: int


class StressTotals(Struct, frozen=True):
    """All operations of kvtop's stress clients so far."""

    latencies: Latencies
    """The latency histogram of successful operations."""
    errors: int


class RaftMetrics(Struct, frozen=True):
    """The state of a cluster. The mappings are keyed by node name."""

    nodes: Mapping[str, NodeStatus]
    fdatasyncs: Mapping[str, tuple[float, float]]
    """Each node's cumulative (call count, total seconds) of fdatasync, keyed by node name."""
    elections: int | None
    """The number of elections since the first leader was seen, or None before that."""


class MetricsSnapshot(Struct, frozen=True):
    """Everything that a scrape returns. The default describes a kvtop without a target."""

    targets: int = 0
    requests: Requests | None = None
    stress: StressTotals | None = None
    thread_seconds: Mapping[ThreadState, float] = field(default_factory=dict)
    findings: Mapping[str, Severity] | None = None
    """The severity of each active finding, keyed by rule ID. Empty for a healthy program, and None
    without a diagnosis."""
    raft: RaftMetrics | None = None
    push: PushStatus | None = None
    expires_at: float = inf
    """The monotonic time after which these values no longer describe the present."""
