"""What stacks lack: counted by culprit, with cause and remedy, through the parser."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.collectors.perf.script import ScriptParser
from kvtop.collectors.perf.stack_quality import StackIssueCounts
from kvtop.events import StackIssue, StackIssueKind
from kvtop.profile.stacks import StackTable
from tests.machine import NOBODY, on_machine

NO_ROOM = {"/tmp": Path("/proc")}
"""Of its file system no byte is free."""


def found(frames: list[str], call_graph: str = "fp", jit_dumps: bool = False) -> list[StackIssue]:
    """The flaws of one stack, leaf first."""
    parser = ScriptParser(StackTable())
    lines = "".join(f"\t{frame}\n" for frame in frames)
    assert len(parser.feed(f"a 1/1 1.0:  5 cycles: \n{lines}\n".encode())) == 1
    return list(parser.flaws.explained(call_graph, jit_dumps))


def test_a_whole_stack_with_names_lacks_nothing() -> None:
    assert found(["1 f (/bin/x)", "2 _start (/bin/x)"]) == []


@pytest.mark.parametrize(
    ("leaf", "culprit", "cause", "remedy"),
    [
        ("71d9d [unknown] (/usr/bin/x)", "x", "x has no symbols", "kvtop doctor"),
        (
            "7f2a [unknown] (/tmp/perf-77.map)",
            "perf-77.map",
            "compiled by a JIT",
            "--perf-basic-prof",
        ),
        ("7f2a [unknown] (//anon)", "anon", "compiled by a JIT", "Compiler.perfmap"),
        ("7f2a [unknown] ([heap])", "[heap]", "compiled by a JIT", "python -X perf"),
        ("7f2a [unknown] (/bin/x (deleted))", "x (deleted)", "x was replaced", "restart"),
        ("7f2a [unknown] ([unknown])", "[unknown]", "outside of every mapped file", "dwarf"),
        ("ffffffff81000000 [unknown] ([unknown])", "[kernel]", "kernel", ""),
        ("ffffffff81000000 [unknown] ([kernel.kallsyms])", "[kernel.kallsyms]", "kernel", ""),
    ],
)
def test_why_a_name_is_missing(leaf: str, culprit: str, cause: str, remedy: str) -> None:
    (flaw,) = found([leaf, "2 _start (/bin/x)"])
    assert (flaw.kind, flaw.object, flaw.samples) == (StackIssueKind.UNSYMBOLIZED_LEAF, culprit, 1)
    assert cause in flaw.cause and remedy in flaw.hint


def test_callers_that_were_compiled_without_names_are_told() -> None:
    """In JavaScript, where built-in functions run most, these are all of the user's own."""
    whole = ["1 sort (/bin/x)", "7f2a [unknown] (/tmp/perf-77.map)", "2 _start (/bin/x)"]
    (flaw,) = found(whole)
    assert (flaw.kind, flaw.object, flaw.samples) == (
        StackIssueKind.UNSYMBOLIZED_CALLER,
        "perf-77.map",
        1,
    )
    assert "--perf-basic-prof" in flaw.hint
    assert found([whole[0], "7f2a render (/tmp/perf-77.map)", whole[2]]) == []


def test_debug_symbols_are_fetched_where_the_variable_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leaf = ["71d9d [unknown] (/usr/bin/x)", "2 _start (/bin/x)"]
    monkeypatch.delenv("DEBUGINFOD_URLS", raising=False)
    assert "kvtop doctor" in found(leaf)[0].hint
    monkeypatch.setenv("DEBUGINFOD_URLS", "https://debuginfod.example")
    assert "is querying" in found(leaf)[0].hint


def test_why_a_stack_is_cut_off() -> None:
    cut = ["1 write (/lib/libc.so.6)", "2 work (/bin/x)", "7fff [unknown] ([unknown])"]
    (flaw,) = found(cut)
    assert (flaw.kind, flaw.object) == (StackIssueKind.TRUNCATED, "x")
    assert flaw.cause == "x keeps no frame pointers" and "dwarf" in flaw.hint
    (flaw,) = found(cut, "dwarf")
    assert "unwind tables" in flaw.cause and "--call-graph fp" in flaw.hint
    (flaw,) = found(cut, "dwarf", True)
    assert "not flushed" in flaw.cause and "fflush" in flaw.hint


@pytest.mark.parametrize(
    ("culprit", "graph", "cause", "remedy"),
    [
        ("libpython3.12.so.1.0", "fp", "libpython3.12.so.1.0 keeps no frame", "-X perf_jit"),
        ("python3.12", "fp", "python3.12 keeps no frame", "dwarf without -X perf"),
        ("py", "fp", "this Python keeps no frame", "-X perf_jit"),
        ("py", "dwarf", "python -X perf writes no unwind tables", "-X perf_jit"),
        ("pythonic", "dwarf", "pythonic has no unwind tables", "-fno-omit-frame-pointer"),
    ],
)
def test_remedies_for_python_help_python(culprit: str, graph: str, cause: str, remedy: str) -> None:
    frame = "2 py::f:/app.py (/tmp/perf-7.map)" if culprit == "py" else f"2 g (/lib/{culprit})"
    (flaw,) = found(["1 work (/bin/x)", frame], graph)
    assert flaw.cause.startswith(cause) and remedy in flaw.hint


