"""Profiles for and from ``pprof``: gzipped messages of github.com/google/pprof's profile.proto."""

from __future__ import annotations

import gzip
import io
import re
from collections.abc import Callable, Mapping
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from kvtop.formats.detect import GZIP
from kvtop.formats.model import ExportData, Profile, Thread
from kvtop.formats.re2 import compile_re2
from kvtop.formats.svg.write import SvgMeta
from kvtop.formats.units import integer_weights
from kvtop.formats.unpacked import unpacked
from kvtop.profile.demangle import demangle
from kvtop.profile.frames import UNKNOWN_SYMBOL, frame_from_source
from kvtop.profile.scope import is_clock_event
from kvtop.profile.stacks import StackTable
from kvtop.util.immutable import immutable
from kvtop.util.sanitize import safe_text

_GROUP_LABELS = ("group", "comm", "thread_comm", "thread name")  # the first is kvtop's own
_ARGUMENTS = re.compile(r"(?<!operator)\((?!anonymous namespace\)).*", re.DOTALL)
_FIELDS_OF_MESSAGES = {
    "Profile": "sample_type 1 *ValueType, sample 2 *Sample, mapping 3 *Mapping, "
    "location 4 *Location, function 5 *Function, string_table 6 *bytes, drop_frames 7 int64, "
    "keep_frames 8 int64, time_nanos 9 int64, duration_nanos 10 int64, period_type 11 ValueType, "
    "period 12 int64, comment 13 *int64, default_sample_type 14 int64",
    "ValueType": "type 1 int64, unit 2 int64",
    "Sample": "location_id 1 *uint64, value 2 *int64, label 3 *Label",
    "Label": "key 1 int64, str 2 int64",
    "Mapping": "id 1 uint64, filename 5 int64, has_functions 7 bool",
    "Location": "id 1 uint64, mapping_id 2 uint64, line 4 *Line",
    "Line": "function_id 1 uint64, line 2 int64",
    "Function": "id 1 uint64, name 2 int64, system_name 3 int64, filename 4 int64",
}
"""The fields that are used: name, number, type; "*" is repeated. Texts need not be UTF-8."""


def _profile_class() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="pprof.proto", package="pprof", syntax="proto3")
    kinds = descriptor_pb2.FieldDescriptorProto
    for message, fields in _FIELDS_OF_MESSAGES.items():
        descriptor = file.message_type.add(name=message)
        for name, number, kind in (field.split() for field in fields.split(", ")):
            field = descriptor.field.add(name=name, number=int(number))
            field.label = kinds.LABEL_REPEATED if kind[0] == "*" else kinds.LABEL_OPTIONAL
            kind = kind.removeprefix("*")
            if kind in _FIELDS_OF_MESSAGES:
                field.type, field.type_name = kinds.TYPE_MESSAGE, f".pprof.{kind}"
            else:
                field.type = kinds.Type.Value(f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("pprof.Profile"))


_Profile = _profile_class()


def write_pprof(content: ExportData) -> bytes:
    """Write the ``.pb.gz`` file; samples of a named group carry the label ``group``."""
    table, meta = content.table, content.meta
    profile = _Profile()
    strings = {"": 0}
    functions: dict[int, int] = {}
    objects: dict[str, int] = {}

    def text(value: str) -> int:
        return strings.setdefault(safe_text(value), len(strings))

    def place(frame_id: int) -> int:
        """Add a function, with a location of the same number."""
        number = functions.get(frame_id)
        if number is None:
            number = functions[frame_id] = len(functions) + 1
            frame = table.frame(frame_id)
            name = text(frame.symbol)
            profile.function.add(id=number, name=name, system_name=name, filename=text(frame.file))
            mapping = objects.setdefault(frame.object, len(objects) + 1) if frame.object else 0
            location = profile.location.add(id=number, mapping_id=mapping)
            location.line.add(function_id=number, line=frame.line)
        return number

    for name, counts in content.groups.items():
        for stack, weight in counts.items():
            # pprof wants the leaf first.
            path = [place(frame) for frame in reversed(table.frames(stack))]
            sample = profile.sample.add(location_id=path, value=[weight])
            if name:
                sample.label.add(key=text("group"), str=text(name))
    # Without a mapping, pprof warns that it does not know the program.
    for name, number in (objects or {meta.title or "kvtop": 1}).items():
        profile.mapping.add(id=number, filename=text(name), has_functions=True)
    _add_facts(profile, content, text)
    profile.string_table.extend(string.encode("utf-8", "replace") for string in strings)
    data = profile.SerializeToString(deterministic=True)
    return gzip.compress(data, compresslevel=6, mtime=0)


def _add_facts(profile: Any, content: ExportData, text: Callable[[str], int]) -> None:
    meta = content.meta
    # Samples have the type "samples" and the unit "count"; others have their own unit.
    unit, event, count = text(meta.unit), text(meta.event or meta.unit), text("count")
    in_samples = meta.unit == "samples"
    profile.sample_type.add(type=unit if in_samples else event, unit=count if in_samples else unit)
    if meta.title:
        profile.comment.append(text(meta.title))
    profile.time_nanos = round(content.start * 1e9)
    profile.duration_nanos = round(content.duration * 1e9)
    if period := round(content.period):
        profile.period_type.type = event
        profile.period_type.unit = text("nanoseconds") if is_clock_event(meta.event) else count
        profile.period = period


class NotPprof(ValueError):
    """The file is no profile of pprof, or a damaged one."""


