"""Reads the system call that a thread is blocked in, without stopping the thread.

/proc/PID/task/TID/syscall holds the call's number, its six arguments and two registers
(proc_pid_syscall(5)). For example, ``0 0x3 0x7f3c 0x400 ...`` is read(2) on file descriptor 3.
Each read needs the permission to trace the thread.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from kvtop.linux import syscall_names
from kvtop.linux.credentials import is_32_bit_auxv
from kvtop.linux.procfs import proc_bytes

_SYSCALL_NAMES = syscall_names.names()


class BlockedCall(NamedTuple):
    """The system call that a thread is blocked in, with its arguments and registers."""

    name: str
    """The system call's name. Empty if unknown, as for a 32-bit program, or outside a system call,
    as in a page fault."""
    arguments: tuple[int, ...]
    stack_pointer: int
    program_counter: int


def read_blocked_call(pid: int, tid: int) -> BlockedCall | None:
    """Return the system call that a thread is blocked in, or None if it is runnable.

    Raises OSError if the thread has exited or may not be traced.
    """
    thread = f"{pid}/task/{tid}"
    call = _parse(proc_bytes(f"{thread}/syscall"))
    if call is None or max(call.stack_pointer, call.program_counter) >> 32:
        return call
    # A 32-bit program numbers its system calls differently, and lays out their arguments otherwise.
    return call._replace(name="") if is_32_bit_auxv(proc_bytes(f"{thread}/auxv")) else call


@lru_cache(maxsize=1024)
def _parse(content: bytes) -> BlockedCall | None:
    columns = content.split()
    if not columns:
        raise ProcessLookupError
    if columns[0] == b"running":
        return None
    *arguments, stack_pointer, program_counter = [int(column, 16) for column in columns[1:]]
    name = _SYSCALL_NAMES.get(int(columns[0]), "")
    return BlockedCall(name, tuple(arguments), stack_pointer, program_counter)
