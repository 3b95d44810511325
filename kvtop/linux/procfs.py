"""Reads /proc (proc_pid_stat(5)) with the standard library: hosts of --ssh have nothing else."""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import NamedTuple

_TICK = 1 / os.sysconf("SC_CLK_TCK")
_PAGE = os.sysconf("SC_PAGE_SIZE")
_STATES = {
    "R": "running",
    "S": "sleeping",
    "D": "disk-sleep",
    "T": "stopped",
    "t": "tracing-stop",
    "Z": "zombie",
    "X": "dead",
    "P": "parked",
    "I": "idle",
}
_CHUNK = 65536
MAX_FILE_BYTES = 16 << 20
"""Enough for 200,000 ordinary mappings. With long paths, /proc/PID/maps can have gigabytes."""
MAX_COMMAND_LINE_BYTES = 128 << 10
"""The kernel's limit for one argument. PR_SET_MM_MAP makes a command line as long as memory."""
_NAMESPACE_PIDS = re.compile(r"^NSpid:.*\s(\d+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ProcStat:
    """One reading of /proc/PID/stat; ``comm`` is raw, times are seconds."""

    pid: int
    comm: str
    state: str
    parent: int
    cpu: float
    threads: int
    started: float
    """After boot (CLOCK_BOOTTIME), to a clock tick."""
    rss: int
    """Bytes."""
    user: float = 0.0
    system: float = 0.0
    children: float = 0.0
    """CPU seconds of those that were reaped."""
    disk_faults: int = 0

    @property
    def ended(self) -> bool:
        """Whether it has exited and was not reaped yet."""
        return self.state in ("zombie", "dead")


def proc_bytes(name: str, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """The start of a file of /proc, such as "123/maps"; b'' if it is gone or closed to this user.

    Path.read_bytes() takes three times the CPU, and many of these are read each second.
    """
    try:
        fd = os.open(f"/proc/{name}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return b""
    try:
        parts = []
        while part := os.read(fd, min(_CHUNK, max_bytes)):
            parts.append(part)
            max_bytes -= len(part)
        return b"".join(parts)
    except OSError:
        return b""
    finally:
        os.close(fd)


def proc_text(name: str) -> str:
    return proc_bytes(name).decode(errors="replace")


def proc_lines(name: str) -> list[bytes]:
    """Return the complete lines of a file of /proc.

    Only a line feed ends one. `splitlines` also splits at characters that a path may contain.
    """
    return proc_bytes(name).split(b"\n")[:-1]


def read_stat(pid: int) -> ProcStat | None:
    # The name may hold anything, brackets and spaces too.
    head, _, tail = proc_text(f"{pid}/stat").rpartition(")")
    fields = tail.split()
    if len(fields) < 22:
        return None
    user, system = int(fields[11]) * _TICK, int(fields[12]) * _TICK
    return ProcStat(
        pid,
        comm=head.partition("(")[2],
        state=_STATES.get(fields[0], fields[0]),
        parent=int(fields[1]),
        cpu=user + system,
        threads=int(fields[17]),
        started=int(fields[19]) * _TICK,
        rss=int(fields[21]) * _PAGE,
        user=user,
        system=system,
        children=(int(fields[13]) + int(fields[14])) * _TICK,
        disk_faults=int(fields[9]),
    )


def private_memory(pid: int) -> int:
    """Bytes that the process shares with no other one, and that are in no file."""
    fields = proc_bytes(f"{pid}/statm").split()
    return (int(fields[1]) - int(fields[2])) * _PAGE if fields else 0


def cpu_seconds_with_children(pid: int, user_only: bool) -> float:
    """Return the CPU seconds of a process and its ended children; 0 if it has exited."""
    fields = proc_bytes(f"{pid}/stat").rpartition(b")")[2].split()
    # utime, stime, cutime, cstime
    return sum(map(int, fields[11:15:2] if user_only else fields[11:15])) * _TICK


def proc_link(name: str) -> str:
    """Return where a link of /proc, such as "123/fd/4", leads; '' as in `proc_bytes`."""
    with suppress(OSError):
        return os.readlink(f"/proc/{name}")  # noqa: PTH115 (Path takes several times the CPU)
    return ""


class Mapping(NamedTuple):
    """A part of a process's memory; ``file`` may also be a name in brackets, as of [vdso]."""

    start: int
    end: int
    offset: int
    device: str
    inode: int
    file: str

    def address_of(self, linked_at: int) -> int:
        """Where a symbol is in memory, of the file that begins with this mapping."""
        # A position-independent file is linked at address 0, others where they are loaded.
        return linked_at + (self.start if linked_at < self.start else 0)


def read_mappings(pid: int) -> Iterator[Mapping]:
    """Yield nothing if the process has exited or is another user's (proc_pid_maps(5))."""
    for line in proc_lines(f"{pid}/maps"):
        span, _, offset, device, inode, *file = line.split(None, 5)
        start, end = (int(address, 16) for address in span.split(b"-"))
        path = os.fsdecode(b"".join(file))
        yield Mapping(start, end, int(offset, 16), device.decode(), int(inode), path)


class Memory(FileIO):
    """The memory of a process; OSError if it has exited or is another user's.

    What is not mapped reads as nothing, or as 0.
    """

    def __init__(self, pid: int, descriptor: int | None = None) -> None:
        """Open /proc/PID/mem, or take over a ``descriptor`` of it."""
        super().__init__(f"/proc/{pid}/mem" if descriptor is None else descriptor)

    def at(self, address: int, size: int) -> bytes:
        try:
            return os.pread(self.fileno(), size, address)
        except (OSError, OverflowError):
            return b""

    def number(self, address: int, size: int = 8) -> int:
        return int.from_bytes(self.at(address, size), "little")

    def words(self, address: int, count: int) -> list[int]:
        data = self.at(address, 8 * count)
        return list(struct.unpack_from(f"{len(data) // 8}Q", data))


def threads_of(pid: int) -> list[int]:
    try:
        with os.scandir(f"/proc/{pid}/task") as entries:
            return [int(entry.name) for entry in entries]
    except OSError:
        return []


def namespace_pid(task: str) -> int | None:
    """Return the id in its own PID namespace of a process, or of a thread ("123/task/124")."""
    match = _NAMESPACE_PIDS.search(proc_text(f"{task}/status"))
    return None if match is None else int(match[1])


def tids_by_namespace_tid(pid: int) -> dict[int, int]:
    """Map thread ids in the process's PID namespace to ours, the main thread first."""
    numbers = ((namespace_pid(f"{pid}/task/{tid}"), tid) for tid in threads_of(pid))
    return {inside: tid for inside, tid in numbers if inside is not None}


class ThreadTimes(NamedTuple):
    """Nanoseconds that a thread was on a CPU and waited for one, and how often it got one."""

    ran_ns: int = 0
    queued_ns: int = 0
    runs: int = 0


def schedstat(pid: int) -> dict[int, ThreadTimes]:
    times_by_thread = {}
    for tid in threads_of(pid):
        parts = proc_bytes(f"{pid}/task/{tid}/schedstat").split()
        if len(parts) == 3:
            times_by_thread[tid] = ThreadTimes(*map(int, parts))
    return times_by_thread


def all_pids() -> list[int]:
    with os.scandir("/proc") as entries:
        return sorted(int(entry.name) for entry in entries if entry.name.isdecimal())


def descendants(*pids: int) -> list[int]:
    """Return all descendants, without kvtop and its children: a watched shell may have these."""
    children: dict[int, list[int]] = {}
    for other in {*all_pids()} - {os.getpid()}:
        stat = read_stat(other)
        if stat is not None:
            children.setdefault(stat.parent, []).append(other)
    family = [*pids]
    for member in family:
        family += children.get(member, [])
    return sorted({*family}.difference(pids))


def ancestors(pid: int) -> list[int]:
    parents: list[int] = []
    stat = read_stat(pid)
    while stat is not None and stat.parent > 0:
        parents.append(stat.parent)
        stat = read_stat(stat.parent)
    return parents


def arguments(pid: int) -> list[str]:
    raw = proc_bytes(f"{pid}/cmdline", MAX_COMMAND_LINE_BYTES)
    return [os.fsdecode(part) for part in raw.rstrip(b"\0").split(b"\0")] if raw else []


def process_title(pid: int) -> bytes:
    """Return the first argument, which servers overwrite with what they are doing."""
    return proc_bytes(f"{pid}/cmdline", MAX_COMMAND_LINE_BYTES).partition(b"\0")[0]


def shares_mount_namespace(pid: int) -> bool:
    """Whether a process sees the same files as we do, not those of a container."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/ns/mnt").samefile("/proc/self/ns/mnt")
    return True


EVERY_PID = 0
"""perf is started with -a instead of -p."""


def started_since(pids: Sequence[int], since: float) -> tuple[int, ...]:
    """Descendants of processes that began at ``since`` (CLOCK_BOOTTIME seconds) or later."""
    stats = map(read_stat, () if EVERY_PID in pids else descendants(*pids))
    return tuple(stat.pid for stat in stats if stat is not None and stat.started >= since)


def process_exists(pid: int) -> bool:
    """Whether the process runs; one that has ended and was not reaped does not."""
    if pid == EVERY_PID:
        return True
    stat = read_stat(pid)
    return stat is not None and not stat.ended
