"""Different functions stay apart in folded stacks and flamegraphs, whatever their names."""

from __future__ import annotations

import pytest

from kvtop.formats.folded import read_folded, write_folded, write_folded_diff, write_folded_groups
from kvtop.model.profile.frames import Frame, FrameKind, make_frame, managed_frame
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import call_tree
from kvtop.util.sanitize import DEFAULT_LIMIT


def static(name, file):
    return Frame(name, "shop", FrameKind.NATIVE, file)


def counts_of(table, *frames):
    main = table.frame_id("main", "/srv/shop")
    return {table.stack_id([main, table.intern(frame)]): 1 for frame in frames}


@pytest.mark.parametrize(
    ("frames", "names"),
    [
        (
            [
                make_frame(f"JS:*handler /srv/{file}", "/tmp/perf-1.map")
                for file in ("a.js:4", "b.js:9")
            ],
            ["handler (/srv/a.js:4)", "handler (/srv/b.js:9)"],
        ),
        (
            [make_frame(f"JS:* /srv/a.js:{line}:1", "/tmp/perf-1.map") for line in (4, 9)],
            ["(anonymous) (/srv/a.js:4)", "(anonymous) (/srv/a.js:9)"],
        ),
        (
            [make_frame("[unknown]", f"/lib/{name}") for name in ("liba.so.1", "libb.so.1")],
            ["[unknown] (liba.so.1)", "[unknown] (libb.so.1)"],
        ),
        (
            [make_frame("init", f"/lib/{name}") for name in ("liba.so", "libb.so")],
            ["init (liba.so)", "init (libb.so)"],
        ),
        (
            [make_frame("probe", module) for module in ("[ext4]", "[xfs]")],
            ["probe ([ext4])_[k]", "probe ([xfs])_[k]"],
        ),
        ([static("parse", "a.c"), static("parse", "b.c")], ["parse (a.c)", "parse (b.c)"]),
    ],
)
def test_functions_of_one_name_get_their_own_lines(frames, names):
    table, other_table = StackTable(), StackTable()
    text = write_folded(counts_of(table, *frames), table)

    assert text.splitlines() == [f"main;{name} 1" for name in names]
    assert write_folded(read_folded(text.splitlines(), other_table), other_table) == text


def test_a_function_whose_file_is_known_only_sometimes_has_one_line():
    table = StackTable()
    counts = counts_of(table, static("parse", "a.c"), static("parse", ""))

    assert write_folded(counts, table) == "main;parse 2\n"


def test_functions_of_different_programs_keep_their_plain_names():
    table = StackTable()
    groups = {name: {table.stack_id([table.frame_id("main", name)]): 1} for name in ("cc", "ld")}

    assert write_folded_groups(groups, table) == "cc;main 1\nld;main 1\n"


def test_both_sides_of_a_difference_name_a_function_alike():
    table = StackTable()
    first, second = static("parse", "a.c"), static("parse", "b.c")
    before, after = {"": counts_of(table, first)}, {"": counts_of(table, first, second)}

    assert write_folded_diff(before, after, table) == "main;parse (a.c) 1 1\nmain;parse (b.c) 0 1\n"


@pytest.mark.parametrize("length", [1020, 1100, 9000])
@pytest.mark.parametrize("frame_of", [make_frame, managed_frame])
def test_long_names_that_differ_only_at_the_end_stay_apart(length, frame_of):
    table = StackTable()
    frames = [frame_of(f"shop::sort<{'x' * length}, {end}>", "shop.py") for end in ("int", "char")]
    counts = counts_of(table, *frames)

    assert len(write_folded(counts, table).splitlines()) == 2
    assert call_tree({"": counts}, table).total == [2, 2, 1, 1]
    assert all(len(frame.symbol) <= DEFAULT_LIMIT for frame in frames)
    assert shorten(frames[0].symbol, 20) == "shop::sort"


@pytest.mark.parametrize(
    ("name", "file", "line"),
    [
        ("root", "/srv/templates/page.html", 0),
        ("block_content", "mail.txt.j2", 0),
        ("root.<locals>.macro", "<template>", 0),
        ("root", "/srv/app.py", 220),
        ("root", "/srv/app.wsgi", 220),
        ("loop", "/usr/local/bin/worker", 220),
        ("loop", "/opt/app-1.2/run3.11", 220),
    ],
)
def test_a_jinja_template_has_no_lines_of_the_generated_code(name, file, line):
    assert managed_frame(name, file, 220).line == line
