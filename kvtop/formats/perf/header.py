"""Reads what a perf.data file says about the machine and the perf that recorded it.

These facts are *features*, each with a number (tools/perf/Documentation/perf.data-file-format.txt).
A file has them after its data, and a piped recording has them among its first records.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from enum import IntEnum
from typing import IO

from kvtop.collectors.perf.pipe import HEADER_FEATURE, PIPE_HEADER

FILE_HEADER = struct.Struct("=8xQ24xQQ")
"""From struct perf_file_header (tools/perf/util/header.h): size, data.offset and data.size."""
RECORD_HEADER = struct.Struct("=I2xH")
"""From struct perf_event_header (linux/perf_event.h): type and size."""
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


def read_feature(file: IO[bytes], feature: Feature) -> bytes:
    """Return the beginning of a feature's data. It is empty if it is missing or damaged."""
    with suppress(OSError, OverflowError, ValueError, IndexError, struct.error):
        file.seek(0)
        header = file.read(_FEATURE_BITS_OFFSET + 1)
        header_size, data_offset, data_size = FILE_HEADER.unpack_from(header)
        if header_size <= len(PIPE_HEADER):
            return _piped_feature(file, feature)
        present = header[_FEATURE_BITS_OFFSET]
        if present >> feature & 1:
            # Each feature has a section, and their table follows the data.
            earlier = present & (1 << feature) - 1
            file.seek(data_offset + data_size + earlier.bit_count() * _SECTION.size)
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
        record_type, size = RECORD_HEADER.unpack(file.read(RECORD_HEADER.size))
        number = _FEATURE_NUMBER.unpack(file.read(_FEATURE_NUMBER.size))[0]
        if record_type == HEADER_FEATURE and number == feature:
            return file.read(_MAX_FEATURE_BYTES)
        position += size
    return b""
