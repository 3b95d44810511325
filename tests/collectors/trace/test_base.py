"""Sums over the last turns."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.trace.base import WINDOW_SECONDS, RollingTotals, Totals


def test_only_the_last_turns_count() -> None:
    tally: RollingTotals[str] = RollingTotals()
    for turn in range(WINDOW_SECONDS + 3):
        tally.totals_for("a").add(turn)
        tally.end_slice(0.5, 1.0)
    one = tally.sums()["a"]
    assert (one.count, one.longest) == (WINDOW_SECONDS, WINDOW_SECONDS + 2)
    assert tally.recorded == 0.5 * WINDOW_SECONDS and tally.share == 0.5
    assert RollingTotals().share == 1.0 and not tally


@given(st.lists(st.tuples(st.none() | st.integers(0, 10**12), st.integers(0, 3)), max_size=40))
def test_merged_sums_are_the_sums_of_all(added: list[tuple[int | None, int]]) -> None:
    whole, merged = Totals(), Totals()
    for duration, mark in added:
        part = Totals()
        for one in (whole, part):
            one.add(duration)
            one.breakdown[mark] += 1
        merged.merge(part)
    assert whole == merged
    timed = [duration for duration, _ in added if duration is not None]
    assert merged.latency.longest == (max(timed) / 1e9 if timed else None)
    assert merged.latency.timed == len(timed) <= merged.latency.count == len(added)
