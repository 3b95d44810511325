"""Off-CPU samples count only as far as they overlap the selected time range."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.events import Role, StackSample
from kvtop.profile.ring import GroupKey, SampleFilter, WaitRing
from kvtop.profile.stacks import StackTable

Wait = tuple[int, int, int]
"""Start and end in milliseconds, and the number of the stack."""
WAITS = st.lists(
    st.tuples(st.integers(0, 30_000), st.integers(0, 30_000), st.integers(0, 2)).map(
        lambda wait: (min(wait[:2]), max(wait[:2]), wait[2])
    ),
    max_size=30,
)


def make_ring(waits: list[Wait]) -> tuple[WaitRing, list[int]]:
    table = StackTable()
    stacks = [table.stack_id([table.frame_id(f"f{n}", "")]) for n in range(3)]
    ring = WaitRing(table)
    for wait_start, end, stack in waits:
        period = (end - wait_start) * 1_000_000
        ring.append(
            StackSample(end / 1e3, 1, stack, "t", "blocked", period, stacks[stack]), "a", Role.OTHER
        )
    return ring, stacks


@given(WAITS, st.integers(0, 30_000), st.integers(1, 30_000))
def test_a_range_counts_the_overlapping_part_of_each_wait(
    waits: list[Wait], start: int, length: int
) -> None:
    ring, stacks = make_ring(waits)
    end = start + length
    expected = dict.fromkeys(stacks, 0)
    for wait_start, wait_end, stack in waits:
        expected[stacks[stack]] += max(0, min(wait_end, end) - max(wait_start, start))
    time_range = SampleFilter(start / 1e3, end / 1e3)
    nanoseconds = ring.stack_counts(time_range, "period")
    assert {stack: round(nanoseconds.get(stack, 0) / 1e6, 3) for stack in stacks} == expected
    grouped = ring.stack_counts_by(time_range, GroupKey.THREAD, "period")
    assert sum(sum(counts.values()) for counts in grouped.values()) == sum(nanoseconds.values())


def test_a_long_wait_is_clipped_to_the_range() -> None:
    ring, stacks = make_ring([(0, 60_000, 0), (59_000, 60_500, 1)])
    assert ring.stack_counts(SampleFilter(start=55.5), "period") == {
        stacks[0]: 4_500_000_000,
        stacks[1]: 1_500_000_000,
    }
    assert ring.stack_counts(SampleFilter(10.0, 11.0), "period") == {stacks[0]: 1_000_000_000}
