"""Wrappers for input files: decompression, budget accounting and text decoding.

Each function takes the ``head`` that was already read for format detection, and the open file with
the rest. Sizes are limited, because a small file can expand to more than any machine's memory.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterable, Iterator
from typing import IO, cast

from kvtop.util import budget
from kvtop.util.bounded_decoders import LimitError, check_line_length, gunzip
from kvtop.util.text_files import as_text

MAX_BYTES_IN_MEMORY = 1 << 30
"""The size limit of input that is read all at once: speedscope, pprof, and folded stacks with two
weights. Parsing takes several times as much memory."""
MAX_GZIP_RATIO = 500
"""The highest accepted compression ratio of a profile. perf's text of a deep recursion reaches 200
to 400, because each sample repeats the one before. Only much shorter repetitions compress better.
"""
_CHUNK_BYTES = 1 << 20
_ADVICE = "if you trust it, add --no-limits"


def _read_all(read: Callable[[int], bytes]) -> bytes:
    # Read in chunks, because the memory budget has to grow before the memory is needed.
    data = io.BytesIO()
    while chunk := read(_CHUNK_BYTES):
        data.write(chunk)
        _check_fits_in_memory(data.tell())
    return data.getvalue()


def _check_fits_in_memory(size: int) -> None:
    if size > budget.input_limit(MAX_BYTES_IN_MEMORY):
        limit = f"{MAX_BYTES_IN_MEMORY >> 20:,} MB"
        raise LimitError(f"it has more than {limit}, the limit for its format; {_ADVICE}")


def lines_of(text: IO[str]) -> Iterator[str]:
    """Yield the lines of a text without their line breaks. Raises LimitError for a huge line."""
    rest = ""
    while chunk := text.read(_CHUNK_BYTES):
        lines = chunk.split("\n")
        lines[0] = rest + lines[0]
        rest = lines.pop()
        check_line_length(len(rest))
        yield from lines
    yield rest


def fitting_in_memory(lines: Iterable[str]) -> Iterator[str]:
    """Yield lines that the caller keeps. Raises LimitError after `MAX_BYTES_IN_MEMORY`."""
    size = 0
    for line in lines:
        _check_fits_in_memory(size := size + len(line))
        yield line


def gunzipped(head: bytes, file: IO[bytes]) -> IO[bytes]:
    """Return a stream that decompresses ``head`` followed by the rest of ``file``.

    Reading the result raises ValueError if the data is damaged or expands too much.
    """
    return cast(IO[bytes], _GunzipReader(_Rejoined(head, file)))


class _GunzipReader(io.RawIOBase):
    def __init__(self, compressed: _Rejoined) -> None:
        self._chunks = gunzip(compressed.read, budget.input_limit(MAX_GZIP_RATIO))
        self._buffer = bytearray()

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return _read_all(self.read)
        try:
            while len(self._buffer) < size and (chunk := next(self._chunks, None)):
                self._buffer += chunk.data
        except LimitError as error:
            raise LimitError(f"{error}; {_ADVICE}") from None
        data = bytes(memoryview(self._buffer)[:size])
        del self._buffer[:size]
        return data


def metered(head: bytes, file: IO[bytes], compressed: bool) -> IO[bytes]:
    """Wrap a file so that the bytes read, including ``head``, are reported to `kvtop.util.budget`.

    The more input kvtop has read, the more CPU time and memory it may use.
    """
    budget.credit_read(len(head), compressed)
    return cast(IO[bytes], _MeteredReader(file, compressed))


class _MeteredReader(io.RawIOBase):
    def __init__(self, file: IO[bytes], compressed: bool) -> None:
        self._file = file
        self._compressed = compressed

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            _check_fits_in_memory(os.fstat(self._file.fileno()).st_size)  # 0 for a pipe
            return _read_all(self.read)
        data = self._file.read(size)
        budget.credit_read(len(data), self._compressed)
        return data


def decoded(head: bytes, file: IO[bytes]) -> IO[str]:
    """Return ``head`` followed by the rest of ``file`` as text. See `as_text`."""
    return as_text(cast(IO[bytes], _Rejoined(head, file)), head)


class _Rejoined(io.RawIOBase):
    def __init__(self, head: bytes, file: IO[bytes]) -> None:
        self._head = io.BytesIO(head)
        self._file = file

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return self._head.read() + self._file.read()
        return self._head.read(size) or self._file.read(size)
