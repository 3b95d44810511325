"""Gives each mapped file a path of its own, under which perf script finds that file.

perf script and kvtop cache symbols by path. But one path can stand for several files: in two
containers, in a chroot, or before and after a build. So only the first file keeps its path. Each
later one gets an alias (`kvtop.symbols.aliases`), or a substitute.

A substitute is a file that kvtop keeps open, and that perf reads as ``/proc/PID/task/PID/fd/N``. So
no copy is left behind, no matter how either process ends. It is for what perf cannot open by path:

- The kernel's ``[vdso]`` is not a file. perf would write a copy to ``/tmp/perf-vdso.so-XXXXXX``
  (tools/perf/util/vdso.c), and leave it there when it is killed.
- Builds and upgrades delete or replace programs and libraries that are still running.
- perf does not enter a chroot, and needs CAP_SYS_ADMIN to enter a container.

If perf reads a file by its path, `SubstituteFiles.was_replaced` checks that it is the mapped one.
As root, perf opens no file itself, and gets them all from `SubstituteFiles.open_for_perf`.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from msgspec import Struct

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.rewriter.synthetic_records import (
    hide_perf_map,
    map_into_own_process,
    mapped_file_id,
    rename_mmap2,
)
from kvtop.linux import gateway
from kvtop.linux.credentials import CAP_SYS_ADMIN, has_capabilities
from kvtop.linux.gateway import TargetContext
from kvtop.linux.gateway_worker import is_on_overlayfs
from kvtop.linux.memfd import memfd_create
from kvtop.linux.open_broker_worker import DEBUG_DIRECTORY
from kvtop.linux.procfs import live_task, proc_link, read_mappings, shares_mount_namespace
from kvtop.symbols.aliases import alias, without_alias
from kvtop.symbols.elf import MAGIC, MAX_FILE_BYTES, is_held_by_kvtop, open_object
from kvtop.symbols.mappings import CodeMapping, ReportedMappings
from kvtop.symbols.objects import ObjectSymbols
from kvtop.symbols.perf_map import map_pid, open_map
from kvtop.util.bounded_dict import BoundedDict

VDSO = "[vdso]"
HELD_FILES = f"/proc/{os.getpid()}/task/{os.getpid()}/fd/"
"""The directory in which perf finds kvtop's open files."""
_DELETED = b" (deleted)"
MAX_TOTAL_BYTES = 1 << 30
"""Cap on the total size of the files held open for perf. It protects the disk, because they are
copied beside each perf.data, and a sparse file can be arbitrarily large.
"""
_MAX_FILES = 128
_MAX_TRACKED_PATHS = 20_000
_MAX_TRACKED_PROCESSES = 20_000
_MAX_WATCHED_FILES = 256
_MAX_MAPPINGS_PER_FILE = 64
"""Number of recent mappings remembered per file. Older processes' mappings are looked up in
/proc."""
_NO_PROCESS = 0
"""The PID for which the gateway opens a file as the user nobody, in kvtop's root directory."""


class _File(Struct):
    """A mapped file, as the processes of one mount namespace see it."""

    path: str
    """The path that perf script gets and prints."""
    first: MmapRecord
    namespace: str
    first_mapped_at_ns: int
    context: TargetContext
    """The permissions of the process that has mapped it first, which may have exited since."""
    last_pid: int = 0
    """The process that has mapped it last. perf opens the file in that process's namespace."""
    is_stale: bool = False
    """Whether perf has found something else at `path`, so that new mappings need a new one."""


