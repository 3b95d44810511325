"""Which moments a scope shows, and how window and range follow each other."""

from __future__ import annotations

import pytest

from kvtop.profile.ring import SampleFilter
from kvtop.profile.scope import WINDOWS, Scope, TimeRange


def test_a_window_ends_at_the_newest_sample() -> None:
    scope = Scope(30.0)
    assert scope.bounds(100.0) == (70.0, 100.0)
    assert scope.bounds(None) == (None, None)


def test_a_range_leaves_its_end_out() -> None:
    chosen = TimeRange(10.0, 12.0)
    start, last = Scope().limited_to(chosen).bounds(100.0)
    assert start == 10.0 and last is not None and 11.999 < last < 12.0
    assert Scope().limited_to(chosen).bounds(None) == (start, last)


@pytest.mark.parametrize("end", [10.0, 9.0])
def test_an_empty_range_is_refused(end: float) -> None:
    with pytest.raises(ValueError, match="holds no moment"):
        TimeRange(10.0, end)


def test_a_filter_keeps_the_samples_of_the_scope() -> None:
    assert Scope(10).filter(100.0) == SampleFilter(90.0, 100.0)
    assert Scope(10).filter(None, "node0") == SampleFilter(labels=frozenset(("node0",)))
    chosen = TimeRange(5.0, 7.0)
    assert Scope(10).limited_to(chosen).filter(100.0) == SampleFilter(5.0, chosen.last)


def test_windows_go_from_shortest_to_longest() -> None:
    scope = Scope(30.0)
    for _ in range(8):
        scope = scope.shorter()
    assert scope == Scope(WINDOWS[0])
    for _ in range(12):
        scope = scope.longer()
    assert scope == Scope(WINDOWS[-1])


def test_a_range_becomes_longer_at_its_beginning() -> None:
    inside = Scope(30.0).limited_to(TimeRange(100.0, 130.0))
    assert inside.longer().range == TimeRange(70.0, 130.0)
    assert inside.shorter().range == TimeRange(120.0, 130.0)
