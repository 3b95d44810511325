"""Reads the header of a perf.data file: its events, where its records are, and its features.

A *feature* is a fact about the machine or the perf that recorded the file, and has a number
(tools/perf/Documentation/perf.data-file-format.txt).
A file has them after its data, and a piped recording has them among its first records.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import IO, NamedTuple

from kvtop.collectors.perf.pipe import HEAD, HEADER_ATTR, HEADER_FEATURE, MAGIC, PIPE_HEADER

_FILE_HEADER = struct.Struct("=8s6Q")
"""The start of struct perf_file_header (tools/perf/util/header.h): magic, size, attr_size, and the
offset and size of the sections with the event attributes and with the data."""
_DATA_SECTION_OFFSET = 40
_MAX_ATTR_BYTES = 16 << 20
"""Size limit for the attributes of all events, together with their IDs."""
_FEATURE_BITS_OFFSET = 72
_SECTION = struct.Struct("=QQ")
_FEATURE_NUMBER = struct.Struct("=Q")
_STRING_LENGTH_BYTES = 4
_MAX_FEATURE_BYTES = 256
_MAX_RECORDS_BEFORE_FEATURE = 4096
"""How far a piped recording is searched. Only one record for each event precedes the features."""


class Feature(IntEnum):
    """The features that kvtop reads, from the enum in tools/perf/util/header.h."""

    BUILD_IDS = 2
    KERNEL_RELEASE = 4
    PERF_VERSION = 5


class DataSection(NamedTuple):
    """The part of a file that has the records."""

    offset: int
    size: int

    @classmethod
    def of(cls, file: IO[bytes]) -> DataSection | None:
        """Read it from the header. Return None for a piped recording, or an unknown header."""
        file.seek(0)
        header = file.read(_FILE_HEADER.size)
        if len(header) < _FILE_HEADER.size:
            return None
        magic, header_size, *_, offset, size = _FILE_HEADER.unpack(header)
        return cls(offset, size) if magic == MAGIC and header_size > len(PIPE_HEADER) else None

    @property
    def end(self) -> int:
        """The offset after the last record."""
        return self.offset + self.size

    def write_to(self, file: IO[bytes]) -> None:
        """Make a file's header refer to this section."""
        file.seek(_DATA_SECTION_OFFSET)
        file.write(_SECTION.pack(*self))


def read_attr_records(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the events of a file that has a `DataSection`, as the records of a piped recording.

    Raises ValueError, OverflowError, OSError or struct.error if the header is damaged.
    """
    file.seek(0)
    _, _, entry_size, start, size, _, _ = _FILE_HEADER.unpack(file.read(_FILE_HEADER.size))
    for offset in range(start, start + size, entry_size):
        file.seek(offset + entry_size - _SECTION.size)
        ids_offset, ids_size = _SECTION.unpack(file.read(_SECTION.size))
        size += ids_size
        if max(size, entry_size) > _MAX_ATTR_BYTES or entry_size < _SECTION.size:
            raise ValueError("the events are damaged")
        file.seek(offset)
        attr = file.read(entry_size - _SECTION.size)
        file.seek(ids_offset)
        yield HEAD.pack(HEADER_ATTR, 0, 0) + attr + file.read(ids_size)


def read_feature(file: IO[bytes], feature: Feature) -> bytes:
    """Return the beginning of a feature's data. It is empty if it is missing or damaged."""
    with suppress(OSError, OverflowError, ValueError, IndexError, struct.error):
        if (data := DataSection.of(file)) is None:
            return _piped_feature(file, feature)
        file.seek(_FEATURE_BITS_OFFSET)
        present = file.read(1)[0]
        if present >> feature & 1:
            # Each feature has a section, and their table follows the data.
            earlier = present & (1 << feature) - 1
            file.seek(data.end + earlier.bit_count() * _SECTION.size)
            offset, size = _SECTION.unpack(file.read(_SECTION.size))
            file.seek(offset)
            return file.read(min(size, _MAX_FEATURE_BYTES))
    return b""


def read_text_feature(file: IO[bytes], feature: Feature) -> str:
    """Return the value of a feature that is a string, or "". The text is untrusted."""
    text = read_feature(file, feature)[_STRING_LENGTH_BYTES:]
    return text.partition(b"\0")[0].decode(errors="replace")


def _piped_feature(file: IO[bytes], feature: Feature) -> bytes:
    position = len(PIPE_HEADER)
    for _ in range(_MAX_RECORDS_BEFORE_FEATURE):
        file.seek(position)
        record_type, _, size = HEAD.unpack(file.read(HEAD.size))
        number = _FEATURE_NUMBER.unpack(file.read(_FEATURE_NUMBER.size))[0]
        if record_type == HEADER_FEATURE and number == feature:
            return file.read(_MAX_FEATURE_BYTES)
        position += size
    return b""
