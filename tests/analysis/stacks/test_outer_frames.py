"""Where the towers of a flamegraph of a few rows begin."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.stacks.outer_frames import without_outer_frames
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts, symbols_of


def shortened(*profiles: dict[str, int], rows: int = 2) -> dict[str, int]:
    """Return what a live view shows after each of the profiles in turn."""
    table, cut = StackTable(), set[Frame]()
    for profile in profiles:
        counts = {stack(table, *names.split()): weight for names, weight in profile.items()}
        inner, cut = without_outer_frames(table, counts, rows, cut)
    return {" ".join(symbols_of(table, stack)): weight for stack, weight in inner.items()}


def test_stacks_that_fit_are_unchanged() -> None:
    assert shortened({"serve parse": 3}) == {"serve parse": 3}


def test_a_tower_begins_where_its_time_divides() -> None:
    profile = {"wrap serve parse": 5, "wrap serve render": 5}

    assert shortened(profile) == {"serve parse": 5, "serve render": 5}


def test_an_entry_point_goes_if_it_divides_only_into_wrappers() -> None:
    profile = {"run pool task serve parse": 6, "run timer task flush write": 4}

    assert shortened(profile) == {"serve parse": 6, "flush write": 4}


def test_the_function_that_calls_the_kernel_stays() -> None:
    assert shortened({"serve save k:write k:copy": 9}) == {"save write copy": 9}


def test_a_function_with_work_of_its_own_stays() -> None:
    profile = {"serve": 15, "serve parse token": 85}

    assert shortened(profile) == profile


def test_a_frame_does_not_come_back_for_a_slight_change() -> None:
    before, after = ({"serve": own, "serve parse token": 100 - own} for own in (8, 15))

    assert shortened(before, after) == {"[outer frames]": 15, "parse token": 85}


@given(STACKS, st.integers(1, 4))
def test_no_weight_is_lost(stacks: Stacks, rows: int) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)

    assert sum(without_outer_frames(table, counts, rows).counts.values()) == sum(counts.values())
