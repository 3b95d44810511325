"""Cuts the binary stream that ``perf record -o -`` writes into records, and reads these.

After a 16-byte header ("PERFILE2", its size) come records: ``{u32 type, u16 misc, u16 size}`` and a
body. A HEADER_ATTR record describes each event: its ``sample_type`` has a bit for each field that
SAMPLE records of the event have, always in this order, eight bytes each:

    IDENTIFIER, IP, TID (with the pid), TIME, ADDR, ID, STREAM_ID, CPU, PERIOD

Larger ones follow: the registers, and a copy of the stack. Sources: perf_event_open(2), and
tools/perf/Documentation/perf.data-file-format.txt.
"""

from __future__ import annotations

import platform
import struct
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

MAGIC = b"PERFILE2"
PIPE_HEADER = MAGIC + struct.pack("=Q", 16)

# Types of records.
LOST, COMM, EXIT, THROTTLE, FORK, SAMPLE = 2, 3, 4, 5, 7, 9
MMAP2, LOST_SAMPLES = 10, 13
CGROUP = 19
FIRST_USER_TYPE = 64
"""Types from here on are made by perf itself, those below by the kernel."""
HEADER_ATTR, TRACING_DATA, FINISHED_ROUND, AUXTRACE = 64, 66, 68, 71
EVENT_UPDATE, HEADER_FEATURE = 78, 80

# Bits of ``sample_type``.
IP, TID, TIME, ADDR, READ, CALLCHAIN, ID, CPU, PERIOD, STREAM_ID, RAW = (1 << n for n in range(11))
REGS_USER, STACK_USER, DATA_SRC, IDENTIFIER = 1 << 12, 1 << 13, 1 << 15, 1 << 16

TRACEPOINT = 2
"""The type of an event."""
MISC_BUILD_ID = 1 << 14
"""PERF_RECORD_MISC_MMAP_BUILD_ID: the record has the file's build id in place of its inode."""
MISC_EXEC = 1 << 13
"""PERF_RECORD_MISC_COMM_EXEC; in a FORK, where only perf itself sets it: do not copy mappings."""

HEAD = struct.Struct("=IHH")
MMAP2_BODY = struct.Struct("=IIQQQIIQQII")
MMAP2_NAME_AT = HEAD.size + MMAP2_BODY.size
PID_TID_TIME = struct.Struct("=IIQ")
"""PID, TID and time of a SAMPLE."""
_U64 = struct.Struct("=Q")
_SP_BIT = {"x86_64": 7, "aarch64": 31}.get(platform.machine())


class PipeFormatError(Exception):
    """The stream is not what perf writes in pipe mode."""


class Record(NamedTuple):
    """One record; ``data`` is all of it, its 8-byte header and any payload behind it included."""

    type: int
    misc: int
    data: bytes


class PipeReader:
    def __init__(self) -> None:
        self._unfinished = b""
        self._has_header = False
        self._attr: EventAttr | None = None

    def feed(self, chunk: bytes | memoryview) -> list[Record]:
        """Return the records that ``chunk`` completes; PipeFormatError if the stream is malformed.

        Samples come without unused room (`trim_stack`): most of the stream is that.
        """
        records: list[Record] = []
        start = 0
        if not self._has_header:
            chunk = self._unfinished + chunk
            if not chunk.startswith(PIPE_HEADER):
                if not PIPE_HEADER.startswith(chunk):
                    raise PipeFormatError("perf's output does not begin with a pipe header")
                self._unfinished = chunk
                return records
            self._has_header = True
            start = len(PIPE_HEADER)
        elif self._unfinished:
            # Most reads end within a sample. Its parts are put together, not all that came.
            first = self._unfinished + chunk[: 1 << 16]
            start = self._cut_records(first, 0, records) - len(self._unfinished)
            if start < 0:
                chunk, start = self._unfinished + chunk, 0
        self._unfinished = bytes(chunk[self._cut_records(chunk, start, records) :])
        return records

    def _cut_records(self, data: bytes | memoryview, start: int, records: list[Record]) -> int:
        """Add the complete records behind ``start`` to ``records``; return where they end."""
        view, end = memoryview(data), len(data)
        while start + 8 <= end:
            kind, misc, size = HEAD.unpack_from(data, start)
            if size < 8:
                raise PipeFormatError(f"a record of type {kind} claims {size} bytes")
            if kind in (TRACING_DATA, AUXTRACE):
                if start + 16 > end:
                    break
                # The payload follows the record instead of being part of it.
                layout = "=I" if kind == TRACING_DATA else "=Q"
                size += struct.unpack_from(layout, data, start + 8)[0]
            if start + size > end:
                break
            if kind == SAMPLE and self._attr is not None:
                record = Record(kind, misc, trim_stack(view[start : start + size], self._attr))
            else:
                record = Record(kind, misc, bytes(view[start : start + size]))
                if kind == HEADER_ATTR:
                    self._attr = self._attr or read_attr(record.data)
            records.append(record)
            start += size
        return start


