"""Moving windows and fixed time ranges."""

from __future__ import annotations

import pytest

from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import WINDOWS, Scope, TimeRange


def test_a_window_ends_at_the_newest_sample() -> None:
    scope = Scope(30.0)
    assert scope.bounds(100.0) == (70.0, 100.0)
    assert scope.bounds(None) == (None, None)


def test_a_range_excludes_its_end() -> None:
    time_range = TimeRange(10.0, 12.0)
    start, last = Scope().limited_to(time_range).bounds(100.0)
    assert start == 10.0 and last is not None and 11.999 < last < 12.0
    assert Scope().limited_to(time_range).bounds(None) == (start, last)


@pytest.mark.parametrize("end", [10.0, 9.0])
def test_an_empty_range_is_refused(end: float) -> None:
    with pytest.raises(ValueError, match="is empty"):
        TimeRange(10.0, end)


def test_the_filter_selects_the_samples_in_scope() -> None:
    assert Scope(10).filter(100.0) == SampleFilter(90.0, 100.0)
    assert Scope(10).filter(None, "node0") == SampleFilter(labels=frozenset(("node0",)))
    time_range = TimeRange(5.0, 7.0)
    assert Scope(10).limited_to(time_range).filter(100.0) == SampleFilter(5.0, time_range.last)


def test_stepping_stops_at_the_shortest_and_the_longest_window() -> None:
    scope = Scope(30.0)
    for _ in range(8):
        scope = scope.shorter()
    assert scope == Scope(WINDOWS[0])
    for _ in range(12):
        scope = scope.longer()
    assert scope == Scope(WINDOWS[-1])


def test_resizing_a_range_keeps_its_end() -> None:
    scope = Scope(30.0).limited_to(TimeRange(100.0, 130.0))
    assert scope.longer().range == TimeRange(70.0, 130.0)
    assert scope.shorter().range == TimeRange(120.0, 130.0)