class _WatchedFile:
    """An open file whose symbols are cached. Overwriting it, as cp does, keeps its inode."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._modified_ns = os.fstat(descriptor).st_mtime_ns

    def __del__(self) -> None:
        os.close(self._descriptor)

    def is_overwritten(self) -> bool:
        return os.fstat(self._descriptor).st_mtime_ns != self._modified_ns

    def is_deleted(self) -> bool:
        return not os.fstat(self._descriptor).st_nlink


class SubstituteFiles:
    """Chooses the path under which perf script reads each mapped file.

    Streams that record the same processes share one instance.
    """

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        """Maps the /proc path that perf script prints for a substitute file to the original
        path."""
        self.trusts_perf = True
        """Whether perf's names for user code may be used. A perf script that opens files as root
        can take them from a debug file that the target may not read."""
        self._total_bytes = 0
        self._perf_enters_containers = has_capabilities(CAP_SYS_ADMIN)
        self._own_namespace = proc_link("self/ns/mnt")
        self._namespaces = BoundedDict[int, str](_MAX_TRACKED_PROCESSES)
        self._files = BoundedDict[tuple[bytes, bytes, str], _File](_MAX_TRACKED_PATHS)
        """The files, keyed by (original path, file ID, mount namespace). The namespace "" has the
        latest of any namespace, for a process that has exited too soon to tell."""
        self._first_file_ids: dict[bytes, bytes] = {}
        """The ID of the first file of each original path. No other file may get that path."""
        self._alias_numbers = count()
        self._read_by_path = BoundedDict[str, _File](_MAX_TRACKED_PATHS)
        self._watched = BoundedDict[str, _WatchedFile](_MAX_WATCHED_FILES)
        self._mappings = ReportedMappings(_MAX_MAPPINGS_PER_FILE)
        self._held: set[str] = set()
        # A collector that is cancelled before it starts never gets to call close().
        self._closer = weakref.finalize(self, _close, self._held)
        self._vdso = self._hold(VDSO.encode(), _copy_vdso())

    def substitute(self, record: Record, attr: EventAttr, is_resent: bool = False) -> Record:
        """Return an MMAP2 record, with another path if perf must not use the original one.

        ``is_resent`` means that the mapping was just read from /proc. Its timestamp is ignored,
        because it is backdated and may predate the file.
        """
        mapped = pipe.read_mmap2(record.data)
        if mapped is None:
            return record
        if (hidden := hide_perf_map(record, attr)) is not None:
            return hidden
        path, offset = os.fsdecode(mapped.filename), mapped.offset
        if path == VDSO and self._vdso in self._held:
            path, offset = self._vdso, 0  # It is mapped from offset 0, whatever the record says.
        elif _is_file(mapped) and not record.misc & pipe.MISC_BUILD_ID:
            is_current = is_resent or attr.is_made_up(record)
            mapped_at_ns = time.monotonic_ns() if is_current else attr.time_of(record)
            path = self._file_of(mapped, mapped_at_ns).path
        if not record.misc & pipe.MISC_MMAP_DATA:
            mapping = CodeMapping(mapped.pid, mapped.address, mapped.length, mapped.offset)
            self._mappings.add(path, mapping)
        if os.fsencode(path) == mapped.filename:
            return record
        data = rename_mmap2(record.data, attr, os.fsencode(path), offset)
        if path in self._held and not shares_mount_namespace(mapped.pid):
            data += map_into_own_process(data, attr)
        return record._replace(data=data)

    def path(self, mapped: MmapRecord) -> Path | None:
        """Return the /proc path of a mapped file that kvtop holds open for perf, or None."""
        file = self._find(mapped, self._namespaces.get(mapped.pid, ""))
        path = self._vdso if mapped.filename == VDSO.encode() else file and file.path
        return Path(path) if path and path in self._held else None

    def new_symbols(self) -> ObjectSymbols:
        """Create a symbol resolver for one perf stream."""
        return ObjectSymbols(
            was_replaced=self.was_replaced,
            mappings=self._mappings,
            reader_of=self.reader_of,
            trusts_perf=lambda: self.trusts_perf,
            open_mapped=lambda path: None if self.trusts_perf else self.open_for_perf(path, path),
        )

    def was_replaced(self, path: str) -> bool:
        """Return whether perf finds another file at a path than the mapped one. This blocks."""
        if (file := self._read_by_path.get(path)) is None:
            return False
        if (descriptor := self._open_like_perf(file)) is None:
            return False
        watched = _WatchedFile(descriptor)
        changed_at_ns = _replacement_time_ns(file.first, os.fstat(descriptor))
        if _is_other_file(file.first, descriptor) or file.first_mapped_at_ns < changed_at_ns:
            file.is_stale = True
            return True
        for known_path, known in list(self._watched.items()):
            if known.is_deleted():  # Release its disk space.
                self._watched.pop(known_path, None)
        if self._closer.alive:
            self._watched.setdefault(path, watched)
        return False

    def _open_like_perf(self, file: _File) -> int | None:
        with suppress(OSError):
            if file.namespace != self._own_namespace and self._perf_enters_containers:
                with suppress(ProcessLookupError):  # perf then stays in its own namespace.
                    return gateway.open_file(file.last_pid, file.path, max_bytes=0)
            # perf has kvtop's permissions, so it also follows a link that the process could not.
            return gateway.open_file(os.getpid(), file.path, max_bytes=0)
        return None

    def reader_of(self, pid: int, path: str) -> int | None:
        """Return a process that sees the mapped file at a path, preferably ``pid``, or else None.

        A process that has changed its root since it mapped a file would supply another file, whose
        symbols would then be cached for all processes. This blocks.
        """
        if (file := self._read_by_path.get(path)) is None:
            return pid
        return next(self._readers(file, pid, file.last_pid), None)

    def _readers(self, file: _File, *pids: int) -> Iterator[int]:
        is_own = file.namespace == self._own_namespace
        root = "" if is_own else f"{file.namespace}/"
        yield from (pid for pid in pids if gateway.context_of(pid).root == root)
        if is_own:
            yield _NO_PROCESS

    def open_for_perf(self, path: str, wanted: str) -> int | None:
        """Open the mapped file at ``path``, or else its debug file at ``wanted``. This blocks.

        Returns None if the process that has mapped the file could not open ``wanted`` itself.
        """
        file = self._read_by_path.get(path)
        if wanted != path:
            return self._open_debug_file(file, without_alias(wanted))
        if file is not None:
            return self._open_mapped_file(file)
        with suppress(OSError):
            if (pid := map_pid(path)) is not None and (perf_map := open_map(pid)) is not None:
                with perf_map:
                    return os.dup(perf_map.fileno())
            if is_held_by_kvtop(path):
                return open_object(_NO_PROCESS, path)
        return None

    def _open_mapped_file(self, file: _File) -> int | None:
        if (descriptor := self._open_as_mapper(file, file.path)) is not None:
            if _is_usable(file.first, descriptor, same_name=True):
                return descriptor
            os.close(descriptor)
        descriptor = _open_mapped(file.first)
        return _open_by_identity(file.first) if descriptor is None else descriptor

    def _open_debug_file(self, file: _File | None, path: str) -> int | None:
        is_on_host = file is None or file.namespace == self._own_namespace
        is_of_system = path.startswith(f"{DEBUG_DIRECTORY}/") and ".." not in path
        # Most candidates do not exist, and asking the gateway costs a thousand times more.
        if is_on_host and is_of_system and not os.path.lexists(path):
            return None
        if file is not None:
            return self._open_as_mapper(file, path)
        with suppress(OSError):
            if is_of_system:
                return gateway.open_file(_NO_PROCESS, path, MAX_FILE_BYTES)
        return None

    def _open_as_mapper(self, file: _File, path: str) -> int | None:
        for pid in self._readers(file, file.last_pid, file.first.pid):
            try:
                return gateway.open_file(pid, path, MAX_FILE_BYTES, named_by=file.context)
            except ProcessLookupError:
                continue
            except OSError:
                break
        return None

    def close(self) -> None:
        """Close the files held open for perf script, which can then no longer resolve them."""
        self._closer()
        self._watched.clear()

    def _file_of(self, mapped: MmapRecord, mapped_at_ns: int) -> _File:
        if namespace := _namespace_of(mapped.pid):
            self._namespaces[mapped.pid] = namespace
        file = self._find(mapped, self._namespaces.get(mapped.pid, ""))
        watched = None if file is None else self._watched.get(file.path)
        if file is None or file.is_stale or (watched is not None and watched.is_overwritten()):
            namespace = self._namespaces.get(mapped.pid, self._own_namespace)
            path, context = self._new_path(mapped, namespace), gateway.context_of(mapped.pid)
            file = _File(path, mapped, namespace, mapped_at_ns, context)
        file.last_pid = mapped.pid
        for key in (
            (mapped.filename, mapped.file, file.namespace),
            (mapped.filename, mapped.file, ""),
        ):
            self._files[key] = file
            self._files.move_to_end(key)
        if file.path not in self.names:
            self._read_by_path.use(file.path, lambda: file)
        return file

    def _find(self, mapped: MmapRecord, namespace: str) -> _File | None:
        for candidate in (namespace,) if namespace else (self._own_namespace, ""):
            file = self._files.get((mapped.filename, mapped.file, candidate))
            # A new generation means that the inode has been reused. /proc does not have it.
            if file is not None and len({file.first.generation, mapped.generation} - {0}) <= 1:
                return file
        return None

    def _new_path(self, mapped: MmapRecord, namespace: str) -> str:
        name, first_ids = mapped.filename, self._first_file_ids
        is_first = name not in first_ids and len(first_ids) < _MAX_TRACKED_PATHS
        if is_first:
            first_ids[name] = mapped.file
        is_unreachable = (
            name.endswith(_DELETED)
            or first_ids.get(name, mapped.file) != mapped.file
            or (name, mapped.file, namespace) in self._files  # It is the inode's new content.
            or (namespace != self._own_namespace and not self._perf_enters_containers)
            or proc_link(f"{mapped.pid}/root") not in ("/", "")
        )
        has_room = len(self._held) < _MAX_FILES and self._closer.alive
        if is_unreachable and has_room and (held := self._hold(name, _open_mapped(mapped))):
            return held
        path = os.fsdecode(name)
        return path if is_first else alias(path, next(self._alias_numbers))

    def _hold(self, name: bytes, descriptor: int | None) -> str:
        """Keep a descriptor open, and return its path for perf, or "" if there is no room."""
        if descriptor is None:
            return ""
        size = os.fstat(descriptor).st_size
        if self._total_bytes + size > MAX_TOTAL_BYTES:
            os.close(descriptor)
            return ""
        self._total_bytes += size
        path = f"{HELD_FILES}{descriptor}"
        self.names[path] = os.fsdecode(name.removesuffix(_DELETED))
        self._held.add(path)
        self._watched[path] = _WatchedFile(os.dup(descriptor))
        return path


def _is_file(mapped: MmapRecord) -> bool:
    return mapped.filename.startswith(b"/") and not mapped.filename.startswith(b"//")


def _namespace_of(pid: int) -> str:
    return proc_link(f"{pid}/ns/mnt") or proc_link(f"{live_task(pid)}/ns/mnt")


def _is_mapped_file(mapped: MmapRecord, status: os.stat_result) -> bool:
    major, minor, inode = struct.unpack("=IIQ", mapped.file)
    # Without a block device, as on Btrfs, the two interfaces may report different devices.
    return status.st_ino == inode and (not major or status.st_dev == os.makedev(major, minor))


def _is_other_file(mapped: MmapRecord, descriptor: int) -> bool:
    """Return whether an open file is certainly not the mapped one.

    For a file on overlayfs, some kernels report the inode of the layer below it.
    """
    return not _is_mapped_file(mapped, os.fstat(descriptor)) and not is_on_overlayfs(descriptor)


def _replacement_time_ns(mapped: MmapRecord, status: os.stat_result) -> int:
    """Return when the file at a mapping's path last changed, in monotonic ns, or 0 if unknown."""
    # A rename sets only the ctime. But so does a chmod, which replaces nothing.
    changed_ns = status.st_ctime_ns
    if _is_mapped_file(mapped, status):
        changed_ns = min(changed_ns, status.st_mtime_ns)
    age_ns = time.time_ns() - changed_ns
    return time.monotonic_ns() - age_ns if age_ns >= 0 else 0


