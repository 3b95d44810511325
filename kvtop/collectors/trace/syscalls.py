"""Counts and times the targets' system calls, like ``strace -c`` but without stopping them.

A call is counted when it returns (raw_syscalls:sys_exit), and is timed from the same thread's
raw_syscalls:sys_enter. A call that never returns, such as exit_group, is not counted.

Tracing makes a cheap call several times slower, so a burst of tracing cannot be extrapolated. While
tracing is part-time, a counter gives the number of calls, and the bursts only divide it among rows.
"""

from __future__ import annotations

import errno
import time
from collections import Counter
from collections.abc import Sequence
from functools import cache, lru_cache
from io import FileIO
from math import inf
from typing import ClassVar

from msgspec import Struct

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.trace.base import RollingTotals, TracepointCollector
from kvtop.collectors.trace.counter import SyscallCounter
from kvtop.collectors.trace.tracepoints import TracepointError, TracepointFormat, read_formats
from kvtop.linux import gateway
from kvtop.linux.procfs import live_task, proc_link
from kvtop.linux.syscall_names import names
from kvtop.model.events.trace import SyscallRow, TraceView
from kvtop.symbols.elf import MAX_FILE_BYTES
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.sanitize import safe_text

_FILE_NAME_SECONDS = 3.0
_MAX_LOOKUPS_PER_SECOND = 500
_MAX_CACHED_FILES = 10_000
_MAX_ROWS_BY_FILE = 3000
_MAX_ROWS_BY_THREAD = 20_000
"""Beyond this many rows in one time slice, system calls are no longer split by thread.
`_MAX_ROWS_BY_FILE` does the same for files."""
_MIN_CALLS_OF_SLOWED_THREAD = 100
"""A thread with fewer traced calls in a time slice was hardly slowed down by the tracing."""
_MAX_ERRNO = 4095


class OpenFiles:
    """Caches the names of the files behind descriptors for a few seconds."""

    def __init__(self) -> None:
        self._known = BoundedDict[tuple[int, int], tuple[str, float]](_MAX_CACHED_FILES)
        self._sockets = Sockets()
        self._lookups, self._counted_since = 0, 0.0

    def name(self, pid: int, fd: int) -> str:
        """Return a sanitized path or socket description, or "" if it is unknown."""
        now = time.monotonic()
        known_name, read_at = self._known.get((pid, fd), ("", -inf))
        if now - read_at < _FILE_NAME_SECONDS:
            return known_name
        if now - self._counted_since >= 1.0:
            self._counted_since, self._lookups = now, 0
        self._lookups += 1
        if self._lookups > _MAX_LOOKUPS_PER_SECOND:
            return known_name
        name = self._read_name(pid, fd)
        self._known[pid, fd] = name, now
        return name

    def closed(self, pid: int, fd: int) -> None:
        """Forget a descriptor, because its number will be reused."""
        self._known.pop((pid, fd), None)

    def _read_name(self, pid: int, fd: int) -> str:
        target = proc_link(f"{live_task(pid)}/fd/{fd}")
        if target.startswith("socket:"):
            name = self._sockets.name(pid, int(target.removeprefix("socket:").strip("[]")))
            return safe_text(name, 100) or "socket"
        if target.startswith("anon_inode:"):
            return safe_text(target.removeprefix("anon_inode:").strip("[]"), 40)
        return "pipe" if target.startswith("pipe:") else safe_text(target, 200)


_ENTER, _EXIT = "raw_syscalls:sys_enter", "raw_syscalls:sys_exit"
# Kernel-internal codes, which become EINTR or a restarted call (include/linux/errno.h).
_RESTART_ERRORS = {
    512: "ERESTARTSYS",
    513: "ERESTARTNOINTR",
    514: "ERESTARTNOHAND",
    516: "ERESTART_RESTARTBLOCK",
}
_FD_NAMES = ("fd", "epfd", "sockfd", "fildes", "ufd", "mqdes")


class _Key(Struct, frozen=True):
    pid: int
    tid: int
    number: int
    file: str


