"""Samples the registers and the stack of a running thread, without stopping it.

This is what ``perf record --call-graph dwarf`` does, for callers that must read the thread's heap
right after each sample, or that need the stack at a tracepoint. Source: perf_event_open(2).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import platform
import struct
from collections.abc import Iterator
from typing import NamedTuple

from kvtop.linux.credentials import check_libc_result

STACK_BYTES = 32 << 10
MIN_BUFFER_BYTES = 128 << 10  # three samples

_SYSCALL_NUMBER = {"x86_64": 298, "aarch64": 241}.get(platform.machine(), -1)
_PERF_TYPE_SOFTWARE = 1
_PERF_TYPE_TRACEPOINT = 2
_PERF_COUNT_SW_TASK_CLOCK = 1
_PERF_SAMPLE_TID = 1 << 1
_PERF_SAMPLE_TIME = 1 << 2
_PERF_SAMPLE_RAW = 1 << 10
_PERF_SAMPLE_REGS_USER = 1 << 12
_PERF_SAMPLE_STACK_USER = 1 << 13
_INHERIT = 1 << 1
_EXCLUDE_KERNEL = 1 << 5
_USE_CLOCKID = 1 << 25
_CLOCK_MONOTONIC = 1
_PERF_FLAG_FD_CLOEXEC = 1 << 3
_PERF_EVENT_IOC_PERIOD = 0x40082404
_PERF_EVENT_IOC_SET_FILTER = 0x40082406
_PERF_RECORD_SAMPLE = 9
_PERF_SAMPLE_REGS_ABI_64 = 2

# The kernel's numbers of the registers that we need (asm/perf_regs.h).
_X86_REGISTERS = {
    "third_argument": 3,
    "second_argument": 4,
    "frame_pointer": 6,
    "stack_pointer": 7,
    "program_counter": 8,
    "bytecode_pointer": 21,
}
_ARM_REGISTERS = {
    "second_argument": 1,
    "third_argument": 2,
    "bytecode_pointer": 22,
    "frame_pointer": 29,
    "link_register": 30,
    "stack_pointer": 31,
    "program_counter": 32,
}
_REGISTER_NUMBERS = _ARM_REGISTERS if platform.machine() == "aarch64" else _X86_REGISTERS
ALL_REGISTERS = (1 << 33) - 1 if platform.machine() == "aarch64" else 0xFF0FFF
"""The mask of the registers that perf's unwinder may ask for."""
_REGISTERS_IN_SAMPLE = sorted(_REGISTER_NUMBERS, key=_REGISTER_NUMBERS.__getitem__)

# struct perf_event_attr, up to clockid: type, size, config, sample_period, sample_type,
# read_format, flags, wakeup_events, bp_type, config1, config2, branch_sample_type,
# sample_regs_user, sample_stack_user, clockid.
_ATTR = struct.Struct("=IIQQQQQIIQQQQIi")
_RECORD_HEADER = struct.Struct("=IHH")  # type, misc, size
# The time, the register ABI, the registers, and the size of the stack.
_SAMPLE_START = struct.Struct(f"=8xQQ{len(_REGISTER_NUMBERS)}QQ")
_POSITION = struct.Struct("=Q")
_DATA_HEAD_OFFSET = 1024  # in struct perf_event_mmap_page
_DATA_TAIL_OFFSET = 1032

_libc = ctypes.CDLL(None, use_errno=True)


class StackCopy(NamedTuple):
    """A thread's state in user space at one moment."""

    time: float
    """Seconds on CLOCK_MONOTONIC."""
    stack: bytes
    """A copy of up to `STACK_BYTES` of the stack, starting at the stack pointer."""
    stack_pointer: int
    frame_pointer: int
    second_argument: int
    third_argument: int
    """The third argument register. Like ``second_argument``, it is meaningful only if the thread
    was in a system call."""
    program_counter: int = 0
    link_register: int = 0
    """The link register on AArch64, and 0 elsewhere."""
    bytecode_pointer: int = 0
    """The register in which HotSpot's interpreter keeps its bytecode position: r13 on x86-64, x22
    on AArch64.
    """


def open_event(tid: int, period_seconds: float) -> int:
    """Open a perf event that copies a thread's stack every ``period_seconds`` of CPU time.

    The copies are dropped while the event has no `StackBuffer`. Raises OSError if the thread has
    exited or may not be profiled.
    """
    try:
        return _open_event(tid, period_seconds, flags=_USE_CLOCKID)
    except PermissionError:
        return _open_event(tid, period_seconds, flags=_USE_CLOCKID | _EXCLUDE_KERNEL)


def open_tracepoint_counter(tracepoint_id: int, condition: str, tid: int, cpu: int) -> int:
    """Open a perf event that only counts a tracepoint, also in new threads and children.

    A ``tid`` or ``cpu`` of -1 means any thread or any CPU. Raises OSError.
    """
    attr = _ATTR.pack(_PERF_TYPE_TRACEPOINT, _ATTR.size, tracepoint_id, 0, 0, 0, _INHERIT, *[0] * 8)
    event = _perf_event_open(attr, tid, cpu)
    return _with_filter(event, condition) if condition else event


def _with_filter(event: int, condition: str) -> int:
    try:
        fcntl.ioctl(event, _PERF_EVENT_IOC_SET_FILTER, condition.encode() + b"\0")
    except OSError:
        os.close(event)
        raise
    return event