def _close(held: set[str]) -> None:
    for path in held:
        os.close(int(path.removeprefix(HELD_FILES)))
    held.clear()


def _open_mapped(mapped: MmapRecord) -> int | None:
    """Return a descriptor for the ELF file behind a mapping, or None if it cannot be opened.

    This tries /proc/PID/map_files, which needs root, and then /proc/PID/exe, which covers only the
    main executable. The last resort is the file's path, which also works after the process exits.
    """
    area = f"map_files/{mapped.address:x}-{mapped.address + mapped.length:x}"
    for link in (area, "exe"):
        try:
            descriptor = gateway.open_proc_link(mapped.pid, link, MAX_FILE_BYTES)
        except OSError:
            continue
        same_name = os.fsencode(proc_link(f"{mapped.pid}/{link}")) == mapped.filename
        if _is_usable(mapped, descriptor, same_name):
            return descriptor
        os.close(descriptor)
    if mapped.filename.endswith(_DELETED):
        return None
    with suppress(OSError):
        descriptor = gateway.open_file(mapped.pid, os.fsdecode(mapped.filename), MAX_FILE_BYTES)
        if _is_usable(mapped, descriptor, same_name=not shares_mount_namespace(mapped.pid)):
            return descriptor
        os.close(descriptor)
    return None


