"""Which frames the flamegraph shows by default, and in which category."""

from __future__ import annotations

import pytest
from hypothesis import given

from kvtop.analysis.stacks.trim_stacks import is_hidden, trim_stacks
from kvtop.model.profile.categories import Category, category
from kvtop.model.profile.frames import KERNEL_OBJECT, Frame, make_frame, managed_frame
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack_counts

OBJECTS = {
    "c": "libc.so.6",
    "cpython": "libpython3.13.so.1.0",
    "redis": "redis-server",
    "node": "node",
    "jit": "perf-7.map",
    "k": KERNEL_OBJECT,
}
FILES = {
    "app": "/srv/app.py",
    "asyncio": "/usr/lib/python3.13/asyncio/base_events.py",
    "json": "/usr/lib/python3.13/json/encoder.py",
}
EVAL = "cpython:_PyEval_EvalFrameDefault"
SYSCALL = "k:entry_SYSCALL_64_after_hwframe k:do_syscall_64"


def frame(text: str) -> Frame:
    origin, _, symbol = text.partition(":")
    if origin in FILES:
        return managed_frame(symbol, FILES[origin], line=7)
    return make_frame(symbol, OBJECTS[origin])


def trimmed(stack: str, all_frames: bool = False) -> str:
    table = StackTable()
    stack_id = table.stack_id([table.intern(frame(text)) for text in stack.split()])
    (result,) = trim_stacks(table, {stack_id: 1}, all_frames)
    return " ".join(table.frame(frame_id).symbol for frame_id in table.frames(result))


def test_native_and_kernel_frames_stay_below_a_c_program() -> None:
    stack = f"redis:_start redis:main redis:aeMain redis:reply c:write {SYSCALL} k:vfs_write"

    assert trimmed(stack) == "main aeMain reply write vfs_write"


def test_the_self_time_of_a_hidden_function_goes_to_its_caller() -> None:
    assert trimmed(f"redis:reply c:write {SYSCALL}") == "reply write"


def test_an_event_loop_is_hidden_but_not_its_caller() -> None:
    assert trimmed("app:main asyncio:run_forever asyncio:_run_once app:handle") == "main handle"


def test_interpreter_frames_between_python_functions_are_removed() -> None:
    stack = f"app:handle {EVAL} cpython:gen_send_ex app:query {EVAL} json:encode"

    assert trimmed(stack) == "handle query encode"


def test_a_c_library_between_two_application_frames_stays() -> None:
    assert trimmed("redis:sort c:qsort redis:compare") == "sort qsort compare"


def test_bytecode_work_is_the_self_time_of_the_python_function() -> None:
    assert trimmed(f"app:handle {EVAL} cpython:PyObject_GetAttr") == "handle"


def test_nameless_frames_of_a_stripped_interpreter_are_removed() -> None:
    stack = "cpython:Py_RunMain cpython:[unknown] cpython:[unknown] c:memmove"

    assert trimmed(stack) == "memmove"


def test_a_built_in_function_stays_below_its_python_caller() -> None:
    assert trimmed(f"app:handle {EVAL} cpython:list_sort") == "handle list_sort"


def test_bytecode_work_that_reaches_a_library_stays() -> None:
    stack = f"app:handle {EVAL} cpython:PyUnicode_Concat c:memmove"

    assert trimmed(stack) == "handle PyUnicode_Concat memmove"


def test_a_stack_of_only_hidden_functions_gets_a_bracketed_name() -> None:
    assert trimmed(f"cpython:Py_RunMain {EVAL}") == "[hidden frames]"


def test_a_function_of_the_runtime_that_the_program_calls_stays() -> None:
    assert trimmed("asyncio:run app:handle asyncio:sleep asyncio:_set_result") == "handle sleep"


def test_all_frames_keeps_the_start_up_frames() -> None:
    assert trimmed("app:main asyncio:_run_once app:f", all_frames=True) == "main _run_once f"


@given(STACKS)
def test_no_weight_is_lost(stacks: Stacks) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)

    assert sum(trim_stacks(table, counts).values()) == sum(counts.values())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("app:handle", Category.APPLICATION),
        ("redis:dictFind", Category.APPLICATION),
        ("redis:aeMain", Category.APPLICATION),
        ("json:encode", Category.LIBRARY),
        ("c:start_thread", Category.LIBRARY),
        ("cpython:list_sort", Category.LIBRARY),
        ("k:vfs_write", Category.KERNEL),
        ("redis:[unknown]", Category.UNSYMBOLIZED),
    ],
)
def test_the_category_follows_the_origin_not_the_language(text: str, expected: Category) -> None:
    assert category(frame(text)) is expected


def test_the_entries_and_unnamed_frames_of_javascript_become_one_frame() -> None:
    entry, unknown = "node:Builtins_InterpreterEntryTrampoline", "jit:[unknown]"

    assert trimmed(f"{entry} {entry} {unknown} {unknown} c:memmove") == "[unknown] memmove"


@pytest.mark.parametrize(
    ("all_frames", "names"),
    [
        (False, ["serve", "[libc.so.6]"]),
        (True, ["serve", "[unknown 0x10]", "[unknown 0x20]", "[unknown 0x30]"]),
    ],
)
def test_only_all_frames_show_addresses(all_frames: bool, names: list[str]) -> None:
    table = StackTable()
    calls = "redis:serve", "redis:[unknown 0x10]", "c:[unknown 0x20]", "c:[unknown 0x30]"
    stack = table.stack_id([table.intern(frame(call)) for call in calls])

    [shown] = trim_stacks(table, {stack: 1}, all_frames)

    assert [table.frame(frame_id).symbol for frame_id in table.frames(shown)] == names


@pytest.mark.parametrize(
    ("callee", "names"), [("redis:serve", ["serve"]), ("k:vfs_read", ["[libc.so.6]", "vfs_read"])]
)
def test_unnamed_code_of_libc_that_starts_a_thread_gets_no_row(
    callee: str, names: list[str]
) -> None:
    table = StackTable()
    stack = table.stack_id([table.intern(frame(call)) for call in ("c:[unknown 0x20]", callee)])

    (shown,) = trim_stacks(table, {stack: 1})

    assert [table.frame(frame_id).symbol for frame_id in table.frames(shown)] == names


def test_a_helper_of_cpython_is_hidden_in_a_build_with_link_time_optimization() -> None:
    assert is_hidden(make_frame("long_dealloc.lto_priv.0", "/usr/bin/python3.15"))
    assert not is_hidden(make_frame("builtin_sum.lto_priv.0", "/usr/bin/python3.15"))
