"""Parses ``jit-PID.dump``, in which a JIT compiler describes its code for perf.

CPython 3.13 writes one under ``-X perf_jit``, and Node.js under ``--perf-prof``. The file is read
as it grows. Each record has a type, a size and a timestamp, followed by its body. A function takes
one or two records: an optional UNWINDING_INFO, and a CODE_LOAD with its name, address and code.
Code that moves is not tracked. Source: tools/perf/Documentation/jitdump-specification.txt.
"""

from __future__ import annotations

import struct
import sys

from msgspec import Struct

_MAGIC = 0x4A695444
_HEADER = struct.Struct("=IIIIIIQQ")  # magic, version, size, machine, padding, PID, time, flags
_RECORD = struct.Struct("=IIQ")  # type, size, time
_CODE_LOAD, _UNWINDING_INFO = 0, 4
_LOAD = struct.Struct("=IIQQQQ")  # PID, TID, vma, code address, code size, code index
_UNWINDING = struct.Struct("=QQQ")  # size of the data, of its .eh_frame_hdr, and of the mapping
_INDEX = struct.Struct("=4siIii")  # an .eh_frame_hdr with a single entry
_FDE_HEADER_BYTES = 12  # length, CIE pointer, start address
ENCODINGS = b"\x01\x1b\x03\x3b"
"""The start of an ``.eh_frame_hdr``: version 1, with the encodings that linkers use."""
_MAX_SIZE = 16 << 20


class UnwindTables(Struct, frozen=True):
    """The DWARF call frame information of one function, as in ``.eh_frame``."""

    cie: bytes
    """The Common Information Entry, which is the same for all functions."""
    fde: bytes
    """The Frame Description Entry. It starts with its length, CIE pointer and code address."""
    mapped_bytes: int
    """The bytes that the compiler has reserved after the code for these tables."""


class CodeLoad(Struct, frozen=True):
    """A function that was compiled at ``time_ns`` (CLOCK_MONOTONIC) to ``address``."""

    pid: int
    tid: int
    time_ns: int
    address: int
    name: bytes
    code: bytes
    unwinding: UnwindTables | None


class JitDumpReader:
    """Parses one dump incrementally. After malformed data, it is ``broken`` for good."""

    def __init__(self) -> None:
        self.broken = False
        self._has_header = False
        self._unfinished = b""
        self._unwinding: UnwindTables | None = None
        """The tables for the next CODE_LOAD record."""

    def feed(self, chunk: bytes) -> list[CodeLoad]:
        """Return the functions whose records ``chunk`` completes."""
        loads: list[CodeLoad] = []
        data = self._unfinished + chunk
        offset = 0
        if not self._has_header and not self.broken:
            if len(data) < _HEADER.size:
                self._unfinished = data
                return loads
            magic, _, size, *_ = _HEADER.unpack_from(data)
            self.broken = magic != _MAGIC or size < _HEADER.size
            self._has_header = True
            offset = size
        while not self.broken and offset + _RECORD.size <= len(data):
            kind, size, time_ns = _RECORD.unpack_from(data, offset)
            if not _RECORD.size <= size <= _MAX_SIZE:
                self.broken = True
            elif offset + size > len(data):
                break
            else:
                self._read_record(kind, time_ns, data[offset + _RECORD.size : offset + size], loads)
                offset += size
        self._unfinished = b"" if self.broken else data[offset:]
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
    """Extract the CIE and FDE from an ``.eh_frame`` that is followed by its ``.eh_frame_hdr``.

    The header is the last ``index_size`` bytes. The result is None unless the data describes
    exactly one function.
    """
    index_offset = len(data) - index_size
    if index_size != _INDEX.size or index_offset < 0:
        return None
    if mapped_bytes > _MAX_SIZE:
        return None
    encodings, _, count, _, distance = _INDEX.unpack_from(data, index_offset)
    fde_offset = index_offset + distance
    if (encodings, count) != (ENCODINGS, 1) or not 0 < fde_offset < index_offset:
        return None
    end = fde_offset + 4 + int.from_bytes(data[fde_offset : fde_offset + 4], sys.byteorder)
    if not fde_offset + _FDE_HEADER_BYTES < end <= index_offset:
        return None
    return UnwindTables(data[:fde_offset], data[fde_offset:end], mapped_bytes)
