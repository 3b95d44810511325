"""Interning and compaction of stacks, and the detection of truncated ones."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.model.events import LateFrame, SourceCall
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from kvtop.model.profile.stacks import MAX_STACK_BYTES, MAX_STACK_DEPTH, PinnedStacks, StackTable
from tests.factories.stacks import stack, symbols_of


@given(st.lists(st.lists(st.integers(0, 5), max_size=4)))
def test_equal_stacks_have_one_id_and_read_back(stacks: list[list[int]]) -> None:
    table = StackTable()
    names = [table.frame_id(f"f{n}", "/bin/x") for n in range(6)]
    ids = [table.stack_id([names[n] for n in frames]) for frames in stacks]
    for frames, stack_id in zip(stacks, ids, strict=True):
        assert [table.frame(frame).symbol for frame in table.frames(stack_id)] == [
            f"f{n}" for n in frames
        ]
    assert len(set(ids)) == len(set(map(tuple, stacks))) == len(table)


def test_pinning_again_keeps_only_the_new_set_of_stacks() -> None:
    table = StackTable()
    old, both, new = (stack(table, name) for name in ("old", "both", "new"))
    PinnedStacks(table, [old, both, both]).pin([both, new])
    table.compact()
    table.compact()
    assert len(table) == 2
    assert table.frames(both) and table.frames(new)


def test_compaction_keeps_only_retained_stacks() -> None:
    table = StackTable()
    retained, unretained = stack(table, "_start", "main"), stack(table, "_start", "gone")
    table.retain(retained)
    dropped_frame = table.frames(unretained)[1]
    table.compact()
    assert table.frames(unretained)  # It survives one compaction, for batches that are in flight.
    table.compact()
    assert [table.frame(frame).symbol for frame in table.frames(retained)] == ["_start", "main"]
    with pytest.raises(KeyError):
        table.frames(unretained)
    with pytest.raises(KeyError):
        table.frame(dropped_frame)
    with pytest.raises(KeyError):
        table.retain(unretained)
    table.release(retained)
    table.compact()
    assert len(table) == table.frame_count == 0


def test_an_id_is_never_used_twice() -> None:
    table = StackTable()
    first = stack(table, "a")
    table.compact()
    table.compact()
    assert stack(table, "b") != first
    assert stack(table, "a") != first


def test_interning_again_in_a_new_generation_keeps_the_id() -> None:
    table = StackTable()
    stack_id = stack(table, "_start", "main")
    for _ in range(5):
        table.compact()
        assert stack(table, "_start", "main") == stack_id


@pytest.mark.slow
@pytest.mark.live
def test_the_table_stays_bounded_over_a_long_run() -> None:
    table = StackTable()
    largest = 0
    for n in range(60_000):
        stack_id = stack(table, "_start", f"jitted_{n}")
        table.retain(stack_id)
        table.release(stack_id)
        table.maybe_compact()
        largest = max(largest, len(table), table.frame_count)
    assert largest < 25_000


COMPLETE = [
    ("[unknown]", "[unknown]", "runtime.main", "main.main"),
    ("[unknown]", "[unknown]", "runtime.goexit.abi0", "main.work"),
    ("[unknown]", "[unknown]", "__libc_start_call_main", "main"),
    ("_start", "__libc_start_main", "main"),
    ("__libc_start_call_main", "heavy"),
    ("__libc_start_main@@GLIBC_2.34", "main"),
    ("_dl_start_user", "dl_main"),
    ("clone3", "start_thread", "run"),
    ("__clone", "start_thread"),
    ("[unknown]", "start_thread", "run"),
    ("runtime.goexit.abi0", "main.main"),
    ("runtime.mstart.abi0", "runtime.schedule"),
    ("start", "run"),
    ("libc_start_main_stage2", "main"),
    ("m:[unknown]", "run"),
    ("k:ret_from_fork_asm", "k:kthread", "k:worker_thread"),
    ("k:common_startup_64", "k:start_secondary", "k:default_idle"),
    ("k:entry_SYSCALL_64_after_hwframe", "k:do_syscall_64", "k:__x64_sys_exit_group", "k:do_exit"),
    ("k:entry_SYSCALL_64_after_hwframe", "k:do_syscall_64", "k:do_execve", "k:load_elf_binary"),
]
TRUNCATED = [
    (),
    ("main",),
    ("[unknown]", "[unknown]", "_start"),
    ("[unknown]", "_PyEval_EvalFrameDefault"),
    ("k:entry_SYSCALL_64_after_hwframe", "k:do_syscall_64", "k:ksys_read"),
    ("k:asm_exc_page_fault", "k:exc_page_fault"),
    ("start_threads_of_mine", "run"),
    ("m:[unknown]",),
    ("m:[unknown]", "m:qsort_r"),
    ("m:[unknown]", "k:entry_SYSCALL_64_after_hwframe"),
]


@pytest.mark.parametrize("symbols", COMPLETE)
def test_a_stack_that_reaches_a_thread_entry_is_complete(symbols: tuple[str, ...]) -> None:
    table = StackTable()
    assert not table.is_truncated(stack(table, *symbols))


def test_a_stack_that_reaches_the_function_of_a_std_thread_is_complete() -> None:
    table, run = StackTable(), "std::thread::_State_impl<std::thread::_Invoker<Work> >::_M_run"
    frames = [make_frame(symbol, "/bin/x") for symbol in ("[unknown]", run, "work")]
    assert not table.is_truncated(table.stack_id(list(map(table.intern, frames))))


@pytest.mark.parametrize("symbols", TRUNCATED)
def test_a_stack_without_a_thread_entry_is_truncated(symbols: tuple[str, ...]) -> None:
    table = StackTable()
    assert table.is_truncated(stack(table, *symbols))


def test_an_unsymbolized_leaf_is_detected() -> None:
    table = StackTable()
    assert table.has_unsymbolized_leaf(stack(table, "_start", "[unknown]"))
    assert not table.has_unsymbolized_leaf(stack(table, "[unknown]", "main"))


def test_interpreter_frames_become_native_on_a_stack_without_python() -> None:
    table = StackTable()
    plain = stack(table, "_start", "PyIter_Next", "_PyEval_EvalFrameDefault")
    traced = stack(table, "_start", "py::run:/app.py", "_PyEval_EvalFrameDefault")
    kinds = [
        table.frame(frame).kind for stack_id in (plain, traced) for frame in table.frames(stack_id)
    ]
    assert kinds == [*[FrameKind.NATIVE] * 4, FrameKind.MANAGED, FrameKind.INTERPRETER]
    assert table.frame(table.frames(plain)[-1]).symbol == "_PyEval_EvalFrameDefault"
    table.retain(plain)
    for _ in range(2):
        table.compact()
    again = stack(table, "_start", "PyIter_Next", "_PyEval_EvalFrameDefault")
    assert again == plain


def test_late_symbols_apply_to_existing_stacks() -> None:
    table = StackTable()
    waiting = [
        table.intern(replace(make_frame(f"[unknown 0x{ticket}0]", "/bin/x"), ticket=ticket))
        for ticket in (1, 2, 3)
    ]
    retained = table.stack_id(waiting)
    table.retain(retained)
    assert table.is_truncated(retained) and table.has_unsymbolized_leaf(retained)

    names = {1: "_start", 2: "work", 3: "work", 4: "gone"}
    table.fill_in(LateFrame(ticket, (SourceCall(name, "", 0),)) for ticket, name in names.items())

    assert symbols_of(table, retained) == ("_start", "work", "work")
    assert not table.is_truncated(retained) and not table.has_unsymbolized_leaf(retained)
    assert stack(table, "_start", "work", "work") == table.stack_id(waiting) == retained
    assert table.frame_id("[unknown 0x10]", "/bin/x") not in table.frames(retained)


def test_late_lines_are_left_out_of_a_stack_that_they_would_make_too_deep() -> None:
    table = StackTable(MAX_STACK_BYTES)
    frames = (table.intern(Frame("walk", "shop", FrameKind.NATIVE, ticket=1)),) * MAX_STACK_DEPTH
    deep = table.stack_id(frames)

    table.fill_in([LateFrame(1, (SourceCall("walk", "a.c", 1), SourceCall("step", "a.c", 2)))])

    assert table.frames(deep) == frames