class Syscalls(TracepointCollector):
    """Aggregates system calls by thread, call and file."""

    TOOL = TraceView.SYSCALLS
    EVENTS: ClassVar[tuple[str, ...]] = (_ENTER, _EXIT)

    _totals: RollingTotals[_Key]

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self._pending: dict[int, tuple[int, int, int]] = {}
        """Each thread's current system call, by TID: (start in ns, number, first argument)."""
        self._names = names()
        self._files = OpenFiles()

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        """Look up the fields of the entry and exit tracepoints."""
        enter, leave = formats[_ENTER], formats[_EXIT]
        self._enter_id, self._exit_id = enter.id, leave.id
        self._enter = enter.reader("id", "args")
        self._exit = leave.reader("id", "ret")

    def open_counter(self, pids: tuple[int, ...]) -> SyscallCounter:
        """Count all system calls."""
        return SyscallCounter(self._exit_id, pids)

    def scale_slice(self, calls: float) -> None:
        """Scale the rows of the threads that tracing slowed, so that all add up to ``calls``."""
        by_thread = Counter[int]()
        for key, totals in self._totals.items():
            by_thread[key.tid] += totals.count
        slowed = {tid: n for tid, n in by_thread.items() if n >= _MIN_CALLS_OF_SLOWED_THREAD}
        traced = sum(slowed.values())
        remaining = calls - (by_thread.total() - traced)
        for key, totals in self._totals.items():
            if key.tid in slowed and remaining > 0:
                totals.scale_count(remaining / traced)

    def take(self, events: list[TraceEvent]) -> None:
        """Match each exit with its thread's entry, and count the call."""
        pending, enter_id, exit_id = self._pending, self._enter_id, self._exit_id
        for time_ns, kind, pid, tid, raw in events:
            if kind == enter_id and len(raw) >= self._enter.size:
                number, argument = self._enter.unpack_from(raw)
                pending[tid] = time_ns, number, argument
            elif kind == exit_id and len(raw) >= self._exit.size:
                number, returned = self._exit.unpack_from(raw)
                self._on_exit(time_ns, pid, tid, number, returned)
            elif kind == GAP:
                pending.clear()

    def _on_exit(self, time_ns: int, pid: int, tid: int, number: int, returned: int) -> None:
        began_ns, entered_number, argument = self._pending.pop(tid, (0, -1, 0))
        if number < 0:
            return
        saw_entry = entered_number == number
        file = self._file(pid, number, argument) if saw_entry else ""
        key = _Key(pid, tid if len(self._totals) < _MAX_ROWS_BY_THREAD else 0, number, file)
        totals = self._totals.totals_for(key)
        totals.add(time_ns - began_ns if saw_entry else None)
        if -_MAX_ERRNO <= returned < 0:
            totals.breakdown[-returned] += 1

    def _file(self, pid: int, number: int, argument: int) -> str:
        """Return the file that a call operated on, or "" if its first argument is no descriptor."""
        call, fd = self._names.get(number, ""), argument & 0xFFFFFFFF
        is_negative = fd >= 1 << 31
        if is_negative or len(self._totals) >= _MAX_ROWS_BY_FILE or not _takes_file(call):
            return ""
        file = self._files.name(pid, fd)
        if call == "close":
            self._files.closed(pid, fd)
        return file

    def coarser(self, key: _Key) -> _Key:
        """Return a key without the process, the thread and the file."""
        return _Key(0, 0, key.number, "")

    def rows(self) -> tuple[SyscallRow, ...]:
        """Return one row per thread, call and file, with its errors by name."""
        rows = []
        for key, totals in self._totals.sums().items():
            comm = self.threads.name(key.pid, key.tid) if key.tid else "(other threads)"
            errors = tuple((error_name(number), n) for number, n in totals.breakdown.most_common())
            call = self._call_name(key.pid, key.number)
            rows.append(SyscallRow(key.pid, key.tid, comm, call, key.file, totals.latency, errors))
        return tuple(rows)

    def _call_name(self, pid: int, number: int) -> str:
        if _is_32_bit(pid):
            # 32-bit programs use a different table of numbers.
            return f"nr {number} (32-bit)"
        return self._names.get(number) or f"nr {number}"


def error_name(number: int) -> str:
    """Return the errno(3) name of an error, or the kernel's name for an internal one."""
    return errno.errorcode.get(number) or _RESTART_ERRORS.get(number) or str(number)


@lru_cache(maxsize=1000)
def _is_32_bit(pid: int) -> bool:
    try:
        with FileIO(gateway.open_proc_link(pid, "exe", MAX_FILE_BYTES)) as file:
            return file.read(5) == b"\x7fELF\x01"
    except OSError:
        return False


@cache
def _takes_file(call: str) -> bool:
    """Return whether a call's first argument is a file descriptor, according to its tracepoint."""
    event = f"syscalls:sys_enter_{call}"
    try:
        fields = read_formats([event])[event].fields
    except TracepointError:
        return False
    # The first field is the call's number, and the second is its first argument.
    arguments = [field for field in fields if not field.startswith("common_")]
    return len(arguments) > 1 and arguments[1] in _FD_NAMES
