"""Finds the damage in a perf.data that perf itself does not report.

perf goes from record to record by the size in each header. A wrong size usually leads it into the
middle of a record, where it stops with an error. But it never finishes if the data ends inside a
record, and it notices nothing if the wrong size leads to the start of a later record.
"""

from __future__ import annotations

import os
import re
import sys
from typing import IO

from msgspec import Struct

from kvtop.collectors.perf.pipe import AUXTRACE, HEAD, PIPE_HEADER, SAMPLE, TRACING_DATA
from kvtop.formats.perf.header import DataSection

_MAX_FILE_OFFSET = (1 << 63) - 1
_MAX_RECORD_TYPE = 255
_SAMPLE_HEADER = re.compile(re.escape(SAMPLE.to_bytes(4, sys.byteorder)) + rb"[\x01-\x05]")
"""The type of a sample, and the CPU mode with which its ``misc`` field begins."""
_PAYLOAD_SIZE_BYTES = {AUXTRACE: 8, TRACING_DATA: 4}
"""These records start with the size of a payload that follows them."""


class Damage(Struct, frozen=True):
    """What is wrong with the sizes of a file's records."""

    makes_perf_hang: bool = False
    is_truncated_pipe: bool = False
    """Whether a piped recording ends in the middle of a record, which perf ignores."""
    hidden_samples: int = 0
    """The sum of `samples_hidden_in` all records."""


def find_damage(file: IO[bytes]) -> Damage:
    """Check the records of a perf.data, up to the first at which perf would report an error."""
    file_size = os.fstat(file.fileno()).st_size
    file.seek(0)
    is_piped = file.read(len(PIPE_HEADER)) == PIPE_HEADER
    everything = DataSection(len(PIPE_HEADER), file_size - len(PIPE_HEADER))
    if (data := everything if is_piped else DataSection.of(file)) is None:
        return Damage()
    if data.end > _MAX_FILE_OFFSET:
        return Damage(makes_perf_hang=True)
    position, end, hidden = data.offset, data.end, 0
    while position + HEAD.size <= min(end, file_size):
        file.seek(position)
        kind, _, size = HEAD.unpack(header := file.read(HEAD.size))
        if kind in _PAYLOAD_SIZE_BYTES:
            size += int.from_bytes(file.read(_PAYLOAD_SIZE_BYTES[kind]), sys.byteorder)
        elif size > HEAD.size:
            hidden += samples_hidden_in(header + file.read(size - HEAD.size))
        if size < HEAD.size:
            break
        position += size
    ends_inside_record = position != end and position + HEAD.size > end
    return Damage(ends_inside_record and not is_piped, ends_inside_record and is_piped, hidden)


def samples_hidden_in(record: bytes) -> int:
    """Return how many samples a record includes because its size is too large.

    Real data may resemble a sample's header. But the sizes that follow from it will not lead
    exactly to the end of the record.
    """
    position = HEAD.size
    while header := _SAMPLE_HEADER.search(record, position):
        position, samples = header.start(), 0
        while position + HEAD.size <= len(record):
            kind, _, size = HEAD.unpack_from(record, position)
            if kind > _MAX_RECORD_TYPE or size < HEAD.size or size > len(record) - position:
                break
            position += size
            samples += kind == SAMPLE
        if position == len(record):
            return samples
        position = max(position, header.end())
    return 0
