"""Reading of pprof files, both kvtop's own and those of other programs."""

from __future__ import annotations

import gzip

import pytest
from hypothesis import given

from kvtop.analysis.stacks.trim_stacks import trim_stacks
from kvtop.formats.pprof import InvalidPprofError, read_pprof, write_pprof
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import Profile, ProfileMeta
from kvtop.model.profile.ring import Origin
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts, symbols_of
from tests.formats.test_pprof import PROFILE
from tests.profiles import profile_from


def symbols(profile: Profile, group: str = "") -> dict[tuple[str, ...], int]:
    table, counts = profile.table, profile.counts_by_thread.get(Origin(comm=group), {})
    return {symbols_of(table, stack): weight for stack, weight in counts.items()}


def read(data: bytes, event: str | None = None) -> Profile:
    return read_pprof(data, StackTable(), event)


@given(STACKS)
def test_pprof_round_trips(stacks: Stacks) -> None:
    table = StackTable()
    data = write_pprof(
        profile_from({"": stack_counts(table, stacks)}, table, ProfileMeta("", event="cpu-clock"))
    )
    profile = read(data)
    assert symbols(profile) == stacks and profile.meta.unit == "samples"
    assert read(gzip.decompress(data)).meta.unit == "samples"


def test_groups_time_and_duration_round_trip() -> None:
    table = StackTable()
    groups = {"node0": {stack(table, "a"): 3}, "node1": {stack(table, "a"): 4}}
    export = profile_from(groups, table, ProfileMeta(""), start=1_700_000_000.5, duration=2.5)
    profile = read(write_pprof(export))
    assert (symbols(profile, "node0"), symbols(profile, "node1")) == ({("a",): 3}, {("a",): 4})
    assert (profile.start, profile.duration) == (1_700_000_000.5, 2.5)


def test_the_default_sample_type_is_read_unless_another_is_selected() -> None:
    # As in Go's allocation profiles, the default sample type is not the last one.
    names = ["", "alloc_space", "bytes", "inuse_objects", "count", "f"]
    message = PROFILE(string_table=names)
    message.sample_type.add(type=1, unit=2)
    message.sample_type.add(type=3, unit=4)
    message.default_sample_type = 1
    message.function.add(id=1, name=5)
    message.location.add(id=1).line.add(function_id=1)
    message.sample.add(location_id=[1], value=[4096, 0])
    data = message.SerializeToString()
    profile = read(data)
    assert (symbols(profile), profile.meta.unit) == ({("f",): 4096}, "bytes")
    assert profile.meta.event == "alloc_space" and "(inuse_objects)" in profile.notes[0]
    # A stack with the weight 0 is dropped.
    selected = read(data, "inuse_objects")
    assert (selected.counts_by_thread, selected.meta.unit) == ({Origin(): {}}, "inuse_objects")
    with pytest.raises(InvalidPprofError, match="'cpu'; choose from alloc_space, inuse_objects"):
        read(data, "cpu")


def test_frame_kinds_and_lines_round_trip() -> None:
    table = StackTable()
    frames = [
        Frame("run", "core.py", FrameKind.MANAGED, "/srv/core.py", 7),
        Frame("read", "libc.so.6", FrameKind.NATIVE),
        Frame("ksys_read", "[kernel.kallsyms]", FrameKind.KERNEL),
    ]
    path = table.stack_id([table.intern(frame) for frame in frames])
    profile = read(
        write_pprof(profile_from({"": {path: 9}}, table, ProfileMeta("", event="off", unit="ms")))
    )
    (stack_id,) = profile.counts_by_thread[Origin()]
    assert [profile.table.frame(frame) for frame in profile.table.frames(stack_id)] == frames
    assert (profile.meta.event, profile.meta.unit) == ("off", "ms")


def test_inlined_functions_are_expanded_and_the_last_sample_type_is_read() -> None:
    message = PROFILE(string_table=["", "cpu", "nanoseconds", "outer", "inner", "samples", "count"])
    message.sample_type.add(type=5, unit=6)
    message.sample_type.add(type=1, unit=2)
    message.function.add(id=1, name=3)
    message.function.add(id=2, name=4)
    location = message.location.add(id=1)
    location.line.add(function_id=2)  # The format lists the innermost function first.
    location.line.add(function_id=1)
    message.sample.add(location_id=[1], value=[3, 30])
    message.sample.add(location_id=[1], value=[1, -10])
    profile = read(message.SerializeToString())
    assert symbols(profile) == {("outer", "inner"): 20}
    assert profile.meta.unit == "ns"


def test_lines_of_a_native_function_are_kept_and_shown_as_one_function() -> None:
    message = PROFILE(string_table=["", "cpu", "nanoseconds", "work", "/srv/work.go"])
    message.sample_type.add(type=1, unit=2)
    message.function.add(id=1, name=3, filename=4)
    for number in (1, 2):
        message.location.add(id=number).line.add(function_id=1, line=10 + number)
        message.sample.add(location_id=[number], value=[5])
    profile = read(message.SerializeToString())
    table, counts = profile.table, profile.counts_by_thread[Origin()]
    assert {table.resolved(stack)[0].line: n for stack, n in counts.items()} == {11: 5, 12: 5}
    assert list(trim_stacks(table, counts, False).values()) == [10]
    assert profile.table.frame(0).file == "/srv/work.go"
