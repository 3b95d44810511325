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


class OpenFile(Struct):
    """What /proc has shown for a descriptor."""

    name: str = ""
    """A sanitized path or socket description, or "" if it is unknown."""
    read_at_ns: int = 0
    earlier_name: str = ""
    """The name that the descriptor is known to have had before that."""


class OpenFiles:
    """Caches the names of the files behind descriptors for a few seconds.

    Calls arrive late, so /proc may already show the next file with that descriptor. A name is
    therefore certain only once the calls up to the time of its reading have arrived.
    """

    def __init__(self) -> None:
        self._known = BoundedDict[tuple[int, int], OpenFile](_MAX_CACHED_FILES)
        self._sockets = Sockets()
        self._lookups, self._counted_since = 0, 0.0

    def look_up(self, pid: int, fd: int) -> OpenFile:
        """Return the file behind a descriptor. `closed` may still correct its name."""
        now, known = time.monotonic(), self._known.get((pid, fd))
        if known is not None and now - known.read_at_ns / 1e9 < _FILE_NAME_SECONDS:
            return known
        known = known or OpenFile()
        if now - self._counted_since >= 1.0:
            self._counted_since, self._lookups = now, 0
        self._lookups += 1
        if self._lookups > _MAX_LOOKUPS_PER_SECOND:
            return known
        file = OpenFile(self._read_name(pid, fd), time.monotonic_ns(), known.name)
        self._known[pid, fd] = file
        return file

    def closed(self, pid: int, fd: int, time_ns: int) -> None:
        """Forget a descriptor, and withdraw a name that was read after it had been closed."""
        if (file := self._known.pop((pid, fd), None)) and time_ns < file.read_at_ns:
            file.name = file.earlier_name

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
_FORKS = "clone", "clone3", "fork", "vfork"
_FD_NAMES = ("fd", "epfd", "sockfd", "fildes", "ufd", "mqdes")


class _Key(Struct, frozen=True):
    pid: int
    tid: int
    number: int
    file: str


class _Call(Struct, frozen=True):
    pid: int
    tid: int
    number: int
    duration_ns: int | None
    returned: int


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
        self._held: list[tuple[_Call, OpenFile]] = []
        """The calls whose file's name is not certain yet."""
        self._launcher = 0
        """The PID of a command that has not been executed yet, or 0."""

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        """Look up the fields of the entry and exit tracepoints."""
        enter, leave = formats[_ENTER], formats[_EXIT]
        self._enter_id, self._exit_id = enter.id, leave.id
        self._enter = enter.reader("id", "args")
        self._exit = leave.reader("id", "ret")

    def start_window(self) -> None:
        """Leave out the time so far, and the calls of kvtop's launcher before its exec."""
        super().start_window()
        self._launcher = next(iter(self._pids), 0)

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
                self._count_held(inf)
        if self._stream is None or self._finished_at < inf:
            self._count_held(inf)
        else:
            self._count_held(self._stream.timer.counts.delivered_until)

    def _on_exit(self, time_ns: int, pid: int, tid: int, number: int, returned: int) -> None:
        began_ns, entered_number, argument = self._pending.pop(tid, (0, -1, 0))
        name = self._names.get(number, "")
        if number < 0 or (name in _FORKS and not returned):  # A fork also returns in the child.
            return
        if name == "execve" and pid == self._launcher:
            self._launcher = 0
            self._held.clear()
            self._totals.clear_slice()
        if entered_number != number:
            self._count(_Call(pid, tid, number, None, returned), "")
            return
        call, fd = _Call(pid, tid, number, time_ns - began_ns, returned), argument & 0xFFFFFFFF
        is_negative = fd >= 1 << 31
        if is_negative or len(self._totals) >= _MAX_ROWS_BY_FILE or not _takes_file(name):
            self._count(call, "")
            return
        file = self._files.look_up(pid, fd)
        if name == "close":
            self._files.closed(pid, fd, time_ns)
        if time_ns < file.read_at_ns and file.name != file.earlier_name:
            self._held.append((call, file))
        else:
            self._count(call, file.name)

    def _count_held(self, delivered_until: float) -> None:
        held, self._held = self._held, []
        for call, file in held:
            if file.read_at_ns / 1e9 <= delivered_until:
                self._count(call, file.name)
            else:
                self._held.append((call, file))

    def _count(self, call: _Call, file: str) -> None:
        tid = call.tid if len(self._totals) < _MAX_ROWS_BY_THREAD else 0
        totals = self._totals.totals_for(_Key(call.pid, tid, call.number, file))
        totals.add(call.duration_ns)
        if -_MAX_ERRNO <= call.returned < 0:
            totals.breakdown[-call.returned] += 1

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