@pytest.mark.parametrize(
    "frames",
    [["7f2a [unknown] (/tmp/perf-77.map)"], ["7f2a [unknown] (/tmp/perf-77.map)", "2 _start (/x)"]],
)
def test_code_of_a_program_with_a_dump_is_not_said_to_lack_a_map(frames: list[str]) -> None:
    for flaw in found(frames, "dwarf", True):
        assert "not flushed" in flaw.cause and "fflush" in flaw.hint


def test_no_stack_at_all() -> None:
    broken, unresolved = on_machine({}, lambda: found([]), user=NOBODY)
    assert broken.cause == unresolved.cause == "perf recorded no stack"
    assert "sudo" in broken.hint
    # Root needs no more rights.
    assert "sudo" not in found([])[0].hint


@pytest.mark.parametrize(
    ("frames", "call_graph", "jit_dumps"),
    [
        (["1 write (/lib/libc.so.6)", "2 work (/bin/x)"], "dwarf", True),
        (["1 write (/lib/libc.so.6)", "2 [unknown] (/tmp/perf-77.map)"], "dwarf", False),
        (["7f2a [unknown] (/tmp/perf-77.map)", "2 _start (/bin/x)"], "fp", False),
    ],
)
def test_names_that_found_no_room(frames: list[str], call_graph: str, jit_dumps: bool) -> None:
    (before,) = found(frames, call_graph, jit_dumps)
    assert "no space left" not in before.cause
    (flaw,) = on_machine(NO_ROOM, lambda: found(frames, call_graph, jit_dumps))
    assert flaw.cause == "/tmp has no space left for JIT symbols"
    assert "restart the program" in flaw.hint


def test_a_full_disk_is_not_blamed_for_code_that_is_in_a_file() -> None:
    frames = ["1 write (/lib/libc.so.6)", "2 work (/bin/x)"]
    (flaw,) = on_machine(NO_ROOM, lambda: found(frames))
    assert flaw.cause == "x keeps no frame pointers"


@pytest.mark.parametrize(
    ("value", "user", "cause", "remedy"),
    [
        # Root needs no more than 1; others see names only where they may profile the kernel.
        ("2", 0, "kernel.kptr_restrict is 2", "sudo sysctl kernel.kptr_restrict=1, then"),
        ("2", NOBODY, "kernel.kptr_restrict is 2", "sudo sysctl kernel.kptr_restrict=0, then"),
        ("1", NOBODY, "kernel.kptr_restrict is 1", "start kvtop with sudo"),
        ("0", NOBODY, "without a symbol", "sudo sysctl kernel.perf_event_paranoid=1"),
        ("0", 0, "without a symbol", "no known fix"),
    ],
)
def test_hidden_kernel_names(
    tmp_path: Path, value: str, user: int, cause: str, remedy: str
) -> None:
    setting = tmp_path / "kptr_restrict"
    setting.write_text(f"{value}\n")
    frames = ["ffffffff81000000 [unknown] ([unknown])", "2 _start (/bin/x)"]
    files = {"/proc/sys/kernel/kptr_restrict": setting}
    (flaw,) = on_machine(files, lambda: found(frames), user)
    assert cause in flaw.cause and remedy in flaw.hint


def test_counts_add_up_and_are_bounded() -> None:
    parser = ScriptParser(StackTable())
    for number in range(300):
        for _ in range(2):
            text = f"a 1/1 1.0:  5 cycles: \n\t 1 [unknown] (/bin/x{number})\n\n"
            parser.feed(text.encode())
    shown = parser.flaws.explained("fp")
    assert parser.broken == parser.unresolved == 600
    assert sum(f.samples for f in shown) == 1200
    assert len(shown) < 100


def test_a_program_has_the_name_by_which_it_was_started() -> None:
    counts = StackIssueCounts({"redis-check-rdb": "redis-server"})
    counts.add(((StackIssueKind.UNSYMBOLIZED_LEAF, "redis-check-rdb"),), 1)
    (flaw,) = counts.explained("dwarf")
    assert (flaw.object, flaw.cause) == ("redis-server", "redis-server has no symbols")


def test_what_is_put_aside_counts_and_is_not_explained() -> None:
    counts = StackIssueCounts({})
    counts.add(((StackIssueKind.TRUNCATED, "x"),), 5)
    counts.archive()
    counts.add(((StackIssueKind.TRUNCATED, "y"),), 2)
    assert counts.total(StackIssueKind.TRUNCATED) == 7
    assert [(f.object, f.samples) for f in counts.explained("dwarf")] == [("y", 2)]


def test_a_remedy_that_was_tried_is_not_told_again() -> None:
    counts = StackIssueCounts({})
    counts.add(((StackIssueKind.TRUNCATED, "x"),), 5)
    (flaw,) = counts.explained("fp", dwarf_fails=True)
    assert flaw.cause == "x keeps no frame pointers" and "--eh-frame-hdr" in flaw.hint
