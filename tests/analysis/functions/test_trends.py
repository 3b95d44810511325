"""The samples of each function over time."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.trends import FunctionTrends
from kvtop.model.profile.scope import Scope
from kvtop.model.state.run_state import RunState
from tests.factories.run import START, change, filled, play

TERM_AT = 1
"""The index of ``Log.term_at`` among the stacks of the fake run."""


def trend_of(trends: FunctionTrends, raw: bool = False) -> list[int | None]:
    return [
        None if bucket is None else sum(n for f, n in bucket.items() if f.symbol == "Log.term_at")
        for bucket in trends.buckets(Scope(window=30), None, raw)
    ]


@pytest.fixture
def state() -> RunState:
    return filled(60)


@pytest.mark.parametrize("raw", [False, True])
def test_a_function_that_became_hot_has_a_rising_trend(state: RunState, raw: bool) -> None:
    before = trend_of(FunctionTrends(state, 6), raw)
    change(state, START + 50, 5, TERM_AT, per_second=100)

    after = trend_of(FunctionTrends(state, 6), raw)

    [period] = state.ring.period_counts()
    assert after == [*before[:-1], (before[-1] or 0) + 500 * period]


def test_time_before_the_run_is_a_gap() -> None:
    assert trend_of(FunctionTrends(filled(12), 6))[:4] == [None] * 4


def test_cached_buckets_equal_fresh_ones_after_time_has_passed(state: RunState) -> None:
    trends = FunctionTrends(state, 6)
    trend_of(trends)
    for event in play(state, START + 60, START + 72):
        state.apply(event)

    assert trend_of(trends) == trend_of(FunctionTrends(state, 6))
