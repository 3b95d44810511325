"""Turns the diagnosis of a cluster and of its slow requests into findings."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from kvtop.analysis.cluster_diagnosis import ClusterDiagnosis
from kvtop.analysis.findings.finding import FACT, Finding, Findings
from kvtop.analysis.message import Message
from kvtop.analysis.requests.tail_latency import Explanation
from kvtop.events import HoldKind

_SCORE_OF_CURRENT_STATE = 3.0
"""As high as the score of any finding from the time window."""


def _finding(kind: str, message: Message, score: float, view: str) -> Finding:
    return Finding(
        kind, message.headline, score, view, message.recommendation, detail=message.detail
    )


def slow_requests(why: Explanation, found: Iterable[Finding]) -> Finding | None:
    """Return what the slowest requests waited for, unless another finding says so already."""
    is_known = why.kind is HoldKind.NO_CPU and any(other.kind == "cpu-wait" for other in found)
    if why.kind is None or is_known:
        return None
    # The other findings are the reasons for a queue, so it comes before them.
    score = why.share + 1 if why.kind is HoldKind.QUEUE else why.share
    return _finding("requests", why.message, score, "slow_requests")


def with_current_state(window: Findings, cluster: ClusterDiagnosis) -> Findings:
    """Put the cluster's current state before the findings of the time window."""
    if not cluster.findings and cluster.summary is None:
        return window
    current = [
        _finding(finding.rule_id, finding.message, _SCORE_OF_CURRENT_STATE, "time_map")
        for finding in cluster.findings
    ]
    headlines = {finding.text for finding in current}
    earlier = [finding for finding in window.found if finding.text not in headlines]
    fact = window.fact
    if cluster.summary is not None:
        view = "slow_requests" if window.requests.requests else "time_map"
        fact = _finding(FACT, cluster.summary, fact.share if fact else 0.0, view)
    missing = window.missing if window.failed else ""
    return replace(window, found=(*current, *earlier), fact=fact, missing=missing)
