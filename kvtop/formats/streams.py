"""Wrappers for input files: decompression, budget accounting and text decoding.

Each function takes the ``head`` that was already read for format detection, and the open file with
the rest. Sizes are limited, because a small file can expand to more than any machine's memory.
"""

from __future__ import annotations

import io
import sys
from functools import partial
from typing import IO, cast

from kvtop.util import budget
from kvtop.util.bounded_decoders import LimitError, gunzip
from kvtop.util.text_files import as_text

_CHUNK_BYTES = 1 << 20


def gunzipped(head: bytes, file: IO[bytes]) -> IO[bytes]:
    """Return a stream that decompresses ``head`` followed by the rest of ``file``.

    Reading the result raises ValueError if the data is damaged or expands too much.
    """
    return cast(IO[bytes], _GunzipReader(_Rejoined(head, file)))


class _GunzipReader(io.RawIOBase):
    def __init__(self, compressed: _Rejoined) -> None:
        self._chunks = gunzip(compressed.read, budget.max_compression_ratio())
        self._buffer = bytearray()

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        wanted = sys.maxsize if size < 0 else size
        try:
            while len(self._buffer) < wanted and (chunk := next(self._chunks, None)):
                self._buffer += chunk.data
        except LimitError as error:
            raise LimitError(f"{error}; if you trust it, add --no-limits") from None
        data = bytes(memoryview(self._buffer)[:wanted])
        del self._buffer[:wanted]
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
            # Read in chunks, because the memory budget has to grow before the memory is needed.
            return b"".join(iter(partial(self.read, _CHUNK_BYTES), b""))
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
