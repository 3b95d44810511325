"""Keeps track of which processes in a tree run Python, as they fork, exec and exit."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterator
from io import FileIO
from typing import NamedTuple

from kvtop.collectors.runtimes.python.interpreter import (
    UnsupportedPythonError,
    find_interpreter,
    may_be_python,
)
from kvtop.collectors.runtimes.python.process import PythonProcess, Sample
from kvtop.linux.process_tree import TaskCreationWatch, children_of
from kvtop.linux.procfs import Memory, proc_bytes, threads_of

MAX_PYTHON_PROCESSES = 128
_MAX_PROCESSES = 1024
_MAX_MAPS_BYTES = 8 << 20
_MAX_CPU_SHARE_OF_INSPECTIONS = 0.002  # for each process that keeps mapping memory
_STARTUP_SECONDS = 0.25
"""For this long after an exec, the dynamic linker may still be loading the interpreter."""

_PF_FORKNOEXEC = 0x40
_STAT_FLAGS, _STAT_START_TIME, _STAT_VSIZE = 6, 19, 20  # counted from the state (proc_pid_stat(5))


class _Program(NamedTuple):
    """What changes when a process calls execve(2), or when its PID is reused."""

    comm: bytes
    is_forked_copy: bool
    started_at: bytes


class _OpenRequestedError(Exception):
    """kvtop has been asked to open a file; the caller has to try again when it has answered."""


class _Process:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.python: PythonProcess | None = None
        self.program: _Program | None = None
        self.program_seen_at = 0.0
        self.inspected_size = b""
        """The size of the address space when its mappings were last searched for Python."""
        self.inspection_due_at = 0.0
        self.opened: dict[str, int | None] = {}
        """Descriptors from kvtop, by file name. None means that kvtop could not open it."""
        self.is_waiting_for_kvtop = False
        self.unsupported = ""
        self.is_denied = False
        self.is_skipped = False

    def may_have_changed(self, now: float) -> bool:
        """Return False if a cheap test shows that the process still runs the same Python."""
        if self.python is None or self.python.is_gone:
            return True
        # After vfork(2), the memory is the parent's, and so it outlives the child's exec.
        is_forked_copy = self.program is not None and self.program.is_forked_copy
        return is_forked_copy and now - self.program_seen_at < _STARTUP_SECONDS


class ProcessTree:
    """The followed processes and all their descendants."""

    def __init__(self, samples: list[Sample]) -> None:
        """Create an empty tree. It appends the last samples of exited processes to ``samples``."""
        self.open_requests: list[tuple[int, str]] = []
        self.pythons: dict[int, PythonProcess] = {}
        self._samples = samples
        self._processes: dict[int, _Process] = {}
        self._roots: set[int] = set()
        self._creation = TaskCreationWatch()
        self._must_scan = False

    @property
    def unsupported(self) -> str:
        """Why a process's Python cannot be read, if there is such a process."""
        return next((p.unsupported for p in self._processes.values() if p.unsupported), "")

    @property
    def is_denied(self) -> bool:
        """Whether there is a Python process whose memory even kvtop may not read."""
        return any(process.is_denied for process in self._processes.values())

    @property
    def skipped(self) -> int:
        """The number of Python processes beyond `MAX_PYTHON_PROCESSES`."""
        return sum(process.is_skipped for process in self._processes.values())

    def follow(self, pids: Collection[int]) -> None:
        """Follow these processes. Descendants that were found before stay, unless none is left."""
        for pid in (self._roots if pids else set(self._processes)).difference(pids):
            self._remove(pid)
        self._roots = set(pids)
        for pid in pids:
            self._add(pid)
        self._must_scan = True

    def receive_file(self, pid: int, name: str, descriptor: int | None) -> None:
        """Take kvtop's answer to one of the `open_requests`."""
        process = self._processes.get(pid)
        if process is not None and process.is_waiting_for_kvtop:
            process.opened[name] = descriptor
            process.is_waiting_for_kvtop = False
        elif descriptor is not None:
            os.close(descriptor)

    def update(self, now: float) -> None:
        """Find new processes, threads and programs, and forget those that have ended."""
        is_scan_due = self._creation.should_scan(now) or self._must_scan
        if is_scan_due:
            self._must_scan = False
            self._scan(now)
        for process in list(self._processes.values()):
            if is_scan_due or process.may_have_changed(now):
                self._check(process, now)

    def _scan(self, now: float) -> None:
        pids = list(self._processes)
        for pid in pids:
            tids = threads_of(pid)
            if pid in self.pythons:
                self.pythons[pid].add_threads(tids, now)
            pids += filter(self._add, children_of(pid, tids))

    def _add(self, pid: int) -> bool:
        # A shell that kvtop is attached to may be the one that started kvtop.
        is_kvtop = pid == os.getppid() and pid not in self._roots
        if pid in self._processes or is_kvtop or len(self._processes) >= _MAX_PROCESSES:
            return False
        self._processes[pid] = _Process(pid)
        return True

    def _remove(self, pid: int) -> None:
        if (process := self._processes.pop(pid, None)) is not None:
            self._detach(process)
            _close_unused_files(process)

    def _detach(self, process: _Process) -> None:
        if process.python is not None:
            process.python.flush(self._samples)
            process.python.close()
            del self.pythons[process.pid]
        process.python, process.inspected_size, process.inspection_due_at = None, b"", 0.0

    def _check(self, process: _Process, now: float) -> None:
        head, _, tail = proc_bytes(f"{process.pid}/stat").rpartition(b")")
        fields = tail.split()
        if not fields or fields[0] in b"ZX":
            self._remove(process.pid)
            return
        is_forked_copy = bool(int(fields[_STAT_FLAGS]) & _PF_FORKNOEXEC)
        program = _Program(head.partition(b"(")[2], is_forked_copy, fields[_STAT_START_TIME])
        if process.program is not None and process.program.started_at != program.started_at:
            self._remove(process.pid)
            return
        is_gone = process.python is not None and process.python.is_gone
        if program != process.program or is_gone:
            self._detach(process)
            process.program, process.program_seen_at = program, now
        if process.python is not None or process.is_waiting_for_kvtop:
            return
        if fields[_STAT_VSIZE] == process.inspected_size or now < process.inspection_due_at:
            return
        cpu_before = time.thread_time()
        try:
            self._inspect(process, now)
        except _OpenRequestedError:
            process.is_waiting_for_kvtop = True
            return
        _close_unused_files(process)
        process.inspected_size = b"" if process.is_skipped else fields[_STAT_VSIZE]
        if now - process.program_seen_at > _STARTUP_SECONDS:
            pause = (time.thread_time() - cpu_before) / _MAX_CPU_SHARE_OF_INSPECTIONS
            process.inspection_due_at = now + pause

    def _inspect(self, process: _Process, now: float) -> None:
        """Start sampling a process if it runs Python."""
        process.unsupported, process.is_denied, process.is_skipped = "", False, False
        assert process.program is not None
        is_python = process.program.comm.startswith(b"python")
        try:
            maps = b"".join(_chunks(self._open(process, "maps")))
            is_python = may_be_python(maps)
            process.is_skipped = is_python and len(self.pythons) >= MAX_PYTHON_PROCESSES
            if is_python and not process.is_skipped:
                self._attach(process, maps, now)
        except PermissionError:
            process.is_denied = is_python
        except OSError:
            pass  # It has exited.
        except UnsupportedPythonError as error:
            process.unsupported = str(error)

    def _attach(self, process: _Process, maps: bytes, now: float) -> None:
        memory = Memory(process.pid, self._open(process, "mem"))
        try:
            if (interpreter := find_interpreter(memory, maps)) is not None:
                process.python = PythonProcess(process.pid, memory, interpreter)
                process.python.add_threads(threads_of(process.pid), now)
                self.pythons[process.pid] = process.python
        finally:
            if process.python is None:
                memory.close()

    def _open(self, process: _Process, name: str) -> int:
        """Return a new descriptor of a file in /proc/PID. Raises OSError or _OpenRequestedError."""
        if name in process.opened:
            descriptor = process.opened[name]
            if descriptor is None:
                raise PermissionError
            return os.dup(descriptor)
        try:
            return os.open(f"/proc/{process.pid}/{name}", os.O_RDONLY)
        except PermissionError:
            # It is another user's, or Yama lets only ancestors read it, and kvtop is one.
            self.open_requests.append((process.pid, name))
            raise _OpenRequestedError from None


def _chunks(descriptor: int) -> Iterator[bytes]:
    """Yield the content of /proc/PID/maps up to a limit, and close it."""
    size = 0
    with FileIO(descriptor) as file:
        file.seek(0)
        while size < _MAX_MAPS_BYTES and (chunk := file.read(1 << 16)):
            size += len(chunk)
            yield chunk


def _close_unused_files(process: _Process) -> None:
    for descriptor in process.opened.values():
        if descriptor is not None:
            os.close(descriptor)
    process.opened.clear()
