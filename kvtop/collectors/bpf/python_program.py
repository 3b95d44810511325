"""Controls ``python_stacks.bpf.c``, which reads CPython's frames at each of perf's samples."""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from kvtop.collectors.bpf.program import (
    KernelFeature,
    kernel_features,
    own_pid_namespace,
    read_object,
    why_unavailable,
)
from kvtop.linux.descriptors import PERF_EVENT, DescriptorsOf
from kvtop.linux.libbpf import BpfObject
from kvtop.linux.procfs import start_of_stack

CALLED_FROM_C = 1
"""The lowest bit of a frame, which is a 64-bit word."""
CODE_ID_SHIFT = 20

_PROGRAM = "sampled"
_CODE_SLOTS = 1 << 17
_RECORD_STACK = 0
_STACK_HEADER = struct.Struct("=x?2xIQ")
_PROCESS = struct.Struct("=29Q")
_U32, _U64 = struct.Struct("=I"), struct.Struct("=Q")
_PERF_EVENT_IOC_SET_BPF = 0x40042408
_RING_BYTES_PER_CPU = 256 << 10
"""Two seconds of stacks that are 150 frames deep."""
_MIN_RING_BYTES = 2 << 20
"""A program that starts has a few thousand code objects."""
_MAX_RECORDS_PER_READING = 50_000


class KernelStack(NamedTuple):
    """The Python frames of a thread at one of its samples."""

    time: float
    """Seconds on CLOCK_MONOTONIC. perf reads that clock a little sooner or later."""
    tid: int
    frames: bytes
    """Words, the innermost frame first. There is none if the thread was in no Python code."""
    is_truncated: bool


def why_not_in_kernel() -> tuple[str, str] | None:
    """Like `why_unavailable`, for this program."""
    if KernelFeature.LOOPS not in kernel_features():
        return "measuring needs a kernel with BTF and the BPF features of Linux 5.17", ""
    return why_unavailable()


class PythonProgram:
    """The loaded program. Always `close` it."""

    def __init__(self) -> None:
        """Load the program. Raises OSError, also if it could not be attached to perf's events."""
        _check_borrowing()
        ring_bytes = max(_MIN_RING_BYTES, _RING_BYTES_PER_CPU * (os.cpu_count() or 1))
        sizes = {"records": 1 << (ring_bytes - 1).bit_length()}
        self._object = bpf = BpfObject(read_object("python_stacks"), map_sizes=sizes)
        self._processes = bpf.map("processes", _PROCESS.size)
        self._copied_code = bpf.map("copied_code", _U64.size)
        bpf.map("pid_namespace", _U32.size).set(_U32.pack(0), _U32.pack(own_pid_namespace()))
        try:
            bpf.open_ring("records")
        except OSError:
            bpf.close()
            raise

    def close(self) -> None:
        """Free the program. The kernel keeps it until the perf that it is attached to exits."""
        self._object.close()

    def attach(self, perf_pid: int) -> None:
        """Run at the samples of a ``perf record``, except on tracepoints. Raises OSError.

        A thread that has inherited its events before this does not inherit the program.
        """
        program = self._object.program_fd(_PROGRAM)
        with closing(DescriptorsOf(perf_pid)) as descriptors:
            for number in descriptors.linked_to(PERF_EVENT):
                event = descriptors.borrow(number)
                with suppress(OSError):
                    fcntl.ioctl(event, _PERF_EVENT_IOC_SET_BPF, program)
                os.close(event)

    def watch(self, pid: int, layout: Sequence[int]) -> None:
        """Read a process and its forks until they call execve(2), given its `KernelLayout`."""
        if start_stack := start_of_stack(pid):
            with suppress(struct.error):  # It comes from the target.
                self._processes.set(_U32.pack(pid), _PROCESS.pack(start_stack, *layout))

    def read(self) -> tuple[list[KernelStack], list[bytes]]:
        """Return the new stacks, and the records of the code objects that are new in them."""
        stacks, code_records = [], []
        for data in self._object.consume_ring(_MAX_RECORDS_PER_READING):
            if data[0] == _RECORD_STACK:
                is_truncated, tid, time_ns = _STACK_HEADER.unpack_from(data)
                frames = data[_STACK_HEADER.size :]
                stacks.append(KernelStack(time_ns / 1e9, tid, frames, is_truncated))
            else:
                code_records.append(data)
        return stacks, code_records

    def copy_again(self, code_id: int) -> None:
        """Have a code object reported again, when it is next on a stack."""
        self._copied_code.set(_U32.pack(code_id % _CODE_SLOTS), _U64.pack(0))


def instruction_of(frame: int) -> int:
    """Return the index of the instruction at which a frame is."""
    return frame % (1 << CODE_ID_SHIFT) >> 1


def _check_borrowing() -> None:
    """Raise OSError if pidfd_getfd(2) is forbidden, as in a container without CAP_SYS_PTRACE."""
    try:
        with closing(DescriptorsOf(os.getpid())) as own:
            os.close(own.borrow(own.pidfd))
    except OSError as error:
        raise OSError(error.errno, f"cannot borrow perf's events: {error.strerror}") from None
