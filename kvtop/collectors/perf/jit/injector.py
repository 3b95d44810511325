"""Injects records that give perf script the symbols and unwind tables of JIT-compiled code.

``perf inject --jit`` does this for files, but it cannot stream. The steps are:

1. `JitDumps` sees in the stream that a process has mapped its ``jit-PID.dump``, and opens it.
2. `SharedDump` reads new functions as the file grows, and groups similar ones into runs.
3. `JitObjects` writes a small ELF file for each run. Processes with the same code share it.
4. An MMAP2 record claims that the process mapped this file when the code was compiled, so that
   perf script sorts it before the samples that hit the code.

The ELF files are anonymous (memfd_create(2)), and perf opens them through ``/proc/PID/fd``. So no
file is left behind, no matter how kvtop ends.
"""

from __future__ import annotations

import os
import re
import struct
import time
from bisect import insort
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import takewhile

from msgspec import Struct, field

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.jit.elf_writer import TEXT_OFFSET, CodeRun, jit_elf, make_runs
from kvtop.collectors.perf.jit.jitdump import JitDumpReader
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.synthetic_records import file_id, make_mmap2, map_into_own_process
from kvtop.linux import gateway
from kvtop.linux.memfd import memfd_create
from kvtop.linux.procfs import read_mappings, shares_mount_namespace
from kvtop.util.process import raise_open_file_limit

_DUMP_NAME = re.compile(rb"(?:^|/)jit-\d+\.dump$")
_MAX_DUMP_BYTES = 128 << 20
MAX_RUNS = 100_000
"""Both limits apply to all open dumps together. Code beyond them stays unsymbolized."""
MAX_OPENS_PER_PROCESS = 16
"""A process maps its dump once per exec. Opening it costs kvtop far more than mapping it costs."""
_MAX_RUNS_PER_POLL = 2000
_MAX_POLL_CPU_SECONDS = 0.25
_MAX_POLL_CPU_SHARE = 0.2
"""Dumps are read on the event loop. After a poll that was cut short, the next one has to wait."""
_MAX_OBJECT_BYTES = 256 << 20
"""The total size of all ELF objects."""
_READ_BYTES, _READS_PER_POLL = 1 << 16, 16
_WANTED_DESCRIPTORS = 65536
_RESERVED_DESCRIPTORS = 512
"""Left for the other files that kvtop opens."""
JIT_OBJECT_DIRECTORY = f"/proc/{os.getpid()}/fd/"
"""The prefix of every JIT object's path, as perf script prints it."""