def as_record(data: bytes) -> Record:
    kind, misc, _ = HEAD.unpack_from(data)
    return Record(kind, misc, data)


@dataclass(frozen=True, slots=True)
class EventAttr:
    """The parts of ``struct perf_event_attr`` that decide how records look."""

    type: int
    config: int
    sample_type: int
    sample_id_all: bool
    exclude_kernel: bool
    stack_size: int = 0
    """Bytes of user stack that a sample has room for; 0 without DWARF call graphs."""
    user_regs: int = 0
    """The mask of the registers that a sample has; 0 without DWARF call graphs."""

    @property
    def name(self) -> str:
        names = _EVENT_NAMES.get(self.type, "").split()
        known = names[self.config] if self.config < len(names) else ""
        return f"{known}:u" if known and self.exclude_kernel else known

    def sample_id(self, pid: int, tid: int, time_ns: int) -> bytes:
        """The trailer that every non-sample record carries under ``sample_id_all``."""
        if not self.sample_id_all:
            return b""
        parts = []
        if self.sample_type & TID:
            parts.append(struct.pack("=II", pid, tid))
        if self.sample_type & TIME:
            parts.append(struct.pack("=Q", time_ns))
        # 0 is what perf writes into records it makes itself.
        others = self.sample_type & (ID | STREAM_ID | CPU | IDENTIFIER)
        return b"".join(parts) + bytes(8 * others.bit_count())

    @property
    def pid_offset(self) -> int:
        """Where a SAMPLE has `PID_TID_TIME`."""
        return 8 + 8 * (self.sample_type & IP) + 8 * (self.sample_type & IDENTIFIER > 0)

    @property
    def period_offset(self) -> int:
        """Where a SAMPLE with PID, TID and time has its period, or what follows it."""
        between = self.sample_type & (ADDR | ID | STREAM_ID | CPU)
        return self.pid_offset + 16 + 8 * between.bit_count()

    def time_of(self, record: Record) -> int:
        """When the kernel made a record, ns; 0 if it does not say."""
        if not self.sample_type & TIME or not (record.type == SAMPLE or self.sample_id_all):
            return 0
        offset = 8 * (self.sample_type & TID > 0)
        if record.type == SAMPLE:
            offset += self.pid_offset
        else:
            offset += len(record.data) - len(self.sample_id(0, 0, 0))
        return int.from_bytes(record.data[offset : offset + 8], "little")

    def pid_and_time(self, sample: bytes) -> tuple[int, int]:
        """Process and time, ns, of a SAMPLE record; 0 for what it does not say."""
        start = self.pid_offset
        pid = int.from_bytes(sample[start : start + 4], "little") if self.sample_type & TID else 0
        return pid, self.time_of(as_record(sample))


_EVENT_NAMES = {
    0: """cycles instructions cache-references cache-misses branches branch-misses bus-cycles
    stalled-cycles-frontend stalled-cycles-backend ref-cycles""",
    1: "cpu-clock task-clock page-faults context-switches cpu-migrations minor-faults major-faults",
}
HARDWARE = tuple(_EVENT_NAMES[0].split())
"""perf's names of what processors count, by the kernel's numbers (enum perf_hw_id)."""


def read_attr(data: bytes) -> EventAttr | None:
    if len(data) < 56:
        return None
    event_type, _, config, _, sample_type, _, flags = struct.unpack_from("=IIQQQQQ", data, 8)
    stack_size = user_regs = 0
    if sample_type & STACK_USER and len(data) >= 100:
        user_regs, stack_size = struct.unpack_from("=QI", data, 88)
        user_regs = user_regs if sample_type & REGS_USER else 0
    return EventAttr(
        event_type,
        config & 0xFFFFFFFF,
        sample_type,
        sample_id_all=bool(flags & 1 << 18),
        exclude_kernel=bool(flags & 1 << 5),
        stack_size=stack_size,
        user_regs=user_regs,
    )


def event_ids(data: bytes) -> tuple[int, ...]:
    """Return the ids of an event's samples, one for each CPU, from its HEADER_ATTR record."""
    ids_at = 8 + int.from_bytes(data[12:16], "little")
    count = max(0, len(data) - ids_at) // 8
    return struct.unpack(f"={count}Q", data[ids_at : ids_at + 8 * count])


