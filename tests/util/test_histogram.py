"""The latency histogram against exact quantiles."""

from __future__ import annotations

import json
from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.util.histogram import Histogram

durations = st.lists(st.floats(min_value=2e-9, max_value=1e4), min_size=1, max_size=200)


def _histogram_of(values: list[float]) -> Histogram:
    histogram = Histogram()
    for value in values:
        histogram.add(value)
    return histogram


@given(durations, st.sampled_from([0.0, 0.5, 0.99, 0.999, 1.0]))
def test_quantiles_are_within_two_percent(values: list[float], share: float) -> None:
    exact = sorted(values)[max(1, ceil(share * len(values))) - 1]
    assert _histogram_of(values).quantile(share) == pytest.approx(exact, rel=0.02)


@given(durations, st.sampled_from([0.0, 0.5, 1.0]))
def test_quantiles_lie_between_the_extremes(values: list[float], share: float) -> None:
    quantile = _histogram_of(values).quantile(share)
    assert quantile is not None
    assert min(values) <= quantile <= max(values)


def test_an_unknown_minimum_stays_unknown_when_more_is_counted() -> None:
    histogram = Histogram.from_buckets(_histogram_of([0.1, 0.1]).buckets.items(), maximum=0.1)
    histogram.add(5.0)
    assert histogram.quantile(0.5) == pytest.approx(0.1, rel=0.02)


@given(durations, durations)
def test_merging_equals_counting_together(left: list[float], right: list[float]) -> None:
    merged = _histogram_of(left)
    merged.merge(_histogram_of(right))
    together = _histogram_of(left + right)
    assert merged.buckets == together.buckets
    assert merged.minimum == together.minimum
    assert (merged.count, merged.maximum) == (together.count, together.maximum)


@given(durations)
def test_a_histogram_round_trips_through_json(values: list[float]) -> None:
    before = _histogram_of(values)
    after = Histogram.from_json(json.loads(json.dumps(before.to_json())))
    assert after.buckets == before.buckets
    assert after.minimum == before.minimum
    assert (after.count, after.maximum) == (before.count, before.maximum)


def test_an_empty_histogram_has_no_quantile() -> None:
    assert Histogram().quantile(0.5) is None
