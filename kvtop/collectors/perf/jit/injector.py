"""Gives perf script names and unwind tables for run-time compiled code, by records in its input.

``perf inject --jit`` does this for files; it cannot stream. The steps:

1. `JitDumps` sees in the stream that a process maps its ``jit-PID.dump``, and opens that.
2. `SharedDump` reads new functions as the file grows, and puts alike ones into runs.
3. `JitObjects` makes a small ELF file of each run, which processes with the same code share.
4. A mapping record says that the process maps this file since the time of the compilation, so that
   perf script sorts it before the samples that hit the code.

The ELF files are anonymous (memfd_create(2)); perf opens them through ``/proc/PID/fd``. So nothing
is left in a directory, however kvtop ends.
"""

from __future__ import annotations

import os
import re
import resource
import struct
import time
from bisect import insort
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.jit.elf_writer import TEXT_OFFSET, CodeRun, jit_elf, make_runs
from kvtop.collectors.perf.jit.jitdump import JitDumpReader
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.synthetic_records import file_id, make_mmap2, map_into_own_process
from kvtop.linux import gateway
from kvtop.linux.procfs import read_mappings, shares_mount_namespace

_DUMP_NAME = re.compile(rb"(?:^|/)jit-\d+\.dump$")
_MAX_DUMP_BYTES = 128 << 20
MAX_RUNS = 100_000
"""Both hold for all open dumps together, which are kept in memory. The rest stays unnamed."""
MAX_OPENS_PER_PROCESS = 16
"""A process maps its dump once per exec. Opening it costs kvtop far more than that."""
_MAX_RUNS_PER_POLL = 2000
_MAX_POLL_CPU_SECONDS = 0.25
_MAX_POLL_CPU_SHARE = 0.2
"""Dumps are read on the event loop. After a poll that was cut short, the next one has to wait."""
_MAX_OBJECT_BYTES = 256 << 20
"""The total size of all ELF objects."""
JIT_OBJECT_DIRECTORY = f"/proc/{os.getpid()}/fd/"
"""What the file names of all JIT objects begin with, as perf script prints them."""


