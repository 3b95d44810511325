"""Writes events into a recording: each is encoded when it comes, and written a little later."""

from __future__ import annotations

import fcntl
import os
import time
import zlib
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, get_args, get_type_hints

from kvtop.events import Batch, Event
from kvtop.linux.output_files import create_file, remove_file
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import dump_line, field_names, pack
from kvtop.recording.meta import MAGIC, RecordingError, RecordingMeta
from kvtop.recording.samples import SampleEncoder
from kvtop.util.bounded import GZIP_FORMAT

END = "end"


# The file is gzip members (RFC 1952) one after the other, which hold lines of text. A member ends
# after some seconds with the checksum of what it held: damage costs what comes after it, and that
# much before. Meanwhile it is flushed, so that all that was written can be read, wherever it ends.


@cache
def schema() -> dict[str, list[str]]:
    """The names of the fields of every class that events are made of, as they are written."""
    names_by_class: dict[str, list[str]] = {}

    def visit(tp: Any) -> None:
        if is_dataclass(tp) and isinstance(tp, type) and tp not in get_args(Batch):
            names_by_class[tp.__name__] = field_names(tp)
            for hint in get_type_hints(tp).values():
                visit(hint)
        for part in get_args(tp):
            visit(part)

    visit(Event)
    return names_by_class


def starts_like_recording(file: BinaryIO) -> bool:
    """Return whether a file begins as `RecordingWriter` begins one, in any version."""
    start = f'{{"{MAGIC}"'.encode()
    compressed = file.read(4096)  # far more than gzip's header and the first Huffman tables
    try:
        return zlib.decompressobj(GZIP_FORMAT).decompress(compressed, len(start)) == start
    except zlib.error:
        return False


class RecordingWriter:
    """One new file. ``write`` encodes, ``flush`` (in any one thread) brings it to the disk.

    RecordingError if the file cannot be made. ``size`` is in bytes. The file is locked until it
    is closed, so that readers know that it goes on.
    """

    def __init__(self, path: Path, meta: RecordingMeta, table: StackTable) -> None:
        self.path = path
        self.size = 0
        try:
            self._file = create_file(path)
            with suppress(OSError):  # Not every file system has locks.
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise RecordingError(f"cannot write {path}: {error.strerror}") from error
        self._member: zlib._Compress | None = None
        self._member_size = 0
        """Bytes of text."""
        self._samples = SampleEncoder(table)
        self._member_since = 0.0
        self._lines: list[bytes] = []
        try:
            # In a member of its own, which damage to what follows does not touch.
            self.flush(dump_line({**meta.header(), "schema": schema()}), end=True)
        except OSError as error:
            self.abandon()
            remove_file(path)
            raise RecordingError(f"cannot write {path}: {error.strerror}") from error

    def write(self, event: Event) -> None:
        """Take an event. Its stacks must be known to the table now, not later."""
        if isinstance(event, Batch):
            for line in self._samples.lines(type(event).__name__, event.samples):
                self._put(line)
        else:
            self._put(pack(event))

    def _put(self, line: list[object]) -> None:
        self._lines.append(dump_line(line))

    def take(self) -> bytes:
        """Return the lines that are to be written next, for `flush`."""
        lines, self._lines = self._lines, []
        return b"".join(lines)

    def flush(self, lines: bytes, end: bool = False) -> None:
        """Write ``lines`` so that all of them can be read; ``end`` ends the member."""
        now = time.monotonic()
        if self._member is None:
            if not lines:
                return
            self._member = zlib.compressobj(6, zlib.DEFLATED, GZIP_FORMAT)
            self._member_size, self._member_since = 0, now
        self._member_size += len(lines)
        end = end or self._member_size >= 1 << 20 or now - self._member_since >= 10.0
        data = self._member.compress(lines)
        data += self._member.flush(zlib.Z_FINISH if end else zlib.Z_SYNC_FLUSH)
        if end:
            self._member = None
        rest = memoryview(data)
        while rest:
            written = os.write(self._file, rest)
            self.size += written
            rest = rest[written:]

    def close(self, at: float) -> None:
        """Write the rest and the mark of a whole file; ``at`` is the monotonic time of the end."""
        try:
            self._put([END, at])
            self.flush(self.take(), end=True)
        finally:
            self.abandon()

    def abandon(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
