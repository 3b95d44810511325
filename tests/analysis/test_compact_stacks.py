"""Shortening stacks for a pane of a few rows."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.compact_stacks import Compacted, compact
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts


def counts_of(table: StackTable, stacks: dict[str, int]) -> dict[int, int]:
    return {stack(table, *names.split()): weight for names, weight in stacks.items()}


def names(table: StackTable, result: Compacted) -> set[str]:
    return {" ".join(table.frame(f).symbol for f in table.frames(s)) for s in result.counts}


def test_stacks_that_fit_are_unchanged() -> None:
    table = StackTable()
    counts = counts_of(table, {"main run parse": 5, "main run render": 5})

    assert compact(table, counts, rows=3) == Compacted(counts)


def test_only_as_much_trunk_is_removed_as_needed() -> None:
    table = StackTable()

    result = compact(table, counts_of(table, {"main run parse": 5, "main run render": 5}), rows=2)

    assert [frame.symbol for frame in result.trunk] == ["main"]
    assert names(table, result) == {"run parse", "run render"}


def test_a_rare_stack_beside_the_trunk_keeps_its_own_root() -> None:
    table = StackTable()
    counts = counts_of(table, {"main parse": 50, "main render": 48, "timer": 2})

    assert names(table, compact(table, counts, rows=1)) == {"parse", "render", "timer"}


def test_pass_through_frames_are_skipped_up_to_the_call_into_the_kernel() -> None:
    table = StackTable()
    counts = counts_of(table, {"flush reply send k:vfs_write k:tcp_sendmsg": 5, "parse": 5})

    assert names(table, compact(table, counts, rows=2)) == {"send tcp_sendmsg", "parse"}


def test_a_trunk_stays_collapsed_when_its_share_dips() -> None:
    table = StackTable()
    before = compact(table, counts_of(table, {"main a": 46, "main b": 46, "timer": 8}), rows=1)
    dipped = counts_of(table, {"main a": 44, "main b": 44, "timer": 12})

    assert compact(table, dipped, rows=1).trunk == ()
    assert compact(table, dipped, rows=1, previous=before).trunk == before.trunk != ()


@given(STACKS, st.integers(0, 4))
def test_the_weight_of_each_leaf_is_preserved(stacks: Stacks, rows: int) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)

    def leaves(counts: dict[int, int]) -> list[tuple[int, ...]]:
        return sorted(table.frames(s)[-1:] for s, weight in counts.items() for _ in range(weight))

    assert leaves(compact(table, counts, rows).counts) == leaves(counts)
