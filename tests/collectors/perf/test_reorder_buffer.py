"""Tests sorting the records of several per-CPU buffers by time."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.trace import MAX_NS_OUT_OF_ORDER, ReorderBuffer

Item = tuple[int, str]


@given(st.lists(st.lists(st.integers(0, 2 * MAX_NS_OUT_OF_ORDER), max_size=20), max_size=8))
def test_every_item_is_released_once_and_none_before_its_time(reads: list[list[int]]) -> None:
    queue: ReorderBuffer[Item] = ReorderBuffer()
    released: list[Item] = []
    pushed: list[Item] = []
    for number, times in enumerate(reads):
        for index, time in enumerate(times):
            pushed.append((time, f"{number}.{index:02}"))
            queue.push(pushed[-1])
        horizon = queue.horizon(3 * MAX_NS_OUT_OF_ORDER, has_new_records=bool(times))
        settled = queue.before(horizon)
        assert all(time <= horizon for time, _ in settled)
        assert [time for time, _ in settled] == sorted(time for time, _ in settled)
        released += settled
    released += queue.before(2 * MAX_NS_OUT_OF_ORDER)
    assert sorted(released) == sorted(pushed)


def test_items_with_equal_times_keep_their_order() -> None:
    queue: ReorderBuffer[Item] = ReorderBuffer()
    for item in ((5, "z"), (4, "b"), (5, "a"), (4, "a")):
        queue.push(item)
    assert queue.before(5) == [(4, "b"), (4, "a"), (5, "z"), (5, "a")]


def test_with_a_backlog_the_newest_record_sets_the_horizon() -> None:
    queue: ReorderBuffer[Item] = ReorderBuffer()
    queue.push((7 * MAX_NS_OUT_OF_ORDER, "read"))
    queue.push_synthetic((9 * MAX_NS_OUT_OF_ORDER, "kvtop's own"))
    now = 10 * MAX_NS_OUT_OF_ORDER
    assert queue.horizon(now, has_new_records=True) == 6 * MAX_NS_OUT_OF_ORDER
    assert queue.horizon(now, has_new_records=False) == 9 * MAX_NS_OUT_OF_ORDER


def test_a_record_from_the_future_does_not_advance_the_horizon() -> None:
    queue: ReorderBuffer[Item] = ReorderBuffer()
    queue.push((10**15, "of the future"))
    now = 10 * MAX_NS_OUT_OF_ORDER
    assert queue.horizon(now, has_new_records=True) == 9 * MAX_NS_OUT_OF_ORDER
    assert queue.before(now) == []
