"""Choosing the functions for a pane of a few rows."""

from __future__ import annotations

from collections.abc import Set

from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.compact_stacks import drawable_functions, fit_to_rows, with_only
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts

MIN_WEIGHT = 4


def compacted(stacks: dict[str, int], rows: int, drawn: Set[str] = frozenset()) -> set[str]:
    table = StackTable()
    counts = {stack(table, *names.split()): weight for names, weight in stacks.items()}
    functions = drawable_functions(table, counts, False, MIN_WEIGHT)
    previous = {function for function in functions if table.frame(function).symbol in drawn}
    chosen = fit_to_rows(table, counts, functions, rows, MIN_WEIGHT, previous)
    return {
        " ".join(table.frame(frame).symbol for frame in table.frames(each))
        for each in with_only(table, counts, chosen)
    }


def test_stacks_that_fit_are_unchanged() -> None:
    stacks = {"serve run parse": 5, "serve run render": 5}

    assert compacted(stacks, rows=3) == set(stacks)


def test_the_function_in_which_the_time_divides_is_kept() -> None:
    stacks = {"serve run call parse": 5, "serve run render": 5}

    assert compacted(stacks, rows=2) == {"run parse", "run render"}


def test_the_call_into_the_kernel_is_kept() -> None:
    assert compacted({"flush reply send k:vfs_write k:tcp_sendmsg": 5}, 2) == {"send tcp_sendmsg"}


def test_a_caller_that_passes_nearly_all_time_on_is_not_put_beside_its_callee() -> None:
    assert compacted({"report render_rows": 95, "report": 5}, rows=1) == {"render_rows", ""}


def test_a_narrow_function_counts_for_its_caller() -> None:
    assert compacted({"run parse": 50, "run log": 3}, rows=5) == {"run parse", "run"}


def test_a_function_keeps_its_row_when_another_is_slightly_ahead() -> None:
    stacks = {"outer inner": 50, "outer": 52}

    assert compacted(stacks, rows=1) == {"outer"}
    assert compacted(stacks, rows=1, drawn={"inner"}) == {"inner", ""}


@given(STACKS, st.integers(0, 4))
def test_a_kept_function_has_all_its_samples_and_is_below_its_kept_callers(
    stacks: Stacks, rows: int
) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)
    functions = drawable_functions(table, counts, False, 0)
    chosen = fit_to_rows(table, counts, functions, rows, min_weight=1)

    def weight_of(counts: dict[int, int], caller: int, callee: int) -> int:
        paths = ((table.frames(each), weight) for each, weight in counts.items())
        return sum(
            weight
            for path, weight in paths
            if caller in path and callee in path and path.index(caller) <= path.index(callee)
        )

    shown = with_only(table, counts, chosen)
    pairs = [(caller, callee) for caller in chosen for callee in chosen]
    assert [weight_of(shown, *pair) for pair in pairs] == [weight_of(counts, *p) for p in pairs]