def _open_by_identity(mapped: MmapRecord) -> int | None:
    """Open a mapped file with kvtop's permissions, if it is certainly the one that was mapped.

    This is for a process that has exited before its own permissions were known. To map a file, a
    process must be allowed to read it, or to execute it.
    """
    path = os.fsdecode(mapped.filename)
    try:
        descriptor = gateway.open_file(os.getpid(), path, max_bytes=0)
    except OSError:
        return None
    mode = os.fstat(descriptor).st_mode
    is_execute_only = (mode & 0o111) << 2 & ~mode
    if not is_execute_only and (path, mapped.file) in _identities_when_mapped(descriptor):
        return descriptor
    os.close(descriptor)
    return None


def _identities_when_mapped(descriptor: int) -> set[tuple[str, bytes]]:
    """Map a file, and return the path and file ID of each of kvtop's mappings.

    On Btrfs and overlayfs, stat(2) reports other numbers than a mapping has.
    """
    with suppress(OSError, ValueError), mmap.mmap(descriptor, 1, prot=mmap.PROT_READ):
        return {(each.file, mapped_file_id(each)) for each in read_mappings(os.getpid())}
    return set()


def _is_usable(mapped: MmapRecord, descriptor: int, same_name: bool) -> bool:
    """Return whether an open file is the mapped ELF file.

    The name decides only where the inode says nothing: on overlayfs, and for the copy that the
    gateway makes of a file on a network.
    """
    is_copy = proc_link(f"self/fd/{descriptor}").startswith("/memfd:")
    is_same = _is_mapped_file(mapped, os.fstat(descriptor)) or (
        same_name and (is_copy or is_on_overlayfs(descriptor))
    )
    return is_same and os.pread(descriptor, len(MAGIC), 0) == MAGIC


def _copy_vdso() -> int | None:
    mapping = next((mapped for mapped in read_mappings(os.getpid()) if mapped.file == VDSO), None)
    if mapping is None:
        return None
    try:
        with Path("/proc/self/mem").open("rb", buffering=0) as memory:
            memory.seek(mapping.start)
            code = memory.read(mapping.end - mapping.start)
        fd = memfd_create("kvtop-vdso")
    except OSError:
        return None
    os.write(fd, code)
    return fd
