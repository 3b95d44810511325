"""Reading and writing of folded stacks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.detect import Format, detect
from kvtop.formats.folded import read_folded, split_difference, unit_of, write_folded
from kvtop.model.profile.frames import Frame, FrameKind, strip_clone_suffix
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import ANY_TEXT, stack, symbols_of


def symbols(table: StackTable, counts: dict[int, int]) -> dict[tuple[str, ...], int]:
    return {symbols_of(table, stack): weight for stack, weight in counts.items()}


def kinds(table: StackTable, counts: dict[int, int]) -> set[tuple[str, FrameKind, str, int]]:
    frames = {table.frame(frame_id) for stack in counts for frame_id in table.frames(stack)}
    return {(frame.symbol, frame.kind, frame.file, frame.line) for frame in frames}


def test_python_and_kernel_frames_are_marked_in_the_text() -> None:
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
def test_folded_text_round_trips(stacks: dict[tuple[tuple[str, str], ...], int]) -> None:
    table = StackTable()
    counts: dict[int, int] = {}
    for frames, weight in stacks.items():
        stack_id = table.stack_id(
            [table.frame_id(strip_clone_suffix(name), dso) for name, dso in frames]
        )
        counts[stack_id] = counts.get(stack_id, 0) + weight
    text = write_folded(counts, table)
    assert all(line.isprintable() for line in text.splitlines())
    other_table = StackTable()
    read_back = read_folded(text.splitlines(), other_table)
    assert sum(read_back.values()) == sum(counts.values())
    assert write_folded(read_back, other_table) == text


def test_frame_kinds_round_trip() -> None:
    table = StackTable()
    native = stack(table, "_start", "_PyEval_EvalFrameDefault", "[unknown]", "k:ksys_read")
    with_line = table.intern(Frame("run", "core.py", FrameKind.MANAGED, "/srv/core.py", 7))
    python = table.stack_id([table.frame_id("py::go:/a/b.py", ""), with_line])
    counts = {native: 1, python: 2}
    other_table = StackTable()
    read_back = read_folded(write_folded(counts, table).splitlines(), other_table)
    assert kinds(other_table, read_back) == kinds(table, counts)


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
def test_lines_from_other_tools_are_parsed(line: str, expected: dict[tuple[str, ...], int]) -> None:
    table = StackTable()
    assert symbols(table, read_folded([line], table)) == expected


def test_py_spy_frames_carry_file_and_line() -> None:
    table = StackTable()
    counts = read_folded(["<module> (work.py:3);run (/srv/kv/core.py:42) 5"], table)
    assert kinds(table, counts) == {
        ("<module>", FrameKind.MANAGED, "work.py", 3),
        ("run", FrameKind.MANAGED, "/srv/kv/core.py", 42),
    }


@pytest.mark.parametrize("line", ["main;run", "main nan", "main inf"])
def test_a_line_without_a_weight_is_reported_with_its_number(line: str) -> None:
    with pytest.raises(ValueError, match="line 2"):
        read_folded(["a 1", line], StackTable())


def test_fractions_are_kept() -> None:
    table = StackTable()
    counts = read_folded(["a;b 0.25", "a;b 0.5", "c 2"], table)
    assert symbols(table, counts) == {("a", "b"): 0.75, ("c",): 2}


@pytest.mark.parametrize("weight", ["nan", "inf", "1e999", "9" * 5000, "1,2,3,4", "x"])
def test_an_invalid_weight_is_rejected(weight: str) -> None:
    with pytest.raises(ValueError, match="line 1"):
        read_folded([f"a {weight}"], StackTable())


def test_only_lines_with_two_weights_are_split_into_sides() -> None:
    lines = ["# 30 s → 30 s", "a;b 10 20", "", "a;c 1.5 0"]
    assert split_difference(lines) == (["a;b 10", "a;c 1.5"], ["a;b 20", "a;c 0"])
    assert split_difference([*lines, "a;d 3"]) is None
    assert split_difference(["CPU 0 12"]) is None


def test_the_top_level_of_a_script_without_a_suffix_is_python() -> None:
    table = StackTable()
    (stack,) = read_folded(["<module> (/venv/bin/datasette:8) 5"], table)
    (frame,) = table.resolved(stack)
    assert (frame.kind, frame.file) == (FrameKind.MANAGED, "/venv/bin/datasette")


def test_a_tab_can_separate_the_weight() -> None:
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


def test_austin_frames_have_a_location_and_comments_are_skipped() -> None:
    table = StackTable()
    counts = read_folded(AUSTIN.splitlines(), table)
    ((stack, weight), (_, private_method_weight)) = counts.items()
    assert (weight, private_method_weight) == (36847, 5)
    python = [
        frame for frame in map(table.frame, table.frames(stack)) if frame.kind is FrameKind.MANAGED
    ]
    assert [(frame.symbol, frame.file, frame.line) for frame in python] == [
        ("<module>", "/srv/work.py", 16),
        ("Worker.run.<locals>.<lambda>", "<frozen abc>", 13),
    ]


def test_only_the_time_is_read_from_austin_full_metrics() -> None:
    table = StackTable()
    lines = ["P1;T2;f 1000,1,-20", "P1;T2;f 50,0,0", "P1;T2;f 7,0,4096"]
    assert [detect(line.encode()) for line in lines] == [Format.FOLDED] * 3
    assert list(read_folded(lines, table).values()) == [1057]


@pytest.mark.parametrize(
    ("mode", "unit"), [("cpu", "us"), ("full", "us"), ("memory", "bytes"), ("x", "samples")]
)
def test_the_unit_follows_from_austins_mode(mode: str, unit: str) -> None:
    assert unit_of(AUSTIN.format(mode=mode)) == unit
    assert unit_of("a;b 3\n# austin\n# mode: cpu\n") == "samples"
