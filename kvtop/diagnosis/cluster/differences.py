"""Adds a store's unusual metrics to the first warning, or to a cluster's summary, as hints.

A store such as etcd exports metrics of its own. A difference is one whose value on some node is far
above its earlier value, or above its value on the other nodes. This module appends up to three to
the outline. Here the series of ``calls_total`` for Login has risen:

    0 → 17/s  meanwhile on n1: calls_total Login

The rows claim no cause. A cluster whose load kvtop generates and traces gets none, because the
traces say more.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.cluster.node_metrics import cluster_differences, other_nodes_with
from kvtop.diagnosis.cluster.state import ClusterState
from kvtop.diagnosis.cluster.wording.differences import REFERENCE_TEXTS, series_text, values_text
from kvtop.diagnosis.model import Finding, OutlineRow, Severity
from kvtop.model.events.store_metrics import MetricDifference, Reference
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text

_MAX_DIFFERENCES = 3
"""Maximum number of unusual metrics listed in a finding. The dashboard has no room for more."""
MAX_ROWS = 8
"""Maximum number of rows in a finding's outline, as promised by the JSON schema."""


def with_differences(
    findings: Sequence[Finding], summary: Finding | None, cluster: ClusterState, state: RunState
) -> tuple[list[Finding], Finding | None]:
    """Return (findings, summary), with rows of unusual store metrics added to one of them.

    The rows go to the first warning or critical finding, or else to the summary. Unless the cluster
    is slow, the summary gets only changes over time and no comparisons between nodes, because the
    leader always differs from the others.
    """
    result = list(findings)
    if cluster.has_traced_load:
        return result, summary
    differences = cluster_differences(state)
    warning = next((finding for finding in findings if finding.severity is not Severity.INFO), None)
    if warning is not None:
        result[result.index(warning)] = _with_rows(warning, differences, state)
    elif summary is not None:
        changes = [found for found in differences if found.reference is Reference.BEFORE]
        summary = _with_rows(summary, differences if cluster.is_slow else changes, state)
    return result, summary


def _with_rows(
    finding: Finding, differences: Sequence[MetricDifference], state: RunState
) -> Finding:
    rows = [_row(difference, state) for difference in differences[:_MAX_DIFFERENCES]]
    # A small screen drops an essential row last. A symptom is a metric that any slowness raises,
    # such as a latency, so it adds little to the headline.
    if differences and not differences[0].is_symptom:
        rows[0] = replace(rows[0], is_essential=True)
    return replace(finding, outline=(*finding.outline, *rows)[:MAX_ROWS])


def _row(difference: MetricDifference, state: RunState) -> OutlineRow:
    node = safe_text(difference.node)
    if difference.reference is Reference.BEFORE:
        where = f"meanwhile on {node}"
        if others := other_nodes_with(state, difference):
            where += f" and {len(others)} more"
    else:
        where = f"{node} against {REFERENCE_TEXTS[difference.reference]}"
    texts = (f"{where}: {series_text(difference)}",)
    return OutlineRow(values_text(difference), "", texts, is_measurement=True)
