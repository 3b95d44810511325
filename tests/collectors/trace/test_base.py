"""Tests the rolling totals of the trace views."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.trace.base import WINDOW_SECONDS, RollingTotals, Totals


def test_only_the_slices_in_the_window_count() -> None:
    rolling: RollingTotals[str] = RollingTotals()
    for second in range(WINDOW_SECONDS + 3):
        rolling.totals_for("a").add(second)
        rolling.end_slice(1.0, 1.0)
    totals = rolling.sums()["a"]
    assert (totals.count, totals.longest) == (WINDOW_SECONDS, WINDOW_SECONDS + 2)
    assert rolling.seconds == WINDOW_SECONDS
    assert RollingTotals().share == 1.0 and not rolling


def test_the_totals_of_a_whole_run_keep_every_event_in_a_bounded_number_of_rows() -> None:
    rolling: RollingTotals[int] = RollingTotals()
    rolling.keep_whole_run(coarser=lambda thread: -1)
    for second in range(100):
        for thread in range(100):
            rolling.totals_for(100 * second + thread).add(5)
        rolling.end_slice(0.5, 1.0)

    rows = rolling.sums()

    assert sum(totals.count for totals in rows.values()) == 20_000
    assert len(rows) < 4000
    assert (rolling.seconds, rolling.share) == (100, 0.5)


def test_a_partly_recorded_slice_weighs_as_much_as_a_whole_one() -> None:
    rolling: RollingTotals[str] = RollingTotals()
    for recorded, nanoseconds in (1.0, 1100), (0.1, 0):
        rolling.totals_for("a").add(nanoseconds)
        rolling.end_slice(recorded, 1.0)
    totals = rolling.sums()["a"]
    assert (totals.count, totals.total / totals.timed, rolling.share) == (11, 100, 0.55)


@given(st.lists(st.tuples(st.none() | st.integers(0, 10**12), st.integers(0, 3)), max_size=40))
def test_merged_totals_equal_the_totals_of_all_events(added: list[tuple[int | None, int]]) -> None:
    whole, merged = Totals(), Totals()
    for duration, key in added:
        part = Totals()
        for totals in (whole, part):
            totals.add(duration)
            totals.breakdown[key] += 1
        merged.merge(part, scale=1)
    assert whole == merged
    timed = [duration for duration, _ in added if duration is not None]
    assert merged.latency.longest == (max(timed) / 1e9 if timed else None)
    assert merged.latency.timed == len(timed) <= merged.latency.count == len(added)
