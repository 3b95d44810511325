"""Reading of cProfile's files, and the parser for their marshal format."""

from __future__ import annotations

import marshal
import pstats
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.cprofile import RECONSTRUCTION_NOTE, read_cprofile
from kvtop.formats.marshal_subset import MarshalError, parse_marshal
from kvtop.formats.read import open_profile
from kvtop.profile.model import Profile, Split
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import symbols_of
from tests.formats.test_any_bytes import assert_read_or_rejected, damaged

Edges = Mapping[tuple[str, str], tuple[float, float]]
"""Self and total seconds by (caller, callee). The caller of a root is ""."""

PROGRAM = """\
def hash_rows():
    return sum(number * number for number in range(20_000))

def descend(depth):
    return descend(depth - 1) if depth else hash_rows()

descend(5)
"""
DIAMOND: Edges = {
    ("", "main"): (0, 8),
    ("main", "a"): (0, 6),
    ("main", "b"): (0, 2),
    ("a", "shared"): (3, 6),
    ("b", "shared"): (1, 2),
    ("shared", "leaf"): (4, 4),
}


def stats_file(edges: Edges) -> bytes:
    stats: dict[object, list[Any]] = {}
    for (caller, callee), (self_seconds, total_seconds) in edges.items():
        row = stats.setdefault(("app.py", 1, callee), [0, 0, 0.0, 0.0, {}])
        row[:4] = row[0] + 1, row[1] + 1, row[2] + self_seconds, row[3] + total_seconds
        if caller:
            row[4]["app.py", 1, caller] = 1, 1, self_seconds, total_seconds
    return marshal.dumps({key: tuple(row) for key, row in stats.items()})


def seconds_by_path(profile: Profile) -> dict[str, float]:
    counts = profile.groups(Split.NONE).get("", {})
    return {";".join(symbols_of(profile.table, stack)): ns / 1e9 for stack, ns in counts.items()}


def self_seconds(profile: Profile) -> dict[str, float]:
    totals: dict[str, float] = {}
    for path, seconds in seconds_by_path(profile).items():
        leaf = path.rpartition(";")[2]
        totals[leaf] = totals.get(leaf, 0.0) + seconds
    return totals


def record(directory: Path, module: str) -> str:
    (directory / "work.py").write_text(PROGRAM)
    command = [sys.executable, "-c", f"import {module}; {module}.run('import work', 'work.prof')"]
    subprocess.run(command, cwd=directory, check=True)
    return str(directory / "work.prof")


@pytest.mark.parametrize("module", ["cProfile", "profile"])
def test_a_real_file_has_the_self_times_that_pstats_reads(module: str, tmp_path: Path) -> None:
    path = record(tmp_path, module)
    stats = pstats.Stats(path).stats  # type: ignore[attr-defined]
    expected = sum(row[2] for (_, _, name), row in stats.items() if name == "<genexpr>")

    assert self_seconds(open_profile(path))["<genexpr>"] == pytest.approx(expected, abs=1e-8)


def test_a_real_recursion_is_collapsed_and_keeps_its_callers(tmp_path: Path) -> None:
    paths = seconds_by_path(open_profile(record(tmp_path, "cProfile")))
    assert any(path.endswith(";<module>;descend;hash_rows") for path in paths)


def test_the_profile_says_that_its_stacks_are_reconstructed() -> None:
    assert read_cprofile(stats_file(DIAMOND), StackTable()).notes == [RECONSTRUCTION_NOTE]


def test_the_callees_of_a_shared_function_are_divided_among_its_callers() -> None:
    assert seconds_by_path(read_cprofile(stats_file(DIAMOND), StackTable())) == {
        "main;a;shared": 3,
        "main;b;shared": 1,
        "main;a;shared;leaf": 3,
        "main;b;shared;leaf": 1,
    }


def test_calls_from_the_code_that_started_the_profiler_are_roots() -> None:
    data = stats_file({("", "a"): (1, 3), ("a", "b"): (2, 2), ("", "b"): (5, 5)})
    assert seconds_by_path(read_cprofile(data, StackTable())) == {"a": 1, "a;b": 2, "b": 5}


NAMES = st.sampled_from("abcdef")
SECONDS = st.integers(0, 100)


@given(st.dictionaries(st.tuples(NAMES | st.just(""), NAMES), st.tuples(SECONDS, SECONDS)))
def test_every_function_keeps_its_self_time_in_any_call_graph(edges: Edges) -> None:
    expected = Counter[str]()
    for (_, callee), (seconds, _) in edges.items():
        expected[callee] += int(seconds)

    profile = read_cprofile(stats_file(edges), StackTable())

    assert self_seconds(profile) == pytest.approx(dict(+expected))


def test_a_graph_with_exponentially_many_paths_gives_a_bounded_number_of_stacks() -> None:
    edges = {
        (f"{caller}{layer}", f"{callee}{layer + 1}"): (0.0, 1.0)
        for layer in range(40)
        for caller in "ab"
        for callee in "ab"
    }
    profile = read_cprofile(stats_file(edges | {("a40", "leaf"): (1, 1)}), StackTable())

    assert self_seconds(profile) == pytest.approx({"leaf": 1}, rel=1e-4)
    assert len(profile.table) < 10_000


SCALARS = st.integers(-(2**64), 2**64) | st.floats(allow_nan=False) | st.text()
TUPLES = st.lists(SCALARS, max_size=5).map(tuple)


@given(st.dictionaries(TUPLES, st.tuples(SCALARS, st.dictionaries(TUPLES, TUPLES, max_size=3))))
def test_the_parser_reads_what_marshal_writes(value: dict[Any, Any]) -> None:
    unshared = {key: (first, dict(inner)) for key, (first, inner) in value.items()}
    assert parse_marshal(marshal.dumps(unshared)) == value


def doubling_tuple() -> object:
    inner = (1, 2)
    middle = inner, inner
    return middle, middle


@pytest.mark.parametrize(
    "data",
    [
        marshal.dumps({("a", 1, "b"): compile("1", "a", "eval")}),
        marshal.dumps(doubling_tuple()),
        b"\xa9\x01r\0\0\0\0",
        b")\x01" * 10_000,
        b"(\xff\xff\xff\x7f",
        b"u\xff\xff\xff\xff",
        b"l\xff\xff\xff\x7f",
        b"{{0i\0\0\0\x000",
    ],
    ids=["code", "doubling", "cycle", "deep", "long", "negative", "huge number", "dict as key"],
)
def test_the_parser_rejects_what_no_profile_has(data: bytes) -> None:
    with pytest.raises(MarshalError):
        parse_marshal(data)


@given(damaged(stats_file(DIAMOND)))
def test_a_damaged_file_is_read_or_rejected(data: bytes) -> None:
    assert_read_or_rejected(data)