def read_pprof(data: bytes, table: StackTable, event: str | None = None) -> Profile:
    """Read the sample type ``event``, or the one that pprof shows: the default or else the last.

    Raises NotPprof, also where there is no such type.
    """
    try:
        profile = _Profile.FromString(_unpack(data))
        strings = [text.decode("utf-8", "replace") for text in profile.string_table]
        names = [safe_text(strings[kind.type]) for kind in profile.sample_type]
        wanted = event or safe_text(strings[profile.default_sample_type])
        index = names.index(wanted) if wanted in names else len(names) - 1
        unit = strings[profile.sample_type[index].unit]
        uninteresting, notes = _uninteresting(
            strings[profile.drop_frames], strings[profile.keep_frames]
        )
        locations = _locations(profile, strings, table, uninteresting)
        groups = _groups(profile, strings, table, locations, index)
        comment = " ".join(strings[line] for line in profile.comment)
    except (KeyError, IndexError, DecodeError) as error:
        raise NotPprof("not a profile of pprof, or a damaged one") from error
    if event is not None and event not in names:
        all_names = ", ".join(names)
        raise NotPprof(f"it has no sample type {safe_text(event, 80)!r}, but {all_names}")
    if unit == "count" and names[index] not in ("sample", "samples"):
        unit = names[index]
    counted, unit = integer_weights(groups, safe_text(unit))
    if others := ", ".join(name for name in names if name != names[index]):
        shown = names[index]
        notes.append(f"only the values of {shown} are shown; --event chooses others ({others})")
    if all(table.frame(frame_id).symbol == UNKNOWN_SYMBOL for frame_id in range(table.frame_count)):
        notes.append(
            "its functions have no names yet: pprof -proto -output=NEW PROGRAM FILE adds them"
        )
    duration = profile.duration_nanos / 1e9
    meta = SvgMeta(
        safe_text(comment, 400),
        event="" if names[index] == unit else names[index],
        window=f"{duration:.3g} s" if duration > 0 else "",
        unit=unit,
    )
    folds = {Thread(name): counts for name, counts in counted.items()}
    return Profile(table, meta, folds, notes, profile.time_nanos / 1e9, duration, profile.period)


def _groups(
    profile: Any,
    strings: list[str],
    table: StackTable,
    locations: Mapping[int, _Location],
    index: int,
) -> dict[str, dict[int, int]]:
    """Add up the samples' values at an index, by the group in their labels."""
    groups: dict[str, dict[int, int]] = {}
    for sample in profile.sample:
        stack = table.stack_id(_path([locations[id] for id in reversed(sample.location_id)]))
        labels = {strings[label.key]: strings[label.str] for label in sample.label}
        group = next((labels[key] for key in _GROUP_LABELS if labels.get(key)), "")
        counts = groups.setdefault(safe_text(group), {})
        counts[stack] = counts.get(stack, 0) + sample.value[index]
    return groups


@immutable
class _Location:
    """The frames at one address, the outermost of inlined functions first."""

    frames: list[int]
    end: int | None
    """The index of the first frame that the profile says to leave out, with all that it calls."""


def _unpack(data: bytes) -> bytes:
    if not data.startswith(GZIP):
        return data
    try:
        return unpacked(data, io.BytesIO()).read()
    except ValueError as error:
        raise NotPprof(str(error)) from error


def _locations(
    profile: Any, strings: list[str], table: StackTable, uninteresting: Callable[[str], bool]
) -> dict[int, _Location]:
    functions = {function.id: function for function in profile.function}
    mappings = {mapping.id: strings[mapping.filename] for mapping in profile.mapping}
    locations: dict[int, _Location] = {}
    for location in profile.location:
        object_name = mappings.get(location.mapping_id, "")
        frames: list[int] = []
        end = None
        for line in reversed(location.line):
            function = functions[line.function_id]
            name, file = strings[function.name], strings[function.filename]
            if end is None and uninteresting(name):
                end = len(frames)
            frames.append(table.intern(frame_from_source(file, line.line, name, object_name)))
        frames = frames or [table.frame_id(UNKNOWN_SYMBOL, object_name)]
        locations[location.id] = _Location(frames, end)
    return locations


def _uninteresting(drop: str, keep: str) -> tuple[Callable[[str], bool], list[str]]:
    """A test for functions that the profile says to leave out, and a note where it cannot be made.

    In a profile of memory these are the functions of the allocator. As in pprof the regexes match
    whole names without arguments.
    """
    try:
        drops, keeps = compile_re2(drop), compile_re2(keep)
    except ValueError:
        regex = safe_text(f"{drop}, but not {keep}" if keep else drop, 120)
        note = f"functions to leave out are shown: kvtop cannot use the regex {regex}"
        return lambda name: False, [note]

    def is_uninteresting(name: str) -> bool:
        bare = _ARGUMENTS.sub("", demangle(name.removeprefix(".")))
        return drops.fullmatch(bare) is not None and keeps.fullmatch(bare) is None

    return (is_uninteresting if drop else lambda name: False), []


def _path(locations: list[_Location]) -> list[int]:
    """The stack from its root up to the first frame that is to be left out.

    Such frames at the very beginning are shown: else nothing would be left.
    """
    path: list[int] = []
    shown = False
    for location in locations:
        if location.end is not None and shown:
            return path + location.frames[: location.end]
        shown = shown or location.end is None
        path += location.frames
    return path
