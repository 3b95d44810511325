"""Finds what a run of kvtop left behind: processes of its tree, sockets, temporary files."""

from __future__ import annotations

import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil


@dataclass(frozen=True)
class Footprint:
    """The processes of a run, and the data directories that their command lines name."""

    processes: tuple[psutil.Process, ...]
    directories: frozenset[Path] = frozenset()

    @classmethod
    def of(cls, pid: int) -> Footprint:
        """Return the footprint of a process and all its descendants."""
        root = psutil.Process(pid)
        processes = (root, *root.children(recursive=True))
        directories = set()
        for process in processes:
            try:
                command = process.cmdline()
            except psutil.Error:
                continue
            if "--dir" in command:
                directories.add(Path(command[command.index("--dir") + 1]).parent)
        return cls(processes, frozenset(directories))

    def alive(self) -> list[str]:
        """Return the processes that are still running. Zombies do not count."""
        remaining = []
        for process in self.processes:
            try:
                if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                    remaining.append(f"{process.pid} {' '.join(process.cmdline())[:120]}")
            except psutil.NoSuchProcess:
                continue
        return remaining

    def files(self) -> list[str]:
        """Return the remaining data directories, and temporary files named after a PID."""
        start_times = {str(process.pid): process.create_time() for process in self.processes}
        remaining = [str(path) for path in self.directories if path.exists()]
        for path in Path(tempfile.gettempdir()).iterdir():
            if not path.name.startswith(("jit-", "jitted-", "perf-", "kvtop-")):
                continue
            name_parts = path.name.replace(".", "-").split("-")
            owner_starts = [start_times[part] for part in name_parts if part in start_times]
            with suppress(FileNotFoundError):
                # An older file belongs to an earlier process with the same PID.
                if owner_starts and path.stat().st_mtime >= min(owner_starts) - 1:
                    remaining.append(str(path))
        return remaining

    def assert_gone(self, seconds: float = 30) -> None:
        """Fail unless processes and files disappear within ``seconds``."""
        deadline = time.monotonic() + seconds
        while (left := self.alive() + self.files()) and time.monotonic() < deadline:
            time.sleep(0.1)
        assert not left, f"left behind: {left}"
