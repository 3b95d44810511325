"""Detection of spikes in a time series."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.series import Spike, spikes


def series(*values: float | None) -> list[tuple[float, float | None]]:
    """Return one point per second, starting at 1."""
    return [(float(time), value) for time, value in enumerate(values, 1)]


def test_spikes_are_sorted_by_height_and_include_high_neighbors() -> None:
    detected = spikes(series(1, 1, 9, 10, 1, 1, 1, 30, 1, 1), 1.0)
    assert detected == [Spike(7.0, 8.0, 30), Spike(2.0, 4.0, 10)]


def test_a_gap_ends_a_spike() -> None:
    assert spikes(series(1, 10, None, 9, 1, 1, 1), 1.0) == [Spike(1.0, 2.0, 10), Spike(3.0, 4.0, 9)]


@pytest.mark.parametrize("values", [(), (None, None), (3, 3, 3), (5,)])
def test_a_flat_or_empty_series_has_no_spikes(values: tuple[float | None, ...]) -> None:
    assert spikes(series(*values), 1.0) == []


@given(st.lists(st.none() | st.floats(0, 100), max_size=40))
def test_spikes_do_not_overlap_and_contain_their_peak(values: list[float | None]) -> None:
    points = series(*values)
    detected = spikes(points, 1.0)
    assert [spike.peak for spike in detected] == sorted(
        (spike.peak for spike in detected), reverse=True
    )
    times_per_spike = [
        {time for time, _ in points if spike.start < time <= spike.end} for spike in detected
    ]
    assert sum(map(len, times_per_spike)) == len(set().union(*times_per_spike))
    for spike, times in zip(detected, times_per_spike, strict=True):
        assert spike.peak == max(
            value for time, value in points if time in times and value is not None
        )
