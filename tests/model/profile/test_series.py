"""Time series are bounded and ordered, and keep their gaps."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.series import Cumulative, Series

POINTS = st.lists(st.tuples(st.floats(0, 100), st.none() | st.floats(-1, 1)), max_size=30).map(
    lambda points: sorted(points, key=lambda point: point[0])
)


@given(POINTS, st.integers(1, 10), st.floats(0, 100))
def test_a_series_keeps_the_newest_points(
    points: list[tuple[float, float | None]], maxlen: int, start: float
) -> None:
    series = Series(maxlen)
    for time, value in points:
        series.append(time, value)
    kept = points[-maxlen:]
    assert len(series) == len(kept)
    assert series.since(start) == [point for point in kept if point[0] >= start]
    assert series.last == (kept[-1][1] if kept else None)
    assert series.last_time == (kept[-1][0] if kept else None)


def test_a_point_older_than_the_newest_is_ignored() -> None:
    series = Series()
    series.append(2.0, 1.0)
    series.append(1.0, 1.0)
    series.append(2.0, None)
    assert series.since(0) == [(2.0, 1.0), (2.0, None)]


def test_a_partial_interval_is_interpolated() -> None:
    total = Cumulative()
    total.add(0, 1, 10)
    total.add(1, 2, 20)
    assert total.between(0, 2) == 30
    assert total.between(0.5, 1.5) == pytest.approx(5 + 10)
    assert total.ends(0.5, 2) == [1, 2]


def test_the_amount_in_a_gap_is_unknown_rather_than_zero() -> None:
    total = Cumulative()
    total.add(0, 1, 10)
    total.add(5, 6, 7)
    assert total.between(0.5, 5.5) is None
    assert total.between(2, 3) is None
    assert total.between(5, 6) == 7
    assert total.between(6, 7) is None and total.between(-1, 1) is None
    assert total.amount == 17


def test_the_amount_across_a_counter_reset_is_unknown() -> None:
    total = Cumulative()
    for time, value in ((0, 100), (1, 110), (2, 4), (3, 9)):
        total.add_total(time, value)
    assert total.between(0, 1) == 10
    assert total.between(2, 3) == 5
    assert total.between(0.5, 2.5) is None


@given(st.lists(st.tuples(st.floats(0.5, 2), st.integers(0, 1000)), min_size=1, max_size=20))
def test_adjacent_ranges_add_up_to_the_total(intervals: list[tuple[float, int]]) -> None:
    total, time = Cumulative(), 0.0
    for length, amount in intervals:
        total.add(time, time + length, amount)
        time += length
    middle = time / 3
    first_part, second_part = total.between(0, middle), total.between(middle, time)
    assert first_part is not None and second_part is not None
    assert first_part + second_part == pytest.approx(sum(amount for _, amount in intervals))


def test_since_sums_only_the_measured_intervals() -> None:
    counts = Cumulative()
    assert counts.since(0) == 0
    counts.add(10, 11, 100)
    counts.add(20, 21, 10)
    assert counts.since(0) == 110 and counts.since(10.5) == 60
    assert counts.since(15) == 10 and counts.since(30) == 0
