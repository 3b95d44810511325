"""Slices become consecutive intervals of what a thread did."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.scheduler.recent import MAX_SLICES_PER_RANGE, RecentIntervals
from kvtop.events import KernelState
from tests.collectors.requests.synthetic import SERVER, recent_of
from tests.collectors.scheduler.synthetic import raw_slice, running


def states(recent: RecentIntervals, began: float, ended: float) -> list[tuple[KernelState, float]]:
    intervals = recent.intervals(SERVER, began, ended)
    return [
        (interval.state, round(interval.seconds, 6))
        for interval in intervals
        if interval.seconds > 1e-6
    ]


def test_a_slice_is_split_and_clipped_to_the_range() -> None:
    recent = recent_of([raw_slice(SERVER, (1, 3, 6, 10), KernelState.DISK)])

    expected = [(KernelState.RUNNABLE, 1), (KernelState.RUNNING, 3), (KernelState.DISK, 2)]
    assert states(recent, 2, 8) == expected


def test_short_waits_are_taken_from_the_time_on_cpu() -> None:
    data = raw_slice(
        SERVER, (1, 1, 2, 2), KernelState.DISK, short_waits=[(KernelState.FUTEX, 0.25)]
    )

    assert states(recent_of([data]), 1, 2) == [
        (KernelState.FUTEX, 0.25),
        (KernelState.RUNNING, 0.75),
    ]


def test_gaps_and_other_threads_are_unknown() -> None:
    recent = recent_of([running(SERVER, 2, 4), running(SERVER + 1, 1, 7)])

    expected = [(KernelState.UNOBSERVED, 1), (KernelState.RUNNING, 2), (KernelState.UNOBSERVED, 3)]
    assert states(recent, 1, 7) == expected


def test_a_wait_in_progress_lasts_until_now() -> None:
    recent = RecentIntervals()

    recent.update([], [raw_slice(SERVER, (1, 1, 2, 5), KernelState.FUTEX)], forget_before=0)

    assert states(recent, 1, 5) == [(KernelState.RUNNING, 1), (KernelState.FUTEX, 3)]


def test_old_slices_are_forgotten() -> None:
    recent = recent_of([running(SERVER, 1, 2), running(SERVER, 2, 5)])

    recent.update([], [], forget_before=3)

    assert states(recent, 1, 5) == [(KernelState.UNOBSERVED, 1), (KernelState.RUNNING, 3)]


def test_only_the_end_of_a_range_with_too_many_slices_is_examined() -> None:
    end = MAX_SLICES_PER_RANGE + 101
    recent = recent_of(running(SERVER, time, time + 1) for time in range(1, end))

    first, *others = states(recent, 1, end + 0.5)

    assert first == (KernelState.UNOBSERVED, 100)
    assert others.count((KernelState.RUNNING, 1)) == MAX_SLICES_PER_RANGE


TIMES = st.integers(1, 20)


@given(st.lists(st.tuples(TIMES, TIMES, TIMES, TIMES), max_size=6))
def test_intervals_cover_the_range_even_if_slices_are_inconsistent(
    times: list[tuple[int, int, int, int]],
) -> None:
    recent = recent_of(raw_slice(SERVER, four, KernelState.FUTEX) for four in times)

    intervals = recent.intervals(SERVER, 5, 15)

    assert (intervals[0].start, intervals[-1].end) == (5, 15)
    assert all(interval.seconds > 0 for interval in intervals)
    assert all(earlier.end == later.start for earlier, later in pairwise(intervals))
