"""Functions that the compiler put into others get their part of each fold."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.events import InlinedPath
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.inlined import with_inlined
from kvtop.profile.stacks import StackTable

SERVE = Frame("serve", "store", FrameKind.NATIVE)


def test_a_function_is_divided_by_what_it_called() -> None:
    table = StackTable()
    serve, free = table.frame_id("serve", "/srv/store"), table.frame_id("free", "/lib/libc.so.6")
    table.inlined[SERVE] = (
        InlinedPath("", ("tax", "round_up"), 30),
        InlinedPath("", (), 10),
        InlinedPath("free", ("close",), 5),
    )
    folds = {"a": {table.stack_id([serve]): 8, table.stack_id([serve, free]): 3}}
    (found,) = with_inlined(table, folds).values()
    assert {
        tuple(table.frame(at).symbol for at in table.frames(s)): n for s, n in found.items()
    } == {("serve", "tax", "round_up"): 6, ("serve",): 2, ("serve", "close", "free"): 3}


def test_a_wait_is_in_the_functions_that_call_all_else() -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id("serve", "/srv/store"), table.frame_id("recv", "libc")])
    paths = InlinedPath("", ("ask", "pack"), 9), InlinedPath("close", ("ask",), 1)
    table.inlined[SERVE] = paths
    ((found,),) = with_inlined(table, {"": {stack: 5}}).values()
    assert [table.frame(at).symbol for at in table.frames(found)] == ["serve", "ask", "recv"]


@example([1, 1, 1, 9, 9, 9], [15, 2])
@given(
    st.lists(st.integers(1, 100), min_size=1, max_size=5),
    st.lists(st.integers(1, 50), min_size=1, max_size=30),
)
def test_nothing_is_lost_and_many_small_folds_have_the_proportions(
    samples: list[int], weights: list[int]
) -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id("serve", "/srv/store")])
    paths = [InlinedPath("", (f"f{at}",), n) for at, n in enumerate(samples)]
    table.inlined[SERVE] = tuple(paths)
    found = with_inlined(table, {at: {stack: n} for at, n in enumerate(weights)})
    assert [sum(counts.values()) for counts in found.values()] == weights
    for path in paths:
        frames = [
            table.intern(SERVE),
            table.intern(Frame(*path.functions, "store", FrameKind.NATIVE)),
        ]
        got = sum(counts.get(table.stack_id(frames), 0) for counts in found.values())
        assert abs(got - sum(weights) * path.samples / sum(samples)) < len(samples)
