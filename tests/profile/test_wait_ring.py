"""The ring of waits: of each wait the part that lies in a stretch of time."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.events import Role, StackSample
from kvtop.profile.ring import GroupKey, SampleFilter, WaitRing
from kvtop.profile.stacks import StackTable

Wait = tuple[int, int, int]
"""Begin and end in ms, number of the stack."""
waits = st.lists(
    st.tuples(st.integers(0, 30_000), st.integers(0, 30_000), st.integers(0, 2)).map(
        lambda w: (min(w[:2]), max(w[:2]), w[2])
    ),
    max_size=30,
)


def held(waits: list[Wait]) -> tuple[WaitRing, list[int]]:
    table = StackTable()
    stacks = [table.stack_id([table.frame_id(f"f{n}", "")]) for n in range(3)]
    ring = WaitRing(table)
    for begin, end, stack in waits:
        period = (end - begin) * 1_000_000
        ring.append(
            StackSample(end / 1e3, 1, stack, "t", "blocked", period, stacks[stack]), "a", Role.OTHER
        )
    return ring, stacks


@given(waits, st.integers(0, 30_000), st.integers(1, 30_000))
def test_a_stretch_holds_the_parts_of_the_waits_that_lie_in_it(
    waits: list[Wait], start: int, length: int
) -> None:
    ring, stacks = held(waits)
    end = start + length
    expected = dict.fromkeys(stacks, 0)
    for begin, over, stack in waits:
        expected[stacks[stack]] += max(0, min(over, end) - max(begin, start))
    stretch = SampleFilter(start / 1e3, end / 1e3)
    found = ring.stack_counts(stretch, "period")
    assert {s: round(found.get(s, 0) / 1e6, 3) for s in stacks} == expected
    grouped = ring.stack_counts_by(stretch, GroupKey.THREAD, "period")
    assert sum(sum(counts.values()) for counts in grouped.values()) == sum(found.values())


def test_who_was_woken_after_a_minute_did_not_wait_it_in_the_last_seconds() -> None:
    ring, stacks = held([(0, 60_000, 0), (59_000, 60_500, 1)])
    assert ring.stack_counts(SampleFilter(start=55.5), "period") == {
        stacks[0]: 4_500_000_000,
        stacks[1]: 1_500_000_000,
    }
    assert ring.stack_counts(SampleFilter(10.0, 11.0), "period") == {stacks[0]: 1_000_000_000}
