"""Says when a store's own metrics are worth comparing, and merges the results of its nodes.

A store such as etcd serves a page of Prometheus metrics on each node. While `is_troubled` holds, a
collector compares each series with its own past and with the other nodes, and reports those that
are much higher as differences (`NodeMetrics`). If the same series is 40 times higher on node0 and 5
times higher on node1, `cluster_differences` lists it once, for node0, and `other_nodes_with`
returns node1.
"""

from __future__ import annotations

from kvtop.analysis.cluster.health import assess_cluster
from kvtop.analysis.cluster.node_figures import (
    MIN_PENDING_WRITES,
    RECENT_SECONDS,
    cost_of,
    node_figures,
    traced_cost,
)
from kvtop.analysis.cluster.node_incidents import slowdown_of_reads
from kvtop.model.events.store_metrics import MAX_DIFFERENCES, MetricDifference, NodeMetrics
from kvtop.model.metric_repetitions import without_repetitions
from kvtop.model.state.run_state import RunState
from kvtop.util.latency import SLOW_SECONDS

_MAX_AGE_SECONDS = 8.0
"""The age at which a comparison is out of date. If one of the URLs that kvtop polls on a node
times out, that node is read only every six seconds, so this is a little longer."""


def is_troubled(state: RunState) -> bool:
    """Return whether a node has a problem, or requests are slow or fail.

    Unlike the diagnosis, this does not wait for a problem to last, so that the comparison is ready
    when the diagnosis needs it. So it looks at only half of `RECENT_SECONDS`. A store without a
    timer has its latency estimated from its pending writes, of which half as many are enough here.
    """
    health = assess_cluster(state)
    if health is None:
        return False
    nodes = [node_figures(state, name, state.newest, RECENT_SECONDS / 2) for name in health.seen]
    if health.problems or any(node.failure_rate for node in nodes) or slowdown_of_reads(state):
        return True
    latencies = [node.test_read or 0.0 for node in nodes]
    costs = cost_of(nodes, MIN_PENDING_WRITES / 2), traced_cost(state)
    latencies += [cost.seconds for cost in costs if cost]
    return max(latencies, default=0.0) >= SLOW_SECONDS


def current_metrics(state: RunState) -> dict[str, NodeMetrics]:
    """Return the comparisons that are not out of date, by node."""
    return {
        name: metrics
        for name, metrics in sorted(state.cluster.metrics.items())
        if name in state.cluster.nodes and metrics.is_compared
        if state.newest - metrics.time <= _MAX_AGE_SECONDS
    }


def cluster_differences(state: RunState) -> list[MetricDifference]:
    """Return the differences of all nodes, the most informative first.

    A series is listed only once, normally for the node where it rose most. Of several series that
    count the same events, only the clearest is kept.
    """
    return without_repetitions(
        difference
        for metrics in current_metrics(state).values()
        # The collector keeps to this limit, but a replayed file is untrusted and may exceed it.
        for difference in metrics.differences[:MAX_DIFFERENCES]
    )


def other_nodes_with(state: RunState, difference: MetricDifference) -> list[str]:
    """Return the other nodes on which the series of a difference has risen too."""
    series = difference.metric, difference.labels
    return [
        name
        for name, metrics in current_metrics(state).items()
        if name != difference.node
        and any((other.metric, other.labels) == series for other in metrics.differences)
    ]
