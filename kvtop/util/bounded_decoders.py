"""Decoders for untrusted bytes, each with a limit on what it may allocate: gzip, lines and JSON."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterator
from math import inf
from typing import Any

import msgspec
from msgspec import Struct

GZIP_FORMAT = 16 + zlib.MAX_WBITS
"""The ``wbits`` argument with which zlib reads and writes gzip (RFC 1952)."""
MAX_COMPRESSION_RATIO = 100
"""The highest compression ratio that is accepted by default, and for recordings. Deflate allows
about 1,000."""
BYTES_EXEMPT_FROM_RATIO = 16 << 20
"""The output size up to which the compression ratio is not checked, so that small, repetitive
profiles can be read."""
MAX_LINE_BYTES = 16 << 20
"""The longest accepted line. It has room for 10,000 stack frames with 1 kB names, far more than one
batch of samples introduces.
"""
MAX_JSON_VALUES = 1 << 20
"""The most values in one JSON message. The count is limited because a value of three bytes can take
200 bytes of memory.
"""
MAX_COUNTER = (1 << 63) - 1
_INPUT_CHUNK_BYTES = 64 << 10
_OUTPUT_CHUNK_BYTES = 1 << 20


class LimitError(ValueError):
    """The input is larger or more complex than any legitimate one."""


class DamagedGzip(ValueError):
    """The data is not gzip, or fails its checksum."""


class TruncatedGzip(DamagedGzip):
    """The data ends inside a gzip member."""


class GzipChunk(Struct, frozen=True):
    """A piece of decompressed data."""

    data: bytes
    ends_member: bool
    """Whether a gzip member ends here. Its checksum has then been verified."""


def gunzip(
    read: Callable[[int], bytes], max_ratio: float = MAX_COMPRESSION_RATIO, max_bytes: float = inf
) -> Iterator[GzipChunk]:
    """Decompress a sequence of gzip members, at most 1 MB at a time.

    ``read(size)`` returns compressed bytes, and b"" at the end. Raises LimitError as soon as the
    output exceeds ``max_bytes``, or ``max_ratio`` times the input so far. Raises DamagedGzip.
    """
    compressed = decompressed = 0
    member = None
    pending = b""
    while True:
        if not pending:
            pending = read(_INPUT_CHUNK_BYTES)
            compressed += len(pending)
        at_end = not pending
        if member is None:
            if at_end:
                return
            pending = pending.lstrip(b"\0")  # gzip(1) accepts zero padding after a member
            if not pending:
                continue
            member = zlib.decompressobj(GZIP_FORMAT)
        try:
            data = member.decompress(pending, _OUTPUT_CHUNK_BYTES)
        except zlib.error as error:
            raise DamagedGzip("its gzip data is damaged") from error
        decompressed += len(data)
        if decompressed > max_bytes:
            raise LimitError(f"it unpacks to more than {max_bytes:,} bytes")
        pending = member.unused_data if member.eof else member.unconsumed_tail
        if decompressed > max(BYTES_EXEMPT_FROM_RATIO, max_ratio * (compressed - len(pending))):
            raise LimitError(f"it unpacks to more than {max_ratio} times its size")
        yield GzipChunk(data, member.eof)
        if member.eof:
            member = None
        elif at_end and not data:
            raise TruncatedGzip("its gzip data is damaged")


class LineSplitter:
    """Splits a stream that arrives in chunks into lines of at most `MAX_LINE_BYTES`."""

    def __init__(self) -> None:
        self._partial = bytearray()

    @property
    def has_partial_line(self) -> bool:
        """Whether the data so far ends in the middle of a line."""
        return bool(self._partial)

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the lines that ``data`` completes, without line feeds. Raises LimitError."""
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            check_line_length(len(self._partial) + end - start)
            line = data[start:end]
            if self._partial:
                line = bytes(self._partial) + line
                self._partial.clear()
            start = end + 1
            yield line
        check_line_length(len(self._partial) + len(data) - start)
        self._partial += data[start:]


def check_line_length(size: int) -> None:
    """Raise LimitError if a line of ``size`` bytes exceeds `MAX_LINE_BYTES`."""
    if size > MAX_LINE_BYTES:
        raise LimitError(f"a line is longer than {MAX_LINE_BYTES >> 20} MB")


def load_json(data: bytes, max_values: int = MAX_JSON_VALUES) -> Any:
    """Parse one JSON message. Raises ValueError, or its subclass LimitError for too many values.

    The number of values is estimated from the punctuation before parsing, and is never too low.
    """
    if len(data) > max_values and sum(map(data.count, b",[{:")) > max_values:
        raise LimitError(f"a message has more than {max_values:,} JSON values")
    try:
        try:
            return msgspec.json.decode(data)
        except msgspec.DecodeError, ValueError:
            return json.loads(data)  # It is slower, but accepts NaN and lone surrogates.
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def to_counter(value: Any, maximum: int = MAX_COUNTER) -> int:
    """Convert a number or its decimal text to an int from 0 to ``maximum``. Raises ValueError."""
    try:
        number = int(value)
    except TypeError, OverflowError:
        raise ValueError("the value is not a finite number") from None
    if not 0 <= number <= maximum:
        raise ValueError("the number is out of range")
    return number