class JitDumps:
    """Follows the JIT dumps of the profiled processes, and turns them into mapping records."""

    def __init__(self, objects: JitObjects) -> None:
        self.objects = objects
        self.opened = 0
        self._processes: dict[int, _Process] = {}
        self._inherited: dict[int, _MappedCode] = {}
        """The JIT code that forked children have inherited, until they exec. Never mutated."""
        self._anonymous_ns: dict[int, int] = {}
        """The time of the newest anonymous mapping of each process whose dump is not known."""
        self._opens: Counter[int] = Counter()
        self._next_poll_at = 0.0

    @property
    def pids(self) -> frozenset[int]:
        """The processes whose dumps are being followed."""
        return frozenset(self._processes)

    def code_of(self, pid: int) -> Sequence[int]:
        """Return the sorted start addresses of a process's runs of JIT-compiled functions."""
        process = self._processes.get(pid)
        mapped = self._inherited.get(pid) if process is None else process.mapped
        return () if mapped is None else mapped.addresses

    def passes(self, record: Record, attr: EventAttr | None) -> bool:
        """Update the state from a record, and return False if it must not reach perf script."""
        if record.type == pipe.MMAP2:
            mapped = pipe.read_mmap2(record.data)
            time_ns = 0 if attr is None else attr.time_of(record)
            return mapped is None or self._on_mapping(mapped, time_ns)
        if record.type == pipe.FORK:
            self._on_fork(pipe.record_pid(record.data), pipe.parent_pid(record))
        elif record.type == pipe.COMM and record.misc & pipe.MISC_EXEC:
            self._inherited.pop(pipe.record_pid(record.data), None)
        elif record.type == pipe.EXIT and pipe.is_process(record):
            self._on_exit(pipe.record_pid(record.data))
        return True

    def _on_mapping(self, mapped: MmapRecord, time_ns: int) -> bool:
        """Open the mapped file if it is a dump, and return whether to forward the record."""
        if mapped.filename.startswith(b"/proc/"):
            # Only a mount over /proc gives such a name. It could impersonate one of kvtop's files.
            return False
        if _DUMP_NAME.search(mapped.filename):
            self._open(mapped.pid, mapped.filename)
        if mapped.filename != b"//anon":
            return True
        # The kernel reports a JIT's anonymous memory as a whole, and again whenever it grows. In
        # perf, that mapping would replace those of the individual functions.
        if mapped.pid in self._processes:
            return False
        # The dump's record may be older and still arrive later, from another CPU's buffer.
        self._anonymous_ns[mapped.pid] = max(time_ns, self._anonymous_ns.get(mapped.pid, 0))
        return True

    def _on_fork(self, pid: int, parent_pid: int) -> None:
        if pid == parent_pid:  # a new thread
            return
        parent = self._processes.get(parent_pid)
        if parent is not None:
            parent.snapshot = parent.snapshot or parent.mapped.copy()
            self._inherited[pid] = parent.snapshot
        elif parent_pid in self._inherited:
            self._inherited[pid] = self._inherited[parent_pid]

    def _on_exit(self, pid: int) -> None:
        self._inherited.pop(pid, None)
        self._anonymous_ns.pop(pid, None)
        self._opens.pop(pid, None)
        if pid in self._processes:
            self._processes[pid].exited = True

    def discover(self, pids: Iterable[int]) -> None:
        """Open the dumps that these processes mapped before the stream began."""
        for pid in pids:
            if pid in self._processes:
                continue
            files = (os.fsencode(mapping.file) for mapping in read_mappings(pid))
            if dump := next(filter(_DUMP_NAME.search, files), None):
                self._open(pid, dump)

    def poll(self, attr: EventAttr) -> list[tuple[int, bytes]]:
        """Return the time (ns) and mapping record of each run compiled since the last call."""
        records: list[tuple[int, bytes]] = []
        if time.monotonic() < self._next_poll_at:
            return records
        cpu_before = time.thread_time()
        for process in list(self._processes.values()):
            # Move it to the end of the queue, in case this poll is cut short.
            self._processes[process.pid] = self._processes.pop(process.pid)
            self.objects.read_more(process.dump)
            records += self._map_new_runs(process, attr)
            if process.is_finished:
                self._close(process)
            cpu_seconds = time.thread_time() - cpu_before
            if cpu_seconds > _MAX_POLL_CPU_SECONDS:
                self._next_poll_at = time.monotonic() + cpu_seconds / _MAX_POLL_CPU_SHARE
                break
        return records

    def close(self) -> None:
        """Stop following all dumps."""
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
        anonymous_ns = self._anonymous_ns.pop(pid, 0)
        self._processes[pid] = _Process(
            pid, dump, mapped, shares_mount_namespace(pid), postponed_to_ns=anonymous_ns
        )
        self.opened += 1

    def _close(self, process: _Process) -> None:
        self.objects.unshare(process.dump)
        del self._processes[process.pid]

    def _map_new_runs(self, process: _Process, attr: EventAttr) -> list[tuple[int, bytes]]:
        records: list[tuple[int, bytes]] = []
        first = process.runs_forwarded
        new_runs = process.dump.runs[first : first + _MAX_RUNS_PER_POLL]
        process.runs_forwarded += len(new_runs)
        now_ns = time.monotonic_ns()
        for tid, claimed_ns, address, run in new_runs:
            # A record dated in the future would be held forever.
            time_ns = process.after_anonymous_mappings(min(claimed_ns, now_ns))
            process.snapshot = None
            insort(process.mapped.addresses, address)
            jit_object = self.objects.get(run, process.mapped.counts)
            if jit_object is None:
                continue
            mapped = MmapRecord(
                process.pid,
                tid,
                address,
                jit_object.length,
                TEXT_OFFSET,
                jit_object.filename,
                jit_object.file,
            )
            record = make_mmap2(mapped, attr, time_ns)
            records.append((time_ns, record))
            # perf opens a file in the namespace of the process that mapped it last.
            if not process.shares_mount_namespace:
                records.append((time_ns + 1, map_into_own_process(record, attr)))
        return records


class _MappedCode(Struct):
    """The runs of compiled functions that a process has mapped."""

    counts: Counter[CodeRun] = field(default_factory=Counter)
    addresses: list[int] = field(default_factory=list)
    """The sorted start addresses of the runs."""

    def copy(self) -> _MappedCode:
        return _MappedCode(Counter(self.counts), list(self.addresses))


class _Process(Struct):
    pid: int
    dump: SharedDump
    mapped: _MappedCode
    shares_mount_namespace: bool
    runs_forwarded: int = 0
    exited: bool = False
    snapshot: _MappedCode | None = None
    """A copy of ``mapped`` that children share until it changes."""
    postponed_to_ns: int = 0
    """The time of the last anonymous mapping that perf has seen, or of the last postponed run."""

    def after_anonymous_mappings(self, time_ns: int) -> int:
        """Postpone a run that an anonymous mapping would replace. Runs keep their order."""
        if time_ns > self.postponed_to_ns:
            return time_ns
        self.postponed_to_ns += 1
        return self.postponed_to_ns

    @property
    def is_finished(self) -> bool:
        if self.runs_forwarded < len(self.dump.runs):
            return False
        return self.dump.broken or (self.exited and not self.dump.has_more)