class JitDumps:
    """The dumps of the profiled processes, and the mapping records that came out of them."""

    def __init__(self, objects: JitObjects) -> None:
        self.objects = objects
        self.opened = 0
        self._processes: dict[int, _Process] = {}
        self._inherited: dict[int, _MappedCode] = {}
        """What children mapped when they were forked and did not exec yet. Never changed."""
        self._opens: Counter[int] = Counter()
        self._next_poll_at = 0.0

    @property
    def pids(self) -> frozenset[int]:
        return frozenset(self._processes)

    def code_of(self, pid: int) -> Sequence[int]:
        """Return the addresses, in order, at which a process has runs of compiled functions."""
        process = self._processes.get(pid)
        mapped = self._inherited.get(pid) if process is None else process.mapped
        return () if mapped is None else mapped.addresses

    def passes(self, record: Record) -> bool:
        """Take note of a record; return False if it must not reach perf script.

        The kernel reports the anonymous memory that code is compiled into in one piece and again
        whenever it grows; perf would let that hide the functions in it.
        """
        if record.type == pipe.MMAP2:
            mapped = pipe.read_mmap2(record.data)
            if mapped is None:
                return True
            if mapped.filename.startswith(b"/proc/"):
                # Only a mount over /proc gives such a name. It would pass for a file of kvtop's.
                return False
            if _DUMP_NAME.search(mapped.filename):
                self._open(mapped.pid, mapped.filename)
            return mapped.filename != b"//anon" or mapped.pid not in self._processes
        if record.type == pipe.FORK:
            pid, parent = struct.unpack_from("=II", record.data, 8)
            process = self._processes.get(parent)
            if pid != parent and process is not None:
                self._inherited[pid] = process.snapshot = process.snapshot or process.mapped.copy()
            elif pid != parent and parent in self._inherited:
                self._inherited[pid] = self._inherited[parent]
        elif record.type == pipe.COMM and record.misc & pipe.MISC_EXEC:
            self._inherited.pop(pipe.record_pid(record.data), None)
        elif record.type == pipe.EXIT:
            pid, _, tid = struct.unpack_from("=III", record.data, 8)
            if pid == tid:
                self._inherited.pop(pid, None)
                self._opens.pop(pid, None)
                if pid in self._processes:
                    self._processes[pid].exited = True
        return True

    def look(self, pids: Iterable[int]) -> None:
        """Follow the dumps that processes have mapped before the stream began."""
        for pid in pids:
            if pid in self._processes:
                continue
            files = (os.fsencode(part.file) for part in read_mappings(pid))
            if dump := next(filter(_DUMP_NAME.search, files), None):
                self._open(pid, dump)

    def poll(self, attr: EventAttr) -> list[tuple[int, bytes]]:
        """Return time (ns) and mapping record of the functions compiled since the last call."""
        records: list[tuple[int, bytes]] = []
        if time.monotonic() < self._next_poll_at:
            return records
        cpu_before = time.thread_time()
        for process in list(self._processes.values()):
            # To the end of the queue, in case this poll is cut short.
            self._processes[process.pid] = self._processes.pop(process.pid)
            self.objects.read_on(process.dump)
            records += self._map_new_runs(process, attr)
            if process.is_finished:
                self._close(process)
            cpu_seconds = time.thread_time() - cpu_before
            if cpu_seconds > _MAX_POLL_CPU_SECONDS:
                self._next_poll_at = time.monotonic() + cpu_seconds / _MAX_POLL_CPU_SHARE
                break
        return records

    def close(self) -> None:
        for process in list(self._processes.values()):
            self._close(process)

    def _open(self, pid: int, filename: bytes) -> None:
        self._opens[pid] += 1
        if self._opens[pid] > MAX_OPENS_PER_PROCESS:
            return
        if pid in self._processes:
            self._close(self._processes[pid])
        try:
            descriptor = gateway.open_private_file(pid, os.fsdecode(filename), _MAX_DUMP_BYTES)
        except OSError:
            return
        dump = self.objects.share(descriptor)
        mapped = self._inherited.pop(pid, _MappedCode()).copy()
        self._processes[pid] = _Process(pid, dump, mapped, shares_mount_namespace(pid))
        self.opened += 1

    def _close(self, process: _Process) -> None:
        self.objects.unshare(process.dump)
        del self._processes[process.pid]

    def _map_new_runs(self, process: _Process, attr: EventAttr) -> list[tuple[int, bytes]]:
        records: list[tuple[int, bytes]] = []
        first = process.runs_passed_on
        new_runs = process.dump.runs[first : first + _MAX_RUNS_PER_POLL]
        process.runs_passed_on += len(new_runs)
        now_ns = time.monotonic_ns()
        for tid, claimed_ns, address, run in new_runs:
            time_ns = min(claimed_ns, now_ns)  # A record is kept until its time has come.
            process.snapshot = None
            insort(process.mapped.addresses, address)
            jit_object = self.objects.get(run, process.mapped.counts)
            if jit_object is None:
                continue
            place = address, jit_object.length, TEXT_OFFSET
            mapped = MmapRecord(process.pid, tid, *place, jit_object.filename, jit_object.file)
            record = make_mmap2(mapped, attr, time_ns)
            records.append((time_ns, record))
            # perf looks for a file where the process that mapped it last sees it: that must be us.
            if not process.shares_mount_namespace:
                records.append((time_ns + 1, map_into_own_process(record, attr)))
        return records


@dataclass(slots=True)
class _MappedCode:
    """The runs of compiled functions that a process has mapped."""

    counts: Counter[CodeRun] = field(default_factory=Counter)
    addresses: list[int] = field(default_factory=list)
    """Where runs begin, in order."""

    def copy(self) -> _MappedCode:
        return _MappedCode(Counter(self.counts), list(self.addresses))


@dataclass(slots=True)
class _Process:
    pid: int
    dump: SharedDump
    mapped: _MappedCode
    shares_mount_namespace: bool
    runs_passed_on: int = 0
    exited: bool = False
    snapshot: _MappedCode | None = None
    """A copy of ``mapped`` that children share until it changes."""

    @property
    def is_finished(self) -> bool:
        if self.runs_passed_on < len(self.dump.runs):
            return False
        return self.dump.broken or (self.exited and not self.dump.has_more)


class SharedDump:
    """One dump, read once for all streams that follow its process."""

    def __init__(self, fd: int) -> None:
        self.runs: list[tuple[int, int, int, CodeRun]] = []
        """Thread, time (ns), address, and what was compiled there."""
        self.users = 0
        self.has_more = True
        self._fd = fd
        self._reader = JitDumpReader()
        self.bytes_read = 0

    @property
    def broken(self) -> bool:
        return self._reader.broken

    def read_on(self) -> None:
        """Read up to 1 MiB of what was written since the last call."""
        chunks = list(takewhile(bool, (os.read(self._fd, 1 << 16) for _ in range(16))))
        self.bytes_read += sum(map(len, chunks))
        self.has_more = len(chunks) == 16
        for first, run in make_runs([load for c in chunks for load in self._reader.feed(c)]):
            self.runs.append((first.tid, first.time_ns, first.address, run))

    def close(self) -> None:
        os.close(self._fd)


