"""Folded text that other tools read, and that comes back as it went."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.detect import Format, detect
from kvtop.formats.folded import read_folded, split_difference, unit_of, write_folded
from kvtop.profile.frames import Frame, FrameKind, strip_clone_suffix
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import ANY_TEXT, stack


def symbols(table: StackTable, counts: dict[int, int]) -> dict[tuple[str, ...], int]:
    return {tuple(table.frame(f).symbol for f in table.frames(s)): n for s, n in counts.items()}


def kinds(table: StackTable, counts: dict[int, int]) -> set[tuple[str, FrameKind, str, int]]:
    found = {table.frame(f) for s in counts for f in table.frames(s)}
    return {(f.symbol, f.kind, f.file, f.line) for f in found}


def test_the_text() -> None:
    table = StackTable()
    python = table.frame_id("py::Raft.run:/srv/core.py", "/tmp/jitted-1-2.so")
    main = table.frame_id("main", "/bin/x")
    kernel = table.frame_id("ksys_read", "[kernel.kallsyms]")
    counts = {table.stack_id([main, python, kernel]): 12, table.stack_id([main]): 3}
    assert (
        write_folded(counts, table) == "main 3\nmain;py::Raft.run:/srv/core.py;ksys_read_[k] 12\n"
    )
    assert write_folded(counts, table, "node0").startswith("node0;main 3\n")


@given(
    st.dictionaries(
        st.lists(st.tuples(ANY_TEXT, st.sampled_from(["/bin/x", "[kernel.kallsyms]"])), max_size=5)
        .map(tuple)
        .filter(bool),
        st.integers(1, 99),
        max_size=6,
    )
)
def test_what_is_written_reads_back(stacks: dict[tuple[tuple[str, str], ...], int]) -> None:
    table = StackTable()
    counts: dict[int, int] = {}
    for frames, weight in stacks.items():
        known = table.stack_id([table.frame_id(strip_clone_suffix(f), o) for f, o in frames])
        counts[known] = counts.get(known, 0) + weight
    text = write_folded(counts, table)
    assert all(line.isprintable() for line in text.splitlines())
    other = StackTable()
    again = read_folded(text.splitlines(), other)
    assert sum(again.values()) == sum(counts.values())
    assert write_folded(again, other) == text


def test_kinds_survive() -> None:
    table = StackTable()
    native = stack(table, "_start", "_PyEval_EvalFrameDefault", "[unknown]", "k:ksys_read")
    with_line = table.intern(Frame("run", "core.py", FrameKind.MANAGED, "/srv/core.py", 7))
    python = table.stack_id([table.frame_id("py::go:/a/b.py", ""), with_line])
    counts = {native: 1, python: 2}
    other = StackTable()
    again = read_folded(write_folded(counts, table).splitlines(), other)
    assert kinds(other, again) == kinds(table, counts)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a;b c;d 7", {("a", "b c", "d"): 7}),
        ("main;sys_read_[k] 1\r\n", {("main", "sys_read"): 1}),
        ("jitted_[j];inlined_[i] 2", {("jitted", "inlined"): 2}),
        ("# comment", {}),
        ("   ", {}),
        ("a 3.0", {("a",): 3}),
    ],
)
def test_lines_of_other_tools(line: str, expected: dict[tuple[str, ...], int]) -> None:
    table = StackTable()
    assert symbols(table, read_folded([line], table)) == expected


def test_py_spy_frames_carry_file_and_line() -> None:
    table = StackTable()
    counts = read_folded(["<module> (work.py:3);run (/srv/kv/core.py:42) 5"], table)
    assert kinds(table, counts) == {
        ("<module>", FrameKind.MANAGED, "work.py", 3),
        ("run", FrameKind.MANAGED, "/srv/kv/core.py", 42),
    }


def test_a_line_without_weight_is_an_error_with_its_number() -> None:
    for bad in ("main;run", "main nan", "main inf"):
        with pytest.raises(ValueError, match="line 2"):
            read_folded(["a 1", bad], StackTable())


def test_fractions_are_kept() -> None:
    table = StackTable()
    counts = read_folded(["a;b 0.25", "a;b 0.5", "c 2"], table)
    assert symbols(table, counts) == {("a", "b"): 0.75, ("c",): 2}


@pytest.mark.parametrize("weight", ["nan", "inf", "1e999", "9" * 5000, "1,2", "x"])
def test_what_is_no_weight_is_refused(weight: str) -> None:
    with pytest.raises(ValueError, match="line 1"):
        read_folded([f"a {weight}"], StackTable())


def test_the_two_sides_of_a_difference() -> None:
    lines = ["# 30 s → 30 s", "a;b 10 20", "", "a;c 1.5 0"]
    assert split_difference(lines) == (["a;b 10", "a;c 1.5"], ["a;b 20", "a;c 0"])
    assert split_difference([*lines, "a;d 3"]) is None
    assert split_difference(["CPU 0 12"]) is None


def test_a_tab_stands_before_a_weight_as_well() -> None:
    table = StackTable()
    assert symbols(table, read_folded(["a b;c\t4", "d 1"], table)) == {("a b", "c"): 4, ("d",): 1}


AUSTIN = """\
# austin: 3.7.0
# interval: 10000
# mode: {mode}

P11;T0:12;/srv/work.py:<module>:16;<frozen abc>:Worker.run.<locals>.<lambda>:13 36847
#private;call 5
# duration: 3018757
"""


def test_austins_frames_have_file_and_line_and_its_comments_are_no_stacks() -> None:
    table = StackTable()
    counts = read_folded(AUSTIN.splitlines(), table)
    ((stack, weight), (_, private)) = counts.items()
    assert (weight, private) == (36847, 5)
    python = [f for f in map(table.frame, table.frames(stack)) if f.kind is FrameKind.MANAGED]
    assert [(f.symbol, f.file, f.line) for f in python] == [
        ("<module>", "/srv/work.py", 16),
        ("Worker.run.<locals>.<lambda>", "<frozen abc>", 13),
    ]


def test_of_austins_full_metrics_the_time_is_read() -> None:
    table = StackTable()
    lines = ["P1;T2;f 1000,1,-20", "P1;T2;f 50,0,0", "P1;T2;f 7,0,4096"]
    assert [detect(line.encode()) for line in lines] == [Format.FOLDED] * 3
    assert list(read_folded(lines, table).values()) == [1057]


@pytest.mark.parametrize(
    ("mode", "unit"), [("cpu", "us"), ("full", "us"), ("memory", "bytes"), ("x", "samples")]
)
def test_what_austin_counts(mode: str, unit: str) -> None:
    assert unit_of(AUSTIN.format(mode=mode)) == unit
    assert unit_of("a;b 3\n# austin\n# mode: cpu\n") == "samples"
