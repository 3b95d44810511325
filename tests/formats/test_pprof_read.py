"""pprof files read back, those that protobuf wrote included."""

from __future__ import annotations

import gzip

import pytest
from hypothesis import given

from kvtop.formats.model import ExportData, Profile, Thread
from kvtop.formats.pprof import InvalidPprofError, read_pprof, write_pprof
from kvtop.formats.svg.write import SvgMeta
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, fold, stack
from tests.formats.test_pprof import PROFILE


def symbols(read: Profile, group: str = "") -> dict[tuple[str, ...], int]:
    table, counts = read.table, read.counts_by_thread.get(Thread(group), {})
    return {tuple(table.frame(f).symbol for f in table.frames(s)): n for s, n in counts.items()}


def read_again(data: bytes, event: str | None = None) -> Profile:
    return read_pprof(data, StackTable(), event)


@given(STACKS)
def test_what_is_written_reads_back(stacks: Stacks) -> None:
    table = StackTable()
    data = write_pprof(ExportData({"": fold(table, stacks)}, table, SvgMeta("", event="cpu-clock")))
    read = read_again(data)
    assert symbols(read) == stacks and read.meta.unit == "samples"
    assert read_again(gzip.decompress(data)).meta.unit == "samples"


def test_groups_time_and_duration_survive() -> None:
    table = StackTable()
    groups = {"node0": {stack(table, "a"): 3}, "node1": {stack(table, "a"): 4}}
    content = ExportData(groups, table, SvgMeta(""), start=1_700_000_000.5, duration=2.5)
    read = read_again(write_pprof(content))
    assert (symbols(read, "node0"), symbols(read, "node1")) == ({("a",): 3}, {("a",): 4})
    assert (read.start, read.duration) == (1_700_000_000.5, 2.5)


def test_the_default_sample_type_is_read_or_the_one_that_is_asked_for() -> None:
    # What Go writes of allocations: the type that pprof begins with is not the last.
    names = ["", "alloc_space", "bytes", "inuse_objects", "count", "f"]
    profile = PROFILE(string_table=names)
    profile.sample_type.add(type=1, unit=2)
    profile.sample_type.add(type=3, unit=4)
    profile.default_sample_type = 1
    profile.function.add(id=1, name=5)
    profile.location.add(id=1).line.add(function_id=1)
    profile.sample.add(location_id=[1], value=[4096, 0])
    data = profile.SerializeToString()
    read = read_again(data)
    assert (symbols(read), read.meta.unit) == ({("f",): 4096}, "bytes")
    assert read.meta.event == "alloc_space" and "(inuse_objects)" in read.notes[0]
    # What has no weight is no stack of the profile.
    asked = read_again(data, "inuse_objects")
    assert (asked.counts_by_thread, asked.meta.unit) == ({Thread(""): {}}, "inuse_objects")
    with pytest.raises(InvalidPprofError, match="'cpu'; choose from alloc_space, inuse_objects"):
        read_again(data, "cpu")


def test_kinds_and_lines_survive() -> None:
    table = StackTable()
    frames = [
        Frame("run", "core.py", FrameKind.MANAGED, "/srv/core.py", 7),
        Frame("read", "libc.so.6", FrameKind.NATIVE),
        Frame("ksys_read", "[kernel.kallsyms]", FrameKind.KERNEL),
    ]
    path = table.stack_id([table.intern(f) for f in frames])
    read = read_again(
        write_pprof(ExportData({"": {path: 9}}, table, SvgMeta("", event="off", unit="ms")))
    )
    (known,) = read.counts_by_thread[Thread("")]
    assert [read.table.frame(f) for f in read.table.frames(known)] == frames
    assert (read.meta.event, read.meta.unit) == ("off", "ms")


def test_inlined_functions_and_the_last_of_several_values() -> None:
    profile = PROFILE(string_table=["", "cpu", "nanoseconds", "outer", "inner", "samples", "count"])
    profile.sample_type.add(type=5, unit=6)
    profile.sample_type.add(type=1, unit=2)
    profile.function.add(id=1, name=3)
    profile.function.add(id=2, name=4)
    location = profile.location.add(id=1)
    location.line.add(function_id=2)  # innermost first, as the format says
    location.line.add(function_id=1)
    profile.sample.add(location_id=[1], value=[3, 30])
    profile.sample.add(location_id=[1], value=[1, -10])
    read = read_again(profile.SerializeToString())
    assert symbols(read) == {("outer", "inner"): 20}
    assert read.meta.unit == "ns"


def test_lines_of_one_function_are_one_function() -> None:
    profile = PROFILE(string_table=["", "cpu", "nanoseconds", "work", "/srv/work.go"])
    profile.sample_type.add(type=1, unit=2)
    profile.function.add(id=1, name=3, filename=4)
    for number in (1, 2):
        profile.location.add(id=number).line.add(function_id=1, line=10 + number)
        profile.sample.add(location_id=[number], value=[5])
    read = read_again(profile.SerializeToString())
    assert list(read.counts_by_thread[Thread("")].values()) == [10] and read.table.frame_count == 1
    assert read.table.frame(0).file == "/srv/work.go"
