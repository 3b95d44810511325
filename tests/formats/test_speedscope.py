"""Reading and writing of speedscope files."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from hypothesis import given

from kvtop.formats.speedscope import SCHEMA, read_speedscope, write_speedscope
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack_counts, symbols_of


@given(STACKS, STACKS)
def test_each_group_is_a_sampled_profile(first: Stacks, second: Stacks) -> None:
    table = StackTable()
    groups = {"node0": stack_counts(table, first), "node1": stack_counts(table, second)}
    data = json.loads(write_speedscope(groups, table, "title"))
    assert data["$schema"] == SCHEMA and data["name"] == "title"
    names = [frame["name"] for frame in data["shared"]["frames"]]
    assert [profile["name"] for profile in data["profiles"]] == ["node0", "node1"]
    for profile, stacks in zip(data["profiles"], (first, second), strict=True):
        assert profile["type"] == "sampled" and profile["unit"] == "none"
        assert profile["endValue"] == sum(profile["weights"]) == sum(stacks.values())
        weights: Counter[tuple[str, ...]] = Counter()
        for path, weight in zip(profile["samples"], profile["weights"], strict=True):
            weights[tuple(names[index] for index in path)] += weight
        assert weights == Counter(stacks)


def test_frames_have_their_location_and_profiles_their_unit() -> None:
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
def test_speedscope_round_trips(first: Stacks, second: Stacks) -> None:
    table, other_table = StackTable(), StackTable()
    groups = {"node0": stack_counts(table, first), "node1": stack_counts(table, second)}
    read_back, unit, notes = read_speedscope(write_speedscope(groups, table, "t"), other_table)
    assert unit == "samples" and not notes
    for name, stacks in (("node0", first), ("node1", second)):
        weights = {
            symbols_of(other_table, stack): weight for stack, weight in read_back[name].items()
        }
        assert weights == stacks


def evented(*events: tuple[str, int, float]) -> str:
    rows = [{"type": kind, "frame": frame, "at": at} for kind, frame, at in events]
    profile = {"type": "evented", "name": "p", "unit": "milliseconds", "startValue": 0}
    frames = [{"name": "a"}, {"name": "b", "file": "/x/b.py", "line": 3}]
    return json.dumps({"shared": {"frames": frames}, "profiles": [profile | {"events": rows}]})


def test_an_evented_profile_is_weighted_by_elapsed_time() -> None:
    table = StackTable()
    text = evented(("O", 0, 0), ("O", 1, 2), ("C", 1, 7), ("C", 0, 8), ("O", 0, 20), ("C", 0, 21))
    groups, unit, _ = read_speedscope(text, table)
    a = table.frame_id("a", "")
    b = table.intern(Frame("b", "b.py", FrameKind.MANAGED, "/x/b.py", 3))
    idle = table.stack_id([])
    assert unit == "ms"
    assert groups == {"p": {table.stack_id([a]): 4, table.stack_id([a, b]): 5, idle: 12}}


def test_fractional_seconds_from_py_spy_become_nanoseconds() -> None:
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


def test_profiles_with_another_unit_are_skipped_with_a_note() -> None:
    first = {"type": "sampled", "name": "cpu", "unit": "none", "samples": [[0]], "weights": [3]}
    second = first | {"name": "memory", "unit": "bytes"}
    text = json.dumps({"shared": {"frames": [{"name": "a"}]}, "profiles": [first, second]})
    groups, unit, notes = read_speedscope(text, StackTable())
    assert (list(groups), unit) == (["cpu"], "samples")
    assert len(notes) == 1 and "1 of its profiles" in notes[0]


def test_unbalanced_events_are_rejected() -> None:
    with pytest.raises(ValueError, match="close frames in the wrong order"):
        read_speedscope(evented(("O", 0, 0), ("O", 1, 1), ("C", 0, 2)), StackTable())