def open_tracepoint(tracepoint_id: int, condition: str) -> Iterator[int]:
    """Open one perf event per CPU to copy the stack at a tracepoint, and yield the descriptors.

    ``condition`` is the tracepoint's filter. A sample has the PID and TID, the time, the payload,
    `ALL_REGISTERS` and the stack. Samples are dropped while the event has no `StackBuffer`. Raises
    OSError.
    """
    fields = _PERF_SAMPLE_TID | _PERF_SAMPLE_RAW
    attr = _pack_attr(_PERF_TYPE_TRACEPOINT, tracepoint_id, 1, fields, _USE_CLOCKID, ALL_REGISTERS)
    for cpu in range(os.sysconf("SC_NPROCESSORS_CONF")):
        try:
            event = _perf_event_open(attr, tid=-1, cpu=cpu)
        except OSError as error:
            if error.errno == errno.ENODEV:  # The CPU is offline.
                continue
            raise
        yield _with_filter(event, condition)


def register_index(name: str) -> int:
    """Return the position of a register, such as "stack_pointer", among `ALL_REGISTERS`."""
    return (ALL_REGISTERS & (1 << _REGISTER_NUMBERS[name]) - 1).bit_count()


def set_period(event: int, seconds: float) -> None:
    """Change a perf event's period. Drain its buffer first, as samples do not record the period."""
    fcntl.ioctl(event, _PERF_EVENT_IOC_PERIOD, struct.pack("=Q", round(seconds * 1e9)))


class StackBuffer:
    """A perf event's ring buffer of stack samples. Always `close` it.

    The event becomes readable after every sample.
    """

    def __init__(self, event: int, size: int) -> None:
        """Map a ring buffer of ``size`` bytes, a power of two.

        Raises OSError if the user may not lock that much memory.
        """
        self._buffer = mmap.mmap(event, mmap.PAGESIZE + size)

    def close(self) -> None:
        """Unmap the buffer, which releases its locked memory. The perf event stays open."""
        self._buffer.close()

    def read(self) -> list[StackCopy]:
        """Return the samples since the last call, the oldest first."""
        samples = (_parse_sample(record) for record in self.records())
        return [sample for sample in samples if sample is not None]

    def records(self) -> Iterator[bytes]:
        """Yield the raw sample records that have arrived since the last read."""
        (head,) = _POSITION.unpack_from(self._buffer, _DATA_HEAD_OFFSET)
        (tail,) = _POSITION.unpack_from(self._buffer, _DATA_TAIL_OFFSET)
        while tail < head:
            kind, _, size = _RECORD_HEADER.unpack(self._bytes_at(tail, _RECORD_HEADER.size))
            if kind == _PERF_RECORD_SAMPLE:
                yield self._bytes_at(tail, size)
            tail += max(size, _RECORD_HEADER.size)
        _POSITION.pack_into(self._buffer, _DATA_TAIL_OFFSET, head)

    def _bytes_at(self, position: int, size: int) -> bytes:
        start = mmap.PAGESIZE + position % (len(self._buffer) - mmap.PAGESIZE)
        data = self._buffer[start : start + size]
        wrapped = self._buffer[mmap.PAGESIZE : mmap.PAGESIZE + size - len(data)]
        return data + wrapped


def _open_event(tid: int, period_seconds: float, flags: int) -> int:
    registers = sum(1 << number for number in _REGISTER_NUMBERS.values())
    period = round(period_seconds * 1e9)
    attr = _pack_attr(_PERF_TYPE_SOFTWARE, _PERF_COUNT_SW_TASK_CLOCK, period, 0, flags, registers)
    return _perf_event_open(attr, tid, cpu=-1)


def _pack_attr(
    kind: int, config: int, period: int, more_fields: int, flags: int, registers: int
) -> bytes:
    return _ATTR.pack(
        *(kind, _ATTR.size, config, period),
        _PERF_SAMPLE_TIME | _PERF_SAMPLE_REGS_USER | _PERF_SAMPLE_STACK_USER | more_fields,
        *(0, flags, 1, 0, 0, 0, 0),
        *(registers, STACK_BYTES, _CLOCK_MONOTONIC),
    )


def _perf_event_open(attr: bytes, tid: int, cpu: int) -> int:
    """Call perf_event_open(2). A ``tid`` or ``cpu`` of -1 means any thread or any CPU."""
    no_group = -1
    arguments = map(ctypes.c_long, (tid, cpu, no_group, _PERF_FLAG_FD_CLOEXEC))
    descriptor: int = _libc.syscall(_SYSCALL_NUMBER, ctypes.create_string_buffer(attr), *arguments)
    check_libc_result(descriptor)
    return descriptor


def _parse_sample(record: bytes) -> StackCopy | None:
    """Parse a sample, or return None if it lacks 64-bit user registers, as during thread exit."""
    if len(record) < _SAMPLE_START.size:
        return None
    time_ns, abi, *registers, reserved_bytes = _SAMPLE_START.unpack_from(record)
    if abi != _PERF_SAMPLE_REGS_ABI_64 or not reserved_bytes:
        return None
    (used_bytes,) = _POSITION.unpack_from(record, _SAMPLE_START.size + reserved_bytes)
    stack = record[_SAMPLE_START.size : _SAMPLE_START.size + used_bytes]
    return StackCopy(
        time_ns / 1e9, stack, **dict(zip(_REGISTERS_IN_SAMPLE, registers, strict=True))
    )
