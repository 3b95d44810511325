"""Tests the sources of a cluster's latency and of a node's CPU usage."""

from __future__ import annotations

import pytest

from kvtop.analysis.cluster.node_figures import Cost, CostSource, best_cost, node_figures
from kvtop.model.events import (
    CounterReading,
    NodeState,
    NodeStatus,
    ProcessUsage,
    Role,
    Target,
    TargetsChanged,
)
from tests.factories.run import START, make_state

QUICK_WRITES = Cost(0.005, CostSource.TIMED)


def test_slow_requests_overrule_a_stores_quick_timer() -> None:
    traced = Cost(0.2, CostSource.TRACED)

    assert best_cost(QUICK_WRITES, traced) == traced


def test_a_stores_timer_is_quoted_while_requests_are_quick() -> None:
    assert best_cost(QUICK_WRITES, Cost(0.007, CostSource.TRACED)) == QUICK_WRITES


def test_a_nodes_cpu_usage_includes_its_forks() -> None:
    state = make_state(has_cluster=False)
    targets = Target("redis", 1, Role.OTHER), Target("snapshot", 2, Role.OTHER, parent=1)
    state.apply(TargetsChanged(START, targets))
    state.apply(NodeStatus(START + 1, "redis", 1, NodeState.UP, Role.MEMBER))
    state.apply(ProcessUsage(START + 1, "redis", 1, 10.0, 0, 1, "running"))
    for label, milliseconds in ("redis", 300.0), ("snapshot", 500.0):
        state.apply(CounterReading(START + 1, 1.0, label, "task-clock", milliseconds, "msec"))

    assert node_figures(state, "redis", START + 1).cpu_cores == pytest.approx(0.8)
