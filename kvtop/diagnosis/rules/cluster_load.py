"""Rules for how a replicated store copes with its load.

`kvtop.analysis.client_load` assesses the load, and has the thresholds for that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.node_functions import NodeFunction
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CAUSE
from kvtop.analysis.requests.cluster_stalls import Explanation
from kvtop.analysis.requests.evidence import Evidence
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.messages import requests as request_messages
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location, function_name, join_sentences
from kvtop.diagnosis.model import Kind, Severity, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.rules.cluster import HAS_LEADER, ClusterRule
from kvtop.diagnosis.thresholds import AtLeast, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import StallCause, StallKind
from kvtop.util.formatting import duration_text
from kvtop.workload.supervisor.protocol import MAX_BACKLOG_SECONDS


class Overloaded(ClusterRule, frozen=True):
    """The cluster serves fewer requests than kvtop's stress clients are set to send."""

    id = "overloaded"

    load: LoadSummary
    hottest: NodeFunction | None = None
    is_host_saturated: bool = False

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Check the rate of the stress clients."""
        load = cluster.load
        if not checks.exists(cluster.health.leader, HAS_LEADER):
            return []
        if not checks.exists(load, "kvtop generates the load"):
            return []
        if not checks.holds("the target rate is missed", load.is_overloaded):
            return []
        hottest = cluster.hottest
        if (
            cluster.is_host_saturated
            and hottest
            and hottest.function.self_share < MIN_SHARE_OF_CAUSE
        ):
            hottest = None  # The lack of CPUs explains more than a small function does.
        return [cls(cluster.health, load, hottest, cluster.is_host_saturated)]

    def message(self) -> Message:
        """Describe a cluster that misses the target rate of its stress clients.

        The rate that it reaches is left to the chart.
        """
        hottest = self.hottest
        hotspot = f"{function_location(hottest.function)} {_uses(hottest)}." if hottest else ""
        if self.is_host_saturated:
            saturation = "The host's CPUs are saturated."
            advice = "lower --rate; kvtop -a lists the programs that use the CPUs"
        else:
            saturation, advice = "", "lower --rate, or send more requests at once with --clients"
        backlog = f"Latency includes up to {duration_text(MAX_BACKLOG_SECONDS)} of client backlog."
        return Message(
            f"Overloaded: the cluster cannot keep up with {self.load.target_rate:,.0f} ops/s",
            join_sentences(hotspot, saturation, backlog),
            advice,
        )

    @property
    def blamed(self) -> AppFunction | None:
        return self.hottest.function if self.hottest else None

    @property
    def hot_node(self) -> str | None:
        return self.hottest.node if self.hottest else None


class ClusterHotspot(ClusterRule, frozen=True):
    """One function uses much of a node's CPU time."""

    id = "cluster-hotspot"
    kind = Kind.CPU
    view = View.FLAMEGRAPH

    hottest: NodeFunction
    is_harmless: bool = False
    """Whether the stress clients get their rate and a low latency all the same."""

    MIN_SELF_SHARE = AtLeast(0.5, Unit.SHARE, "It then costs more than the node's other work.")
    MIN_SELF_SHARE_AT_FULL_LOAD = AtLeast(
        0.3,
        Unit.SHARE,
        "A store spreads its time over network, log and state machine.",
    )

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Judge by the share, because nodes that wait for each other never look saturated."""
        load, hottest = cluster.load, cluster.hottest
        if not checks.exists(hottest, "there are enough samples"):
            return []
        is_full_load = load is not None and not load.target_rate
        threshold = cls.MIN_SELF_SHARE_AT_FULL_LOAD if is_full_load else cls.MIN_SELF_SHARE
        if not checks.passes(threshold, hottest.function.self_share):
            return []
        may_suffer = load is None or is_full_load or load.is_slow or load.is_overloaded
        return [cls(cluster.health, hottest, is_harmless=not may_suffer)]

    def message(self) -> Message:
        """Describe a function that takes much of one node's CPU time."""
        function = self.hottest.function
        location = function_location(function)
        uses = _uses(self.hottest)
        headline = first_that_fits(f"{location} {uses}", f"{function_name(function)} {uses}")
        return Message(headline, "The cluster still keeps up." if self.is_harmless else "")

    @property
    def severity(self) -> Severity:
        """A warning, unless the clients are known to be served well."""
        return Severity.INFO if self.is_harmless else Severity.WARNING

    @property
    def blamed(self) -> AppFunction | None:
        return self.hottest.function

    @property
    def hot_node(self) -> str | None:
        return self.hottest.node


class SlowRequests(StandaloneRule, frozen=True):
    """The slowest requests to kvtop's own Raft cluster have a common cause."""

    id = "slow-requests"
    kind = Kind.REQUESTS
    view = View.SLOW_REQUESTS
    needs_impact = True
    incidental = ("explained_share",)

    cause: StallKind
    details: Evidence
    explained_share: float
    """The share of the slow requests' latency."""

    @classmethod
    def detect(cls, explanation: Explanation, checks: Evaluation) -> Self | None:
        """Adopt the explanation from the cluster's traces."""
        cause, details = explanation.kind, explanation.evidence
        if not checks.exists(details, "the slow requests have something in common"):
            return None
        if not checks.exists(cause, "its cause is known"):
            return None
        return cls(cause, details, explanation.share)

    def message(self) -> Message:
        return request_messages.describe(self.details)

    @property
    def cost(self) -> float:
        """The share of latency that is explained. A queue leads, and other findings explain it."""
        bonus = 1.0 if self.cause is StallCause.QUEUE else 0.0
        return self.explained_share + bonus


def _uses(hottest: NodeFunction) -> str:
    return f"uses {percent(hottest.function.self_share)} of {hottest.node}'s CPU time"
