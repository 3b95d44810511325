"""Writing of pprof files.

They are decoded with a separate, complete copy of pprof's schema, not with kvtop's own.
"""

from __future__ import annotations

import gzip
from collections import Counter
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, unknown_fields
from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.pprof import write_pprof
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack_counts
from tests.profiles import profile_from

# github.com/google/pprof/proto/profile.proto: name, number, type ("*" is repeated).
MESSAGES = {
    "Profile": "sample_type 1 *ValueType, sample 2 *Sample, mapping 3 *Mapping, "
    "location 4 *Location, function 5 *Function, string_table 6 *string, drop_frames 7 int64, "
    "keep_frames 8 int64, time_nanos 9 int64, duration_nanos 10 int64, period_type 11 ValueType, "
    "period 12 int64, comment 13 *int64, default_sample_type 14 int64",
    "ValueType": "type 1 int64, unit 2 int64",
    "Sample": "location_id 1 *uint64, value 2 *int64, label 3 *Label",
    "Label": "key 1 int64, str 2 int64, num 3 int64, num_unit 4 int64",
    "Mapping": "id 1 uint64, memory_start 2 uint64, memory_limit 3 uint64, file_offset 4 uint64, "
    "filename 5 int64, build_id 6 int64, has_functions 7 bool, has_filenames 8 bool, "
    "has_line_numbers 9 bool, has_inline_frames 10 bool",
    "Location": "id 1 uint64, mapping_id 2 uint64, address 3 uint64, line 4 *Line, "
    "is_folded 5 bool",
    "Line": "function_id 1 uint64, line 2 int64",
    "Function": "id 1 uint64, name 2 int64, system_name 3 int64, filename 4 int64, "
    "start_line 5 int64",
}


def schema() -> Any:
    """Build the class of the Profile message from `MESSAGES`."""
    file = descriptor_pb2.FileDescriptorProto(name="p.proto", package="perftools", syntax="proto3")
    kinds = descriptor_pb2.FieldDescriptorProto
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for field in fields.split(", "):
            label, number, kind = field.split()
            descriptor = message.field.add(name=label, number=int(number))
            descriptor.label = kinds.LABEL_REPEATED if kind[0] == "*" else kinds.LABEL_OPTIONAL
            kind = kind.removeprefix("*")
            if kind in MESSAGES:
                descriptor.type, descriptor.type_name = kinds.TYPE_MESSAGE, f".perftools.{kind}"
            else:
                descriptor.type = getattr(kinds, f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("perftools.Profile"))


PROFILE = schema()


def read(data: bytes) -> Any:
    profile = PROFILE()
    profile.ParseFromString(gzip.decompress(data))
    return profile


def paths(profile: Any) -> Counter[tuple[str, ...]]:
    """Return the weight of each (group, root, ..., leaf). Fails on a dangling reference."""
    strings = profile.string_table
    functions = {function.id: function for function in profile.function}
    locations = {location.id: location for location in profile.location}
    mappings = {mapping.id for mapping in profile.mapping}
    weights: Counter[tuple[str, ...]] = Counter()
    for sample in profile.sample:
        group = [strings[label.str] for label in sample.label if strings[label.key] == "group"]
        names = []
        for number in sample.location_id:
            location = locations[number]
            assert location.mapping_id in mappings or not location.mapping_id
            names.append(strings[functions[location.line[0].function_id].name])
        (value,) = sample.value
        weights[(*group, *reversed(names))] += value
    return weights


@pytest.mark.live
@given(STACKS, STACKS, st.integers(0, 2**62))
def test_all_stacks_are_written_with_their_weight_and_group(
    ungrouped: Stacks, grouped: Stacks, large_weight: int
) -> None:
    table = StackTable()
    ungrouped = ungrouped | {("a", "a", "big"): large_weight}
    profile = read(
        write_pprof(
            profile_from(
                {"": stack_counts(table, ungrouped), "node1": stack_counts(table, grouped)},
                table,
                ProfileMeta(""),
            )
        )
    )
    assert profile.string_table[0] == ""
    expected = Counter(ungrouped) + Counter(
        {("node1", *names): weight for names, weight in grouped.items()}
    )
    assert +paths(profile) == +expected
    assert len(unknown_fields.UnknownFieldSet(profile)) == 0


def test_metadata_describes_the_measurement() -> None:
    table = StackTable()
    counts = {table.stack_id([table.frame_id("main", "/bin/x")]): 5}
    meta = ProfileMeta("kvtop 0.1.0", event="cpu-clock")
    export = profile_from(
        {"": counts}, table, meta, start=1_700_000_000.5, duration=30.0, period=10_101_010
    )
    profile = read(write_pprof(export))
    strings = profile.string_table
    (kind,) = profile.sample_type
    assert (strings[kind.type], strings[kind.unit]) == ("samples", "count")
    assert profile.time_nanos == 1_700_000_000_500_000_000
    assert profile.duration_nanos == 30_000_000_000
    assert strings[profile.period_type.type] == "cpu-clock" and profile.period == 10_101_010
    assert [strings[index] for index in profile.comment] == ["kvtop 0.1.0"]


def test_weights_that_are_not_samples_have_their_event_and_unit() -> None:
    table = StackTable()
    counts = {table.stack_id([table.frame_id("main", "/bin/x")]): 5}
    off_cpu = read(
        write_pprof(profile_from({"": counts}, table, ProfileMeta("", event="off-cpu", unit="ms")))
    )
    (kind,) = off_cpu.sample_type
    strings = off_cpu.string_table
    assert (strings[kind.type], strings[kind.unit]) == ("off_cpu", "milliseconds")


def test_frames_keep_their_file_line_and_object() -> None:
    table = StackTable()
    native = table.frame_id("read", "/lib/libc.so.6")
    python = table.intern(Frame("run", "core.py", FrameKind.MANAGED, "/srv/core.py", 7))
    profile = read(
        write_pprof(
            profile_from({"": {table.stack_id([python, native]): 1}}, table, ProfileMeta(""))
        )
    )
    strings = profile.string_table
    files = {strings[function.name]: strings[function.filename] for function in profile.function}
    assert files == {"read": "", "run": "/srv/core.py"}
    assert {strings[mapping.filename] for mapping in profile.mapping} == {"libc.so.6", "core.py"}
    assert sorted(location.line[0].line for location in profile.location) == [0, 7]


def test_the_same_profile_gives_the_same_bytes() -> None:
    table = StackTable()
    export = profile_from(
        {"": {table.stack_id([table.frame_id("main", "")]): 1}}, table, ProfileMeta("")
    )
    assert write_pprof(export) == write_pprof(export)
