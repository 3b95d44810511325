"""Stacks of C++ programs that use fibers and function objects."""

from __future__ import annotations

import pytest

from kvtop.analysis.stacks.trim_stacks import trim_stacks
from kvtop.model.profile.stacks import StackTable

BOUND = "std::_Bind<void (Pool::*(Pool*))()>"


@pytest.mark.parametrize("root", ["__start_context", "[unknown 0x51840 near __asprintf]"])
def test_the_stack_of_a_fiber_is_complete(root: str) -> None:
    table = StackTable()
    frames = [table.frame_id(root, "libc.so.6"), table.frame_id("tick", "shop")]

    assert not table.is_truncated(table.stack_id(frames))


@pytest.mark.parametrize(
    "adapter",
    [
        "std::function<void ()>::operator()",
        f"std::_Function_handler<void (), {BOUND} >::_M_invoke",
        f"std::__invoke_r<void, {BOUND}&>",
        f"{BOUND}::operator()<, void>",
        f"{BOUND}::__call<void, , 0ul>",
    ],
)
def test_frames_that_forward_a_call_are_folded_away(adapter: str) -> None:
    table = StackTable()
    caller, between, callee = (table.frame_id(name, "shop") for name in ("run", adapter, "tick"))

    trimmed = trim_stacks(table, {table.stack_id([caller, between, callee]): 1})

    assert trimmed == {table.stack_id([caller, callee]): 1}
