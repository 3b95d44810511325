"""Reads ``jit-PID.dump``, in which a run-time compiler tells perf what code it made.

CPython 3.13 writes one with ``-X perf_jit``, Node.js with ``--perf-prof``. It is read as it grows.
Each record has a kind, its size and a time, then its content. A function takes one or two records:
UNWINDING_INFO says how to find its caller on the stack, and CODE_LOAD has its name, address and
code. Format: tools/perf/Documentation/jitdump-specification.txt. Code that moves is not followed.
"""

from __future__ import annotations

import struct
import sys
from dataclasses import dataclass

_MAGIC = 0x4A695444
_HEADER = struct.Struct("=IIIIIIQQ")
_RECORD = struct.Struct("=IIQ")
_CODE_LOAD, _UNWINDING_INFO = 0, 4
_LOAD = struct.Struct("=IIQQQQ")
_UNWINDING = struct.Struct("=QQQ")
_INDEX = struct.Struct("=4siIii")
ENCODINGS = b"\x01\x1b\x03\x3b"
"""Version 1; pointer, count and table as linkers write them, relative to the table."""
_MAX_SIZE = 16 << 20


@dataclass(frozen=True, slots=True)
class UnwindTables:
    """How to find the caller of a function on the stack, as DWARF says it in ``.eh_frame``."""

    common: bytes
    """The CIE: alike for all functions."""
    own: bytes
    """The FDE: begins with its length, where the CIE is, and where the code is."""
    mapped_bytes: int
    """How much the compiler has mapped behind the code for these tables."""


@dataclass(frozen=True, slots=True)
class CodeLoad:
    """A function that was compiled at ``time_ns`` (CLOCK_MONOTONIC) to ``address``."""

    pid: int
    tid: int
    time_ns: int
    address: int
    name: bytes
    code: bytes
    unwinding: UnwindTables | None


class JitDumpReader:
    """Incremental reader of one dump; ``broken`` once its text makes no sense, for good."""

    def __init__(self) -> None:
        self.broken = False
        self._has_header = False
        self._rest = b""
        self._unwinding: UnwindTables | None = None
        """Of the function whose code comes next."""

    def feed(self, chunk: bytes) -> list[CodeLoad]:
        """Return the functions whose records ``chunk`` completes."""
        loads: list[CodeLoad] = []
        data = self._rest + chunk
        at = 0
        if not self._has_header and not self.broken:
            if len(data) < _HEADER.size:
                self._rest = data
                return loads
            magic, _, size, *_ = _HEADER.unpack_from(data)
            self.broken = magic != _MAGIC or size < _HEADER.size
            self._has_header = True
            at = size
        while not self.broken and at + _RECORD.size <= len(data):
            kind, size, time_ns = _RECORD.unpack_from(data, at)
            if not _RECORD.size <= size <= _MAX_SIZE:
                self.broken = True
            elif at + size > len(data):
                break
            else:
                self._read_record(kind, time_ns, data[at + _RECORD.size : at + size], loads)
                at += size
        self._rest = b"" if self.broken else data[at:]
        return loads

    def _read_record(self, kind: int, time_ns: int, body: bytes, loads: list[CodeLoad]) -> None:
        if kind == _UNWINDING_INFO and len(body) >= _UNWINDING.size:
            size, index_size, mapped = _UNWINDING.unpack_from(body)
            tables = body[_UNWINDING.size : _UNWINDING.size + size]
            self._unwinding = _read_tables(tables, index_size, max(size, mapped))
        elif kind == _CODE_LOAD and len(body) >= _LOAD.size:
            pid, tid, _, address, size, _ = _LOAD.unpack_from(body)
            name, end, rest = body[_LOAD.size :].partition(b"\0")
            if end and len(rest) >= size > 0:
                code = rest[:size]
                loads.append(CodeLoad(pid, tid, time_ns, address, name, code, self._unwinding))
            self._unwinding = None


def _read_tables(data: bytes, index_size: int, mapped_bytes: int) -> UnwindTables | None:
    """Read ``.eh_frame``, and its index ``.eh_frame_hdr``, which says where the only FDE is.

    The index makes up the last ``index_size`` bytes. None if there are more functions in it.
    """
    index_at = len(data) - index_size
    if index_size != _INDEX.size or index_at < 0:
        return None
    if mapped_bytes > _MAX_SIZE:
        return None
    encodings, _, count, _, distance = _INDEX.unpack_from(data, index_at)
    own_at = index_at + distance
    if (encodings, count) != (ENCODINGS, 1) or not 0 < own_at < index_at:
        return None
    end = own_at + 4 + int.from_bytes(data[own_at : own_at + 4], sys.byteorder)
    if not own_at + 12 < end <= index_at:
        return None
    return UnwindTables(data[:own_at], data[own_at:end], mapped_bytes)
