"""The speedscope file against its schema's rules, and against the fold it was made of."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from hypothesis import given

from kvtop.formats.speedscope import SCHEMA, read_speedscope, write_speedscope
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, fold


@given(STACKS, STACKS)
def test_each_group_is_a_sampled_profile(one: Stacks, two: Stacks) -> None:
    table = StackTable()
    groups = {"node0": fold(table, one), "node1": fold(table, two)}
    data = json.loads(write_speedscope(groups, table, "title"))
    assert data["$schema"] == SCHEMA and data["name"] == "title"
    names = [frame["name"] for frame in data["shared"]["frames"]]
    assert [p["name"] for p in data["profiles"]] == ["node0", "node1"]
    for profile, stacks in zip(data["profiles"], (one, two), strict=True):
        assert profile["type"] == "sampled" and profile["unit"] == "none"
        assert profile["endValue"] == sum(profile["weights"]) == sum(stacks.values())
        found: Counter[tuple[str, ...]] = Counter()
        for path, weight in zip(profile["samples"], profile["weights"], strict=True):
            found[tuple(names[at] for at in path)] += weight
        assert found == Counter(stacks)


def test_frames_carry_their_place_and_weights_their_unit() -> None:
    table = StackTable()
    frames = [
        table.frame_id("read", "/lib/libc.so.6"),
        table.intern(Frame("run\x1b", "core.py", FrameKind.MANAGED, "/srv/core.py", 7)),
    ]
    text = write_speedscope({"": {table.stack_id(frames): 3}}, table, "off-CPU", "ms")
    data = json.loads(text)
    assert data["shared"]["frames"] == [
        {"name": "read", "file": "libc.so.6"},
        {"name": "run\\x1b", "file": "/srv/core.py", "line": 7},
    ]
    assert data["profiles"][0]["unit"] == "milliseconds"
    assert data["profiles"][0]["name"] == "off-CPU"


@given(STACKS, STACKS)
def test_what_is_written_reads_back(one: Stacks, two: Stacks) -> None:
    table, other = StackTable(), StackTable()
    groups = {"node0": fold(table, one), "node1": fold(table, two)}
    again, unit, notes = read_speedscope(write_speedscope(groups, table, "t"), other)
    assert unit == "samples" and not notes
    for name, stacks in (("node0", one), ("node1", two)):
        found = {
            tuple(other.frame(f).symbol for f in other.frames(s)): n for s, n in again[name].items()
        }
        assert found == stacks


def evented(*events: tuple[str, int, float]) -> str:
    rows = [{"type": kind, "frame": frame, "at": at} for kind, frame, at in events]
    profile = {"type": "evented", "name": "p", "unit": "milliseconds", "startValue": 0}
    frames = [{"name": "a"}, {"name": "b", "file": "/x/b.py", "line": 3}]
    return json.dumps({"shared": {"frames": frames}, "profiles": [profile | {"events": rows}]})


def test_an_evented_profile_is_folded_by_time() -> None:
    table = StackTable()
    text = evented(("O", 0, 0), ("O", 1, 2), ("C", 1, 7), ("C", 0, 8), ("O", 0, 20), ("C", 0, 21))
    groups, unit, _ = read_speedscope(text, table)
    a = table.frame_id("a", "")
    b = table.intern(Frame("b", "b.py", FrameKind.MANAGED, "/x/b.py", 3))
    idle = table.stack_id([])
    assert unit == "ms"
    assert groups == {"p": {table.stack_id([a]): 4, table.stack_id([a, b]): 5, idle: 12}}


def test_py_spys_hundredths_of_seconds() -> None:
    file = "<frozen importlib._bootstrap>"
    frames = [{"name": "_load", "file": file, "line": 946, "col": None}]
    samples = [[0]] * 7
    profile = {"type": "sampled", "name": "MainThread", "unit": "seconds", "samples": samples}
    data = {"shared": {"frames": frames}, "profiles": [profile | {"weights": [0.01] * 7}]}
    table = StackTable()
    groups, unit, _ = read_speedscope(json.dumps(data), table)
    load = Frame("_load", file, FrameKind.MANAGED, file, 946)
    assert groups == {"MainThread": {table.stack_id([table.intern(load)]): 70_000_000}}
    assert unit == "ns"


def test_profiles_of_another_unit_are_left_out_and_said() -> None:
    one = {"type": "sampled", "name": "cpu", "unit": "none", "samples": [[0]], "weights": [3]}
    two = one | {"name": "memory", "unit": "bytes"}
    text = json.dumps({"shared": {"frames": [{"name": "a"}]}, "profiles": [one, two]})
    groups, unit, notes = read_speedscope(text, StackTable())
    assert (list(groups), unit) == (["cpu"], "samples")
    assert len(notes) == 1 and "1 of its profiles" in notes[0]


def test_events_in_disorder_are_told() -> None:
    with pytest.raises(ValueError, match="close frames in another order"):
        read_speedscope(evented(("O", 0, 0), ("O", 1, 1), ("C", 0, 2)), StackTable())
