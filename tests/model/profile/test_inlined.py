"""Attribution of a function's samples to the functions that were inlined into it."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.model.events import InlinedPath
from kvtop.model.profile.frames import KERNEL_OBJECT, Frame, FrameKind
from kvtop.model.profile.inlined import with_inlined
from kvtop.model.profile.stacks import StackTable

SERVE = Frame("serve", "store", FrameKind.NATIVE)


def symbols(table: StackTable, stack: int) -> tuple[str, ...]:
    return tuple(table.frame(frame).symbol for frame in table.frames(stack))


def test_samples_are_split_among_the_paths_that_lead_to_the_callee() -> None:
    table = StackTable()
    serve, free = table.frame_id("serve", "/srv/store"), table.frame_id("free", "/lib/libc.so.6")
    table.inlined[SERVE] = (
        InlinedPath("", ("tax", "round_up"), 30),
        InlinedPath("", (), 10),
        InlinedPath("free", ("close",), 5),
    )
    groups = {"a": {table.stack_id([serve]): 8, table.stack_id([serve, free]): 3}}

    (counts,) = with_inlined(table, groups).values()

    assert {symbols(table, stack): weight for stack, weight in counts.items()} == {
        ("serve", "tax", "round_up"): 6,
        ("serve",): 2,
        ("serve", "close", "free"): 3,
    }


def test_every_entry_into_the_kernel_follows_the_path_to_the_kernel() -> None:
    table = StackTable()
    fault = table.frame_id("asm_exc_page_fault", KERNEL_OBJECT)
    stack = table.stack_id([table.frame_id("serve", "/srv/store"), fault])
    table.inlined[SERVE] = InlinedPath("", ("tax",), 9), InlinedPath(KERNEL_OBJECT, ("fill",), 1)

    ((expanded,),) = with_inlined(table, {"": {stack: 5}}).values()

    assert symbols(table, expanded) == ("serve", "fill", "asm_exc_page_fault")


def test_an_unsampled_callee_gets_the_functions_common_to_all_paths() -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id("serve", "/srv/store"), table.frame_id("recv", "libc")])
    paths = InlinedPath("", ("ask", "pack"), 9), InlinedPath("close", ("ask",), 1)
    table.inlined[SERVE] = paths

    ((expanded,),) = with_inlined(table, {"": {stack: 5}}).values()

    assert symbols(table, expanded) == ("serve", "ask", "recv")


def test_one_sample_of_a_recursive_function_stays_one_stack() -> None:
    table, period = StackTable(), 10_101_010
    stack = table.stack_id([table.frame_id("serve", "/srv/store")] * 12)
    table.inlined[SERVE] = InlinedPath("serve", ("left",), 5), InlinedPath("serve", ("right",), 5)

    (counts,) = with_inlined(table, {"": {stack: period}}, sample_weight=period).values()

    assert list(counts.values()) == [period]


@example([1, 1, 1, 9, 9, 9], [15, 2])
@given(
    st.lists(st.integers(1, 100), min_size=1, max_size=5),
    st.lists(st.integers(1, 50), min_size=1, max_size=30),
)
def test_small_weights_keep_their_totals_and_the_overall_proportions(
    samples: list[int], weights: list[int]
) -> None:
    table = StackTable()
    stack = table.stack_id([table.frame_id("serve", "/srv/store")])
    paths = [InlinedPath("", (f"f{index}",), count) for index, count in enumerate(samples)]
    table.inlined[SERVE] = tuple(paths)
    groups = with_inlined(table, {index: {stack: count} for index, count in enumerate(weights)})
    assert [sum(counts.values()) for counts in groups.values()] == weights
    for path in paths:
        frames = [
            table.intern(SERVE),
            table.intern(Frame(*path.functions, "store", FrameKind.NATIVE)),
        ]
        received = sum(counts.get(table.stack_id(frames), 0) for counts in groups.values())
        assert abs(received - sum(weights) * path.samples / sum(samples)) < len(samples)
