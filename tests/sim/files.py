"""A model of the page cache, for injecting crashes, power losses and fsync errors.

The real files play the page cache, and this module tracks what has reached the disk. Written data
survives a crash of the process, but only synced data is certain to survive a power loss.

As in Linux, a failed fsync marks the dirty pages as clean. A later fsync succeeds without writing
them, unless they are written again (https://wiki.postgresql.org/wiki/Fsync_Errors).
"""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path

from kvtop.workload.storage import origin, persister

_PAGE_BYTES = 4096
_SECTOR_BYTES = 512
_PWRITE, _RENAME, _UNLINK = os.pwrite, os.rename, os.unlink
_INODES = count(1)


class Killed(BaseException):
    """The simulated process was killed. It is a BaseException, so that no handler catches it."""


class _File:
    def __init__(self, durable: bytes = b"", inode: int = 0) -> None:
        self.inode = inode or next(_INODES)
        """Identifies the file, even after a power loss has rewritten the real one."""
        self.durable = durable
        """The file's contents on the simulated disk."""
        self.lost_pages: set[int] = set()
        """Pages that a failed fsync marked as clean without writing them."""


class _FinishedThread:
    """Stands in for a thread whose function has already been run synchronously."""

    def join(self) -> None:
        pass

    def is_alive(self) -> bool:
        return False


class PageCache:
    """A simulated page cache. As a context manager, it intercepts the storage layer's calls."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        self.fail_sync = False
        """Whether the next fsync of a file fails."""
        self.calls_left = -1
        """The number of system calls after which the process is killed. Negative means never."""
        self._rng = rng
        self._files: dict[str, _File] = {}
        self._durable_entries: dict[str, dict[str, _File]] = {str(root): {}}
        """The durable entries of each directory."""
        self._originals: list[tuple[object, str, object]] = []

    def __enter__(self) -> None:
        self._patch(os, "pwrite", self._pwrite)
        self._patch(os, "fsync", self._sync)
        self._patch(os, "fdatasync", self._sync)
        self._patch(os, "rename", self._rename)
        self._patch(os, "unlink", self._unlink)
        self._patch(persister, "start_thread", _run_synchronously)
        self._patch(origin, "fingerprint", self._fingerprint)

    def __exit__(self, *error: object) -> None:
        for module, name, original in self._originals:
            setattr(module, name, original)
        self._originals.clear()
        self.calls_left = -1

    def _patch(self, module: object, name: str, simulated: Callable[..., object]) -> None:
        self._originals.append((module, name, getattr(module, name)))
        setattr(module, name, simulated)

    def lose_power(self) -> None:
        """Reset all files to their durable state, plus a random part of the unsynced changes."""
        surviving: dict[str, _File] = {}
        for directory, entries in self._durable_entries.items():
            if self._rng.random() < 0.5:
                entries.clear()
                entries.update(self._entries_of(directory))
            for path in Path(directory).iterdir():
                if path.is_file():
                    file = self._files.get(str(path))
                    if file is not None and self._rng.random() < 0.5:
                        file.durable = self._torn(file.durable, path.read_bytes())
                    path.unlink()
            for name, file in entries.items():
                entries[name] = surviving[f"{directory}/{name}"] = _File(file.durable, file.inode)
                Path(directory, name).write_bytes(file.durable)
        self._files = surviving

    def copy_from(self, other: Path, root: Path) -> None:
        """Copy the log and the snapshots in the directory ``other`` to ``root``, durably."""
        for name in ("log", "snapshots"):
            if not (other / name).exists():
                continue
            directory = shutil.copytree(other / name, root / name)
            for path in directory.iterdir():
                self._files[str(path)] = _File(path.read_bytes())
            self._durable_entries[str(directory)] = self._entries_of(str(directory))

    def _fingerprint(self, segment: Path) -> bytes:
        # The fixed size keeps a seed's run independent of the runs before it.
        return b"%020d" % self._files[str(segment)].inode

    def _torn(self, durable: bytes, written: bytes) -> bytes:
        """Return a file in which each changed sector may or may not have reached the disk."""
        durable = durable.ljust(len(written), b"\0")
        sectors = []
        for offset in range(0, len(written), _SECTOR_BYTES):
            old, new = (
                durable[offset : offset + _SECTOR_BYTES],
                written[offset : offset + _SECTOR_BYTES],
            )
            sectors.append(new if old == new or self._rng.random() < 0.5 else old)
        return b"".join(sectors)

    def _entries_of(self, directory: str) -> dict[str, _File]:
        paths = [path for path in sorted(Path(directory).iterdir()) if path.is_file()]
        return {path.name: self._files.setdefault(str(path), _File()) for path in paths}

    # The intercepted system calls

    def _count_call(self) -> None:
        if self.calls_left == 0:
            raise Killed
        self.calls_left -= 1

    def _pwrite(self, descriptor: int, data: bytes, position: int) -> int:
        self._count_call()
        if self.calls_left == 0:
            # A signal can cut a write short at a page boundary.
            pages = self._rng.randint(0, len(data) // _PAGE_BYTES + 2)
            data = data[: max(0, pages * _PAGE_BYTES - position % _PAGE_BYTES)]
        written = _PWRITE(descriptor, data, position)
        file = self._files.setdefault(_path_of(descriptor), _File())
        file.lost_pages -= set(
            range(position // _PAGE_BYTES, (position + written) // _PAGE_BYTES + 1)
        )
        return written

    def _sync(self, descriptor: int) -> None:
        self._count_call()
        path = _path_of(descriptor)
        if path not in self._files and Path(path).is_dir():
            self._durable_entries[path] = self._entries_of(path)
            return
        file = self._files.setdefault(path, _File())
        data = Path(path).read_bytes()
        pages = range(0, len(data), _PAGE_BYTES)
        if self.fail_sync:
            self.fail_sync = False
            old = file.durable
            changed = [
                offset
                for offset in pages
                if old[offset : offset + _PAGE_BYTES] != data[offset : offset + _PAGE_BYTES]
            ]
            file.lost_pages.update(offset // _PAGE_BYTES for offset in changed)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if file.lost_pages:
            sources = [
                (file.durable if offset // _PAGE_BYTES in file.lost_pages else data, offset)
                for offset in pages
            ]
            data = b"".join([source[offset : offset + _PAGE_BYTES] for source, offset in sources])
        file.durable = data

    def _rename(self, old: Path, new: Path) -> None:
        self._count_call()
        _RENAME(old, new)
        self._files[str(new)] = self._files.pop(str(old), _File())

    def _unlink(self, path: Path, *, dir_fd: int | None = None) -> None:
        if dir_fd is not None:
            # The garbage collector is removing the directory of an earlier run.
            _UNLINK(path, dir_fd=dir_fd)
            return
        self._count_call()
        _UNLINK(path)
        self._files.pop(str(path), None)


def _path_of(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115  # twice as fast as Path


def _run_synchronously(
    name: str, run: Callable[..., object], *arguments: object
) -> _FinishedThread:
    run(*arguments)
    return _FinishedThread()