class SharedDump:
    """One dump file, which is read once for all streams that follow its process."""

    def __init__(self, fd: int) -> None:
        self.runs: list[tuple[int, int, int, CodeRun]] = []
        """The thread ID, time (ns), address and code of each run."""
        self.users = 0
        self.has_more = True
        self._fd = fd
        self._reader = JitDumpReader()
        self.bytes_read = 0

    @property
    def broken(self) -> bool:
        """Whether the dump is malformed, so that nothing more can be read from it."""
        return self._reader.broken

    def read_more(self) -> None:
        """Read up to 1 MiB of what was written since the last call."""
        reads = (os.read(self._fd, _READ_BYTES) for _ in range(_READS_PER_POLL))
        chunks = list(takewhile(bool, reads))
        self.bytes_read += sum(map(len, chunks))
        self.has_more = len(chunks) == _READS_PER_POLL
        for first, run in make_runs([load for c in chunks for load in self._reader.feed(c)]):
            self.runs.append((first.tid, first.time_ns, first.address, run))

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


class JitObjects:
    """Keeps one ELF object per run of functions, however many processes have compiled it.

    Streams that share an instance also read each dump only once.

    perf finds an object's unwind table by the lowest address at which the process maps it. So a
    process that compiles the same run twice needs two objects.
    """

    def __init__(self, limit: int | None = None) -> None:
        if limit is None:
            limit = max(0, raise_open_file_limit(_WANTED_DESCRIPTORS) - _RESERVED_DESCRIPTORS)
        self.limit = limit
        """The maximum number of objects. Each costs a descriptor and a few pages of memory."""
        self._objects: dict[tuple[CodeRun, int], JitObject] = {}
        self._dumps: dict[tuple[int, int], SharedDump] = {}
        self._total_bytes = 0
        self._dump_bytes = self._dump_runs = 0

    def __len__(self) -> int:
        return len(self._objects)

    def get(self, run: CodeRun, used: Counter[CodeRun]) -> JitObject | None:
        """Return the object for a run, or None if the limit has been reached.

        ``used`` counts the runs that the calling process has mapped, and is updated.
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
        """Take ownership of ``fd``, and return the shared dump for that file."""
        stat = os.fstat(fd)
        key = stat.st_dev, stat.st_ino
        dump = self._dumps.get(key)
        if dump is None:
            dump = self._dumps[key] = SharedDump(fd)
        else:
            os.close(fd)
        dump.users += 1
        return dump

    def read_more(self, dump: SharedDump) -> None:
        """Read more of a dump, unless the open dumps hold too much already."""
        if self._dump_bytes >= _MAX_DUMP_BYTES or self._dump_runs >= MAX_RUNS:
            dump.has_more = False
            return
        bytes_before, runs_before = dump.bytes_read, len(dump.runs)
        dump.read_more()
        self._dump_bytes += dump.bytes_read - bytes_before
        self._dump_runs += len(dump.runs) - runs_before

    def unshare(self, dump: SharedDump) -> None:
        """Release a dump from `share`. It is closed when its last user releases it."""
        dump.users -= 1
        if not dump.users:
            dump.close()
            self._dump_bytes -= dump.bytes_read
            self._dump_runs -= len(dump.runs)
            self._dumps = {key: other for key, other in self._dumps.items() if other is not dump}

    def close(self) -> None:
        """Close all ELF objects."""
        for jit_object in self._objects.values():
            os.close(jit_object.fd)
        self._objects.clear()

    def _make(self, run: CodeRun) -> JitObject | None:
        try:
            fd = memfd_create("kvtop-jit")
        except OSError:
            return None
        self._total_bytes += os.write(fd, jit_elf(run))
        return JitObject(fd, file_id(os.fstat(fd)), run.length)


class JitObject(Struct, frozen=True):
    """An ELF object in memory, and the fields of its mapping record."""

    fd: int
    file: bytes
    length: int

    @property
    def filename(self) -> bytes:
        """The path by which perf can open the object."""
        return f"{JIT_OBJECT_DIRECTORY}{self.fd}".encode()


def mappings(pid: int, attr: EventAttr, time_ns: int) -> list[Record]:
    """Return an MMAP2 record for each current file mapping of a process, except JIT dumps.

    They replace lost records, without which perf script could not unwind the process's stacks.
    """
    records = []
    for mapping in read_mappings(pid):
        name = os.fsencode(mapping.file)
        if not name.startswith((b"/", b"[vdso]")) or _DUMP_NAME.search(name):
            continue
        device = (int(number, 16) for number in mapping.device.split(":"))
        file = struct.pack("=IIQ", *device, mapping.inode)
        mapped = MmapRecord(
            pid, pid, mapping.start, mapping.end - mapping.start, mapping.offset, name, file
        )
        records.append(pipe.as_record(make_mmap2(mapped, attr, time_ns)))
    return records
