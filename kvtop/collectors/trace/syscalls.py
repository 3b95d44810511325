"""System calls of the targets: what ``strace -c`` shows, but no program is stopped for it.

A call is counted when it returns (raw_syscalls:sys_exit); it took the time since the same thread's
raw_syscalls:sys_enter. One that does not return, such as exit_group, is not counted.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Sequence
from functools import cache, lru_cache
from io import FileIO
from math import inf
from typing import ClassVar, NamedTuple

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.trace.base import RollingTotals, TracepointCollector
from kvtop.collectors.trace.tracepoints import TracepointError, TracepointFormat, read_formats
from kvtop.events.trace import SyscallRow, TraceView
from kvtop.linux import gateway
from kvtop.linux.procfs import proc_link
from kvtop.linux.syscall_names import names
from kvtop.symbols.elf import MAX_FILE_BYTES
from kvtop.util.sanitize import safe_text


class OpenFiles:
    """Names of the files behind descriptors, remembered for some seconds."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], tuple[str, float]] = {}
        self._sockets = Sockets()
        self._lookups, self._counted_since = 0, 0.0

    def name(self, pid: int, fd: int) -> str:
        now = time.monotonic()
        known_name, read_at = self._known.get((pid, fd), ("", -inf))
        if now - read_at < 3.0:
            return known_name
        if now - self._counted_since >= 1.0:
            self._counted_since, self._lookups = now, 0
        self._lookups += 1
        if self._lookups > 500:
            return known_name
        if len(self._known) >= 10_000:
            self._known.clear()
        name = self._look(pid, fd)
        self._known[pid, fd] = name, now
        return name

    def closed(self, pid: int, fd: int) -> None:
        self._known.pop((pid, fd), None)

    def _look(self, pid: int, fd: int) -> str:
        target = proc_link(f"{pid}/fd/{fd}")
        if target.startswith("socket:"):
            name = self._sockets.name(pid, int(target.removeprefix("socket:").strip("[]")))
            return safe_text(name, 100) or "socket"
        if target.startswith("anon_inode:"):
            return safe_text(target.removeprefix("anon_inode:").strip("[]"), 40)
        return "pipe" if target.startswith("pipe:") else safe_text(target, 200)


_ENTER, _EXIT = "raw_syscalls:sys_enter", "raw_syscalls:sys_exit"
# The kernel's own, which it turns into EINTR or a repetition (include/linux/errno.h).
_RESTARTS = {
    512: "ERESTARTSYS",
    513: "ERESTARTNOINTR",
    514: "ERESTARTNOHAND",
    516: "ERESTART_RESTARTBLOCK",
}
_FD_NAMES = ("fd", "epfd", "sockfd", "fildes", "ufd", "mqdes")


class _Key(NamedTuple):
    pid: int
    tid: int
    number: int
    file: str


class Syscalls(TracepointCollector):
    TOOL = TraceView.SYSCALLS
    EVENTS: ClassVar[tuple[str, ...]] = (_ENTER, _EXIT)

    _totals: RollingTotals[_Key]

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self._pending: dict[int, tuple[int, int, int]] = {}
        """By thread: when its call began (ns), the call's number and first argument."""
        self._names = names()
        self._files = OpenFiles()

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        enter, leave = formats[_ENTER], formats[_EXIT]
        self._enter_id, self._exit_id = enter.id, leave.id
        self._enter = enter.reader("id", "args")
        self._exit = leave.reader("id", "ret")

    def take(self, events: list[TraceEvent]) -> None:
        pending, enter_id, exit_id = self._pending, self._enter_id, self._exit_id
        for time_ns, kind, pid, tid, raw in events:
            if kind == enter_id and len(raw) >= self._enter.size:
                number, argument = self._enter.unpack_from(raw)
                pending[tid] = time_ns, number, argument
            elif kind == exit_id and len(raw) >= self._exit.size:
                number, returned = self._exit.unpack_from(raw)
                began_ns, entered, argument = pending.pop(tid, (0, -1, 0))
                if number >= 0:
                    has_begin = entered == number
                    file = self._file(pid, number, argument) if has_begin else ""
                    key = _Key(pid, tid if len(self._totals) < 20_000 else 0, number, file)
                    totals = self._totals.totals_for(key)
                    totals.add(time_ns - began_ns if has_begin else None)
                    if -4095 <= returned < 0:
                        totals.marks[-returned] += 1
            elif kind == GAP:
                pending.clear()

    def _file(self, pid: int, number: int, argument: int) -> str:
        """Return the file that a call was about; '' if its first argument is no descriptor."""
        call, fd = self._names.get(number, ""), argument & 0xFFFFFFFF
        # If a second has many keys, calls are not told apart by file.
        if len(self._totals) >= 3000 or fd >= 1 << 31 or not _takes_file(call):
            return ""
        file = self._files.name(pid, fd)
        if call == "close":
            self._files.closed(pid, fd)
        return file

    def rows(self) -> tuple[SyscallRow, ...]:
        rows = []
        for key, totals in self._totals.sums().items():
            comm = self.threads.name(key.pid, key.tid) if key.tid else "(other threads)"
            errors = tuple((error_name(number), n) for number, n in totals.marks.most_common())
            call = self._call(key.pid, key.number)
            rows.append(SyscallRow(key.pid, key.tid, comm, call, key.file, totals.latency, errors))
        return tuple(rows)

    def _call(self, pid: int, number: int) -> str:
        if _is_32_bit(pid):
            # A 32-bit program's calls have other numbers.
            return f"nr {number} (32-bit)"
        return self._names.get(number) or f"nr {number}"


def error_name(number: int) -> str:
    """As in errno(3), or the kernel's name of one that never reaches a program."""
    return errno.errorcode.get(number) or _RESTARTS.get(number) or str(number)


@lru_cache(maxsize=1000)
def _is_32_bit(pid: int) -> bool:
    try:
        with FileIO(gateway.open_proc_link(pid, "exe", MAX_FILE_BYTES)) as file:
            return file.read(5) == b"\x7fELF\x01"
    except OSError:
        return False


@cache
def _takes_file(call: str) -> bool:
    """Whether a call's first argument is a file descriptor: the kernel says so."""
    event = f"syscalls:sys_enter_{call}"
    try:
        fields = read_formats([event])[event].fields
    except TracepointError:
        return False
    # The first field is the call's number, the second its first argument.
    arguments = [field for field in fields if not field.startswith("common_")]
    return len(arguments) > 1 and arguments[1] in _FD_NAMES