def read_perf_version(data: bytes) -> str:
    """Return the version in a HEADER_FEATURE record, as in "6.1.187"; '' if it has another one."""
    if len(data) < 20:
        return ""
    feature, size = struct.unpack_from("=QI", data, 8)
    if feature != 5:  # HEADER_VERSION
        return ""
    return data[20 : 20 + size].partition(b"\0")[0].decode(errors="replace")


def lost_count(record: Record) -> int:
    """Return how many events the kernel dropped, according to a LOST or LOST_SAMPLES record."""
    if record.type == LOST and len(record.data) >= 24:
        return int.from_bytes(record.data[16:24], "little")
    if record.type == LOST_SAMPLES and len(record.data) >= 16:
        return int.from_bytes(record.data[8:16], "little")
    return 0


def record_pid(data: bytes) -> int:
    """Return the pid of a COMM, FORK, EXIT or MMAP2 record; -1 if the record is cut short."""
    return int.from_bytes(data[8:12], "little") if len(data) >= 12 else -1


def is_process(record: Record) -> bool:
    """Whether a FORK or EXIT is that of a process, not of another one of its threads."""
    return record.data[8:12] == record.data[16:20]


class MmapRecord(NamedTuple):
    pid: int
    tid: int
    address: int
    length: int
    offset: int
    filename: bytes
    file: bytes
    """Identifies the file among others of its name: device and inode, or a part of its build id."""


def read_mmap2(data: bytes) -> MmapRecord | None:
    if len(data) < MMAP2_NAME_AT:
        return None
    pid, tid, address, length, offset = MMAP2_BODY.unpack_from(data, 8)[:5]
    name = data[MMAP2_NAME_AT:].partition(b"\0")[0]
    return MmapRecord(pid, tid, address, length, offset, name, data[40:56])


def trim_stack(data: bytes | memoryview, attr: EventAttr, functions: Sequence[int] = ()) -> bytes:
    """Return a SAMPLE record without the unused room behind its copy of the user stack.

    The kernel writes ``{u64 size, char data[size], u64 used}`` with the size that was asked for,
    of which typically half is used.

    ``functions`` says, in order, where the process's run-time compiled functions begin.
    The copy ends before them: the kernel copies on behind the end of a thread's stack, and perf
    script would look for the functions' unwind tables in that copy instead of in their objects.
    """
    stack_at, used_at = _find_stack(data, attr)
    if not stack_at:
        return bytes(data)
    (used,) = _U64.unpack_from(data, used_at)
    if functions:
        used = min(used, _room_below(data, stack_at, attr, functions))
    room = (used + 7) & ~7
    kind, misc, _ = HEAD.unpack_from(data)
    length = stack_at + room + len(data) - used_at
    return b"".join(
        (
            HEAD.pack(kind, misc, length),
            data[8 : stack_at - 8],
            _U64.pack(room),
            data[stack_at : stack_at + room],
            _U64.pack(used),
            data[used_at + 8 :],
        )
    )


def has_stack(sample: bytes, attr: EventAttr) -> bool:
    """Whether it has a copy of the user stack, also an empty one."""
    return _find_stack(sample, attr)[0] > 0


def _find_stack(data: bytes | memoryview, attr: EventAttr) -> tuple[int, int]:
    """Where the copy begins, with all its room or trimmed, and where its length is; 0 for none."""
    used_at = len(data) - (16 if attr.sample_type & DATA_SRC else 8)
    is_last = attr.sample_type & ~(STACK_USER | DATA_SRC | IDENTIFIER) < STACK_USER
    if attr.stack_size and is_last and used_at >= 24:
        (used,) = _U64.unpack_from(data, used_at)
        if used <= attr.stack_size:
            for size in (attr.stack_size, (used + 7) & ~7):
                stack_at = used_at - size
                if stack_at >= 16 and _U64.unpack_from(data, stack_at - 8)[0] == size:
                    return stack_at, used_at
    return 0, 0


def _room_below(
    data: bytes | memoryview, stack_at: int, attr: EventAttr, functions: Sequence[int]
) -> int:
    """Bytes from the stack pointer to the next function above it."""
    regs_at = stack_at - 8 - 8 * attr.user_regs.bit_count()
    unlimited = attr.stack_size
    if _SP_BIT is None or not attr.sample_type & REGS_USER or regs_at < 16:
        return unlimited
    # Before the registers stands how wide they are: 1 or 2, 0 if there are none.
    has_registers = _U64.unpack_from(data, regs_at - 8)[0] in (1, 2)
    if not has_registers or not attr.user_regs >> _SP_BIT & 1:
        return unlimited
    stack_pointer_at = regs_at + 8 * (attr.user_regs & (1 << _SP_BIT) - 1).bit_count()
    (pointer,) = _U64.unpack_from(data, stack_pointer_at)
    above = bisect_right(functions, pointer)
    return unlimited if above == len(functions) else functions[above] - pointer
