"""Tests which requests are selected for analysis from a long time range."""

from __future__ import annotations

from math import inf

import pytest

from kvtop.analysis.requests.measured import (
    MAX_SLOWEST_REQUESTS,
    measured_requests,
    slowest_requests,
)
from kvtop.analysis.requests.selection import (
    ENOUGH_COSTLY_REQUESTS,
    MIN_BATCHES,
    SLOWEST_OF_ROUTE,
    representative,
)
from kvtop.model.events import KernelState
from kvtop.model.state.run_state import RunState
from tests.factories.observed import Calling, InState, observed
from tests.factories.run import make_state
from tests.factories.server import POSTGRES

USUAL = "GET /", 0.02, "200"


def served(*requests: tuple[str, float, str]) -> RunState:
    """Return a run with a batch for each route, latency and status."""
    state = make_state()
    for second, (name, seconds, status) in enumerate(requests):
        state.apply(observed(name, [InState(KernelState.RUNNING, seconds)], second, status=status))
    return state


def examined(state: RunState) -> list[tuple[str, float, str]]:
    requests = measured_requests(state, -inf, inf, representative)
    return [(selected.name, round(selected.seconds, 3), selected.status) for selected in requests]


def test_a_short_range_is_examined_whole() -> None:
    assert len(examined(served(*[USUAL] * MIN_BATCHES))) == MIN_BATCHES


def test_a_long_range_is_sampled_all_over() -> None:
    requests = measured_requests(served(*[USUAL] * 500), -inf, inf, representative)

    assert MIN_BATCHES <= len(requests) < 100
    assert {selected.began // 100 for selected in requests} == {0, 1, 2, 3, 4}


@pytest.mark.parametrize(
    "rare", [("GET /x", 0.02, "200"), ("GET /", 0.5, "200"), ("GET /", 0.02, "500")]
)
def test_a_rare_request_is_examined_each_time(rare: tuple[str, float, str]) -> None:
    assert examined(served(*([rare] + [USUAL] * 60) * 8)).count(rare) == 8


def test_the_slowest_of_a_common_kind_are_examined() -> None:
    slower = "GET /", 0.021, "200"

    assert examined(served(*([slower] + [USUAL] * 160) * 3)).count(slower) == 3


def test_of_many_similar_requests_with_many_calls_only_enough_are_examined() -> None:
    state = make_state()
    for second in range(80):
        seconds_per_call = 0.008 if second % 10 == 0 else 0.001
        calls = [Calling(POSTGRES, InState(KernelState.RUNNING, seconds_per_call))] * 70
        state.apply(observed("GET /", calls, second))

    latencies = [round(seconds, 2) for _, seconds, _ in examined(state)]

    assert latencies.count(0.56) == 8
    assert 0 <= latencies.count(0.07) - ENOUGH_COSTLY_REQUESTS <= SLOWEST_OF_ROUTE


def test_the_list_of_a_routes_slowest_requests_is_no_sample() -> None:
    state = served(*[USUAL, ("GET /x", 0.5, "200")] * 250)

    assert len(slowest_requests(state, -inf, inf, "GET /")) == MAX_SLOWEST_REQUESTS
