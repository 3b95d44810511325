"""Unpacks gzipped files, and converts text to UTF-8.

The size is bounded: a small file may unpack to more than any machine has memory for.
"""

from __future__ import annotations

import io
import sys
from functools import partial
from typing import IO, cast

from kvtop.util import budget
from kvtop.util.bounded import LimitError, gunzip

_CHUNK_BYTES = 1 << 20


def unpacked(head: bytes, file: IO[bytes]) -> IO[bytes]:
    """Decompress a gzipped file, of which ``head`` was read already.

    Reading the result raises ValueError if the data is damaged or expands too much.
    """
    return cast(IO[bytes], _Unpacked(head, file))


class _Unpacked(io.RawIOBase):
    def __init__(self, head: bytes, file: IO[bytes]) -> None:
        self._head = io.BytesIO(head)
        self._file = file
        self._chunks = gunzip(self._read_compressed, budget.max_compression_ratio())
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

    def _read_compressed(self, size: int) -> bytes:
        return self._head.read(size) or self._file.read(size)


def metered(head: bytes, file: IO[bytes], compressed: bool) -> IO[bytes]:
    """Wrap a file so that ``head``, and every byte that is read later, grows the budget."""
    budget.credit_read(len(head), compressed)
    return cast(IO[bytes], _Metered(file, compressed))


class _Metered(io.RawIOBase):
    def __init__(self, file: IO[bytes], compressed: bool) -> None:
        self._file = file
        self._compressed = compressed

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            # In chunks: the memory budget has to grow before the memory is needed.
            return b"".join(iter(partial(self.read, _CHUNK_BYTES), b""))
        data = self._file.read(size)
        budget.credit_read(len(data), self._compressed)
        return data


def in_utf8(head: bytes, file: IO[bytes]) -> tuple[bytes, IO[bytes]]:
    """Return UTF-8 with line feeds and no byte order mark; Windows' PowerShell writes UTF-16."""
    if head.startswith(b"\xef\xbb\xbf"):
        return head[3:], file
    for code, mark, zeros in (("utf-16-le", b"\xff\xfe", 1), ("utf-16-be", b"\xfe\xff", 0)):
        start = head[:64]
        if start.startswith(mark) or (len(start) > 8 and not start[zeros::2].strip(b"\0")):
            text = (head.removeprefix(mark) + file.read()).decode(code, errors="replace")
            data = text.encode()
            return data[: len(head)], io.BytesIO(data[len(head) :])
    if b"\r" in head and b"\n" not in head and b"\0" not in head:
        # Spreadsheets still write the line ends of old Macintoshes.
        data = (head + file.read()).replace(b"\r", b"\n")
        return data[: len(head)], io.BytesIO(data[len(head) :])
    return head, file
