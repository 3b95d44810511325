"""Unwinds the samples of programs that use musl, because perf's unwinder stops there.

musl has neither unwind tables nor frame pointers. So the stack copy of such a sample is replaced by
the call chain that kvtop's own unwinder finds. If that fails, the sample is left to perf.
"""

from __future__ import annotations

import mmap
import time
from contextlib import suppress

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.perf.synthetic_records import replace_stack_copy
from kvtop.collectors.proc.unwinder import NativeUnwinder
from kvtop.linux.process_memory import LocalMemory
from kvtop.linux.procfs import Memory, proc_link
from kvtop.linux.stack_sampler import StackCopy
from kvtop.symbols.elf import read_object
from kvtop.symbols.machine_code import IS_X86
from kvtop.symbols.musl import uses_musl
from kvtop.util.bounded_dict import BoundedDict

_MAX_KNOWN = 4096
_MAX_UNWOUND_PROCESSES = 64
_MAX_PAGES_PER_PROCESS = 256
_MAX_CPU_SECONDS_PER_SECOND = 0.1
"""For all processes together. A sample whose rules are cached takes about 0.1 ms."""


class _CodeMemory(Memory):
    """Keeps the pages that were read, because a process's last samples arrive after its exit."""

    def __init__(self, pid: int) -> None:
        self.unwinder = NativeUnwinder(pid)
        self._pid = pid
        self._pages = BoundedDict[int, bytes](_MAX_PAGES_PER_PROCESS)

    def at(self, address: int, size: int) -> bytes:
        """Return up to ``size`` bytes. Raises OSError if the process cannot be read."""
        offset = address % mmap.PAGESIZE
        pages = range(address - offset, address + size, mmap.PAGESIZE)
        return b"".join(map(self._page, pages))[offset : offset + size]

    def _page(self, address: int) -> bytes:
        if address not in self._pages:
            with LocalMemory(self._pid, self.unwinder.remote_ranges) as memory:
                self._pages[address] = memory.at(address, mmap.PAGESIZE)
        return self._pages[address]


class MuslStacks:
    """Knows which processes of a stream use musl."""

    def __init__(self) -> None:
        self._uses_musl: dict[int, bool] = {}
        self._by_program: dict[tuple[str, str], bool] = {}
        """By mount namespace and path."""
        self._code = BoundedDict[int, _CodeMemory](_MAX_UNWOUND_PROCESSES)
        self._second, self._cpu_seconds_left = 0, _MAX_CPU_SECONDS_PER_SECOND

    def update(self, record: Record) -> None:
        """Forget a process whose code has changed."""
        is_exec = record.type == pipe.COMM and record.misc & pipe.MISC_EXEC
        if is_exec or (record.type == pipe.FORK and pipe.is_process(record)):
            self._uses_musl.pop(pipe.record_pid(record.data), None)
            self._code.pop(pipe.record_pid(record.data), None)
        elif self._code and record.type == pipe.MMAP2 and not record.misc & pipe.MISC_MMAP_DATA:
            self._code.pop(pipe.record_pid(record.data), None)

    def unwind(self, sample: bytes, attr: EventAttr, now: float) -> bytes | None:
        """Return a sample with a call chain instead of its stack copy, or None to leave it."""
        if not IS_X86 or not attr.stack_size:
            return None
        pid, _ = attr.pid_and_time(sample)
        if int(now) != self._second:
            self._second, self._cpu_seconds_left = int(now), _MAX_CPU_SECONDS_PER_SECOND
        if self._uses_musl.get(pid) is False or self._cpu_seconds_left <= 0:
            return None
        deadline = time.thread_time() + self._cpu_seconds_left
        addresses: tuple[int, ...] = ()
        with suppress(OSError):
            if self._runs_musl(pid) and (state := pipe.user_state(sample, attr)):
                registers = state.stack_pointer, state.frame_pointer, 0, 0
                copy = StackCopy(now, state.stack, *registers, state.instruction_pointer)
                code = self._code_of(pid)
                addresses = code.unwinder.unwind_copy(code, copy, deadline)
        self._cpu_seconds_left = deadline - time.thread_time()
        return replace_stack_copy(sample, attr, addresses) if len(addresses) > 1 else None

    def _runs_musl(self, pid: int) -> bool:
        if pid not in self._uses_musl:
            if max(len(self._uses_musl), len(self._by_program)) >= _MAX_KNOWN:
                self._uses_musl.clear()
                self._by_program.clear()
            _, path = program = proc_link(f"{pid}/ns/mnt"), proc_link(f"{pid}/exe")
            if program not in self._by_program:
                self._by_program[program] = bool(path and read_object(pid, path, uses_musl))
            self._uses_musl[pid] = self._by_program[program]
        return self._uses_musl[pid]

    def _code_of(self, pid: int) -> _CodeMemory:
        if pid not in self._code:
            self._code[pid] = _CodeMemory(pid)
        return self._code[pid]
