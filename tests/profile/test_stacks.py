"""Interning, forgetting, and the verdicts on a stack."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import stack


@given(st.lists(st.lists(st.integers(0, 5), max_size=4)))
def test_equal_stacks_have_one_id_and_read_back(stacks: list[list[int]]) -> None:
    table = StackTable()
    names = [table.frame_id(f"f{n}", "/bin/x") for n in range(6)]
    ids = [table.stack_id([names[n] for n in frames]) for frames in stacks]
    for frames, known in zip(stacks, ids, strict=True):
        assert [table.frame(f).symbol for f in table.frames(known)] == [f"f{n}" for n in frames]
    assert len(set(ids)) == len({tuple(f) for f in stacks}) == len(table)


def test_a_held_stack_outlives_compactions_and_others_go() -> None:
    table = StackTable()
    held, loose = stack(table, "_start", "main"), stack(table, "_start", "gone")
    table.retain(held)
    gone = table.frames(loose)[1]
    table.compact()
    assert table.frames(loose)  # a batch may still be on its way
    table.compact()
    assert [table.frame(f).symbol for f in table.frames(held)] == ["_start", "main"]
    with pytest.raises(KeyError):
        table.frames(loose)
    with pytest.raises(KeyError):
        table.frame(gone)
    with pytest.raises(KeyError):
        table.retain(loose)
    table.release(held)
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
    known = stack(table, "_start", "main")
    for _ in range(5):
        table.compact()
        assert stack(table, "_start", "main") == known


def test_it_does_not_grow_with_the_run() -> None:
    table = StackTable()
    largest = 0
    for n in range(60_000):
        known = stack(table, "_start", f"jitted_{n}")
        table.retain(known)
        table.release(known)
        table.maybe_compact()
        largest = max(largest, len(table), table.frame_count)
    assert largest < 25_000


WHOLE = [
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
BROKEN = [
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


@pytest.mark.parametrize("symbols", WHOLE)
def test_whole_stacks(symbols: tuple[str, ...]) -> None:
    table = StackTable()
    assert not table.is_truncated(stack(table, *symbols))


@pytest.mark.parametrize("symbols", BROKEN)
def test_broken_stacks(symbols: tuple[str, ...]) -> None:
    table = StackTable()
    assert table.is_truncated(stack(table, *symbols))


def test_unresolved_leaf() -> None:
    table = StackTable()
    assert table.has_unsymbolized_leaf(stack(table, "_start", "[unknown]"))
    assert not table.has_unsymbolized_leaf(stack(table, "[unknown]", "main"))


def test_glue_without_a_python_function_is_the_code_that_ran() -> None:
    table = StackTable()
    plain = stack(table, "_start", "PyIter_Next", "_PyEval_EvalFrameDefault")
    traced = stack(table, "_start", "py::run:/app.py", "_PyEval_EvalFrameDefault")
    kinds = [table.frame(f).kind for s in (plain, traced) for f in table.frames(s)]
    n, p, g = FrameKind.NATIVE, FrameKind.MANAGED, FrameKind.INTERPRETER
    assert kinds == [n, n, n, n, p, g]
    assert table.frame(table.frames(plain)[-1]).symbol == "_PyEval_EvalFrameDefault"
    table.retain(plain)
    for _ in range(2):
        table.compact()
    again = stack(table, "_start", "PyIter_Next", "_PyEval_EvalFrameDefault")
    assert again == plain


def test_a_name_that_comes_late_is_that_of_every_stack() -> None:
    table = StackTable()
    nameless = "[unknown 0x10]", "[unknown 0x20]", "[unknown 0x30]"
    held = stack(table, *nameless)
    table.retain(held)
    assert table.is_truncated(held) and table.has_unsymbolized_leaf(held)
    first, second, third = table.frames(held)
    table.symbolize_frames({first: "_start", second: "work", third: "work", third + 1: "gone"})
    names = [table.frame(frame).symbol for frame in table.frames(held)]
    # Two parts of one function cannot be told apart any more by their names: one keeps its own.
    assert names == ["_start", "work", "[unknown 0x30]"]
    assert not table.is_truncated(held) and table.has_unsymbolized_leaf(held)
    assert table.frame_id("work", "/bin/x") == second
    assert table.frame_id("[unknown 0x10]", "/bin/x") != first