class JitObjects:
    """One ELF object per run of functions, however many processes compiled it.

    Streams that share this class read each dump once.

    perf finds the unwind table of an object by the lowest address at which the process maps it: a
    process that compiled the same run twice needs two objects.
    """

    def __init__(self, limit: int | None = None) -> None:
        self.limit = _raise_descriptor_limit() if limit is None else limit
        """How many objects there may be; each costs a descriptor and a few pages of memory."""
        self._objects: dict[tuple[CodeRun, int], JitObject] = {}
        self._dumps: dict[tuple[int, int], SharedDump] = {}
        self._total_bytes = 0
        self._dump_bytes = self._dump_runs = 0

    def __len__(self) -> int:
        return len(self._objects)

    def get(self, run: CodeRun, used: Counter[CodeRun]) -> JitObject | None:
        """Return the object of a run; None if the limit is reached.

        ``used`` belongs to the process and counts the runs that it has mapped.
        """
        key = run, used[run]
        used[run] += 1
        jit_object = self._objects.get(key)
        has_room = len(self._objects) < self.limit and self._total_bytes < _MAX_OBJECT_BYTES
        if jit_object is None and has_room:
            jit_object = self._make(run)
            if jit_object is not None:
                self._objects[key] = jit_object
        return jit_object

    def share(self, fd: int) -> SharedDump:
        """Return the dump that was opened as ``fd``; the caller must not close that any more."""
        stat = os.fstat(fd)
        key = stat.st_dev, stat.st_ino
        dump = self._dumps.get(key)
        if dump is None:
            dump = self._dumps[key] = SharedDump(fd)
        else:
            os.close(fd)
        dump.users += 1
        return dump

    def read_on(self, dump: SharedDump) -> None:
        """Read more of a dump, unless the open dumps hold too much already."""
        if self._dump_bytes >= _MAX_DUMP_BYTES or self._dump_runs >= MAX_RUNS:
            dump.has_more = False
            return
        bytes_before, runs_before = dump.bytes_read, len(dump.runs)
        dump.read_on()
        self._dump_bytes += dump.bytes_read - bytes_before
        self._dump_runs += len(dump.runs) - runs_before

    def unshare(self, dump: SharedDump) -> None:
        dump.users -= 1
        if not dump.users:
            dump.close()
            self._dump_bytes -= dump.bytes_read
            self._dump_runs -= len(dump.runs)
            self._dumps = {key: other for key, other in self._dumps.items() if other is not dump}

    def close(self) -> None:
        for jit_object in self._objects.values():
            os.close(jit_object.fd)
        self._objects.clear()

    def _make(self, run: CodeRun) -> JitObject | None:
        try:
            fd = os.memfd_create("kvtop-jit", os.MFD_CLOEXEC)
        except OSError:
            return None
        self._total_bytes += os.write(fd, jit_elf(run))
        return JitObject(fd, file_id(os.fstat(fd)), run.length)


@dataclass(frozen=True, slots=True)
class JitObject:
    """An ELF object in memory, and the fields of its mapping record."""

    fd: int
    file: bytes
    length: int

    @property
    def filename(self) -> bytes:
        return f"{JIT_OBJECT_DIRECTORY}{self.fd}".encode()


def _raise_descriptor_limit() -> int:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = 65536 if hard == resource.RLIM_INFINITY else min(hard, 65536)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
    limit = 65536 if soft == resource.RLIM_INFINITY else soft
    return max(0, limit - 512)  # which kvtop needs for other files


def mappings(pid: int, attr: EventAttr, time_ns: int) -> list[Record]:
    """Return an MMAP2 record for each part of a file that a process maps now, except JIT dumps.

    They replace those that were lost: perf script would unwind none of the process's stacks.
    """
    records = []
    for part in read_mappings(pid):
        name = os.fsencode(part.file)
        if not name.startswith((b"/", b"[vdso]")) or _DUMP_NAME.search(name):
            continue
        device = (int(number, 16) for number in part.device.split(":"))
        file = struct.pack("=IIQ", *device, part.inode)
        place = part.start, part.end - part.start, part.offset
        mapped = MmapRecord(pid, pid, *place, name, file)
        records.append(pipe.as_record(make_mmap2(mapped, attr, time_ns)))
    return records
