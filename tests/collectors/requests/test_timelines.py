"""Slices become consecutive spans of what a thread did."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.timelines import MAX_SLICES_PER_RANGE, Timelines
from kvtop.events import Activity
from tests.collectors.requests.synthetic import SERVER, raw_slice, running, timelines_of


def activities(timelines: Timelines, began: float, ended: float) -> list[tuple[Activity, float]]:
    spans = timelines.spans(SERVER, began, ended)
    return [(span.activity, round(span.seconds, 6)) for span in spans if span.seconds > 1e-6]


def test_a_slice_is_split_and_clipped_to_the_range() -> None:
    timelines = timelines_of([raw_slice(SERVER, (1, 3, 6, 10), Activity.DISK)])

    expected = [(Activity.ON_CPU, 1), (Activity.DISK, 3), (Activity.RUNNABLE, 2)]
    assert activities(timelines, 2, 8) == expected


def test_short_waits_are_taken_from_the_time_on_cpu() -> None:
    data = raw_slice(SERVER, (1, 2, 2, 2), Activity.DISK, short_waits={Activity.LOCK: 0.25})

    assert activities(timelines_of([data]), 1, 2) == [
        (Activity.LOCK, 0.25),
        (Activity.ON_CPU, 0.75),
    ]


def test_gaps_and_other_threads_are_unknown() -> None:
    timelines = timelines_of([running(SERVER, 2, 4), running(SERVER + 1, 1, 7)])

    expected = [(Activity.UNKNOWN, 1), (Activity.ON_CPU, 2), (Activity.UNKNOWN, 3)]
    assert activities(timelines, 1, 7) == expected


def test_a_wait_in_progress_lasts_until_now() -> None:
    timelines = Timelines(lambda thread: raw_slice(thread, (1, 2, 0, 0), Activity.LOCK))

    timelines.update([], now=5, forget_before=0)

    assert activities(timelines, 1, 5) == [(Activity.ON_CPU, 1), (Activity.LOCK, 3)]


def test_old_slices_are_forgotten() -> None:
    timelines = timelines_of([running(SERVER, 1, 2), running(SERVER, 2, 5)])

    timelines.update([], now=5, forget_before=3)

    assert activities(timelines, 1, 5) == [(Activity.UNKNOWN, 1), (Activity.ON_CPU, 3)]


def test_only_the_end_of_a_range_with_too_many_slices_is_examined() -> None:
    end = MAX_SLICES_PER_RANGE + 101
    timelines = timelines_of(running(SERVER, time, time + 1) for time in range(1, end))

    first, *others = activities(timelines, 1, end + 0.5)

    assert first == (Activity.UNKNOWN, 100)
    assert others.count((Activity.ON_CPU, 1)) == MAX_SLICES_PER_RANGE


TIMES = st.integers(1, 20)


@given(st.lists(st.tuples(TIMES, TIMES, TIMES, TIMES), max_size=6))
def test_spans_cover_the_range_even_if_slices_are_inconsistent(
    times: list[tuple[int, int, int, int]],
) -> None:
    timelines = timelines_of(raw_slice(SERVER, four, Activity.LOCK) for four in times)

    spans = timelines.spans(SERVER, 5, 15)

    assert (spans[0].began, spans[-1].ended) == (5, 15)
    assert all(span.seconds > 0 for span in spans)
    assert all(earlier.ended == later.began for earlier, later in pairwise(spans))
