"""Measures the free space on the disks of a cluster's local members. It needs no description.

Many stores exit at the first write that fails, before the next measurement. So a member's disks
are remembered, and are still measured after its exit.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

from msgspec import Struct

from kvtop.linux.disk_space import Mount, read_space, written_mounts
from kvtop.linux.process_owner import user_of
from kvtop.linux.scans import Scan
from kvtop.model.events import DiskSpace, Emit, NodeDisks
from kvtop.util.sanitize import safe_text
from kvtop.util.scheduler import seconds_until_tick

_INTERVAL_SECONDS = 1.0
_MAX_SECONDS_BETWEEN_SEARCHES = 15.0
"""Maximum seconds between searches of a member's descriptors for disks. Searching is costly, and
the disks rarely change."""
_MAX_DISKS = 4
"""Maximum number of disks tracked per member. It allows one each for the Raft log, database, log
messages and temporary files.
"""
_MAX_MEMBERS = 60
_MAX_PATH_LENGTH = 120


class _Writer(Struct):
    pid: int
    known_since: float
    search_at: float = 0.0
    is_root: bool = False
    mounts: tuple[Mount, ...] = ()

    def search(self, now: float) -> None:
        found = dict.fromkeys([*written_mounts(self.pid), *self.mounts])
        self.mounts = tuple(found)[:_MAX_DISKS]
        if (user := user_of(self.pid)) is not None:
            self.is_root = user == 0
        # A new process may not have opened its files yet, so the pauses begin short and double.
        self.search_at = now + min(now - self.known_since, _MAX_SECONDS_BETWEEN_SEARCHES)


class DiskSpaceCollector:
    """Emits the free space on each member's disks as `NodeDisks`.

    The list of disks is empty if kvtop may not see the member's open files.
    """

    name = "disk_space"

    def __init__(self, names_by_pid: Callable[[], Mapping[int, str]]) -> None:
        self._names_by_pid = names_by_pid
        self._writers: dict[str, _Writer] = {}
        """Each member's process and mounts, keyed by member name. Only the scan's thread modifies
        this dict.
        """
        self._scan = Scan(self._measure)

    async def run(self, emit: Emit) -> None:
        """Measure until cancelled."""
        # Most targets never become a cluster.
        while not (self._writers or self._names_by_pid()):  # noqa: ASYNC110
            await asyncio.sleep(seconds_until_tick(_INTERVAL_SECONDS))
        while True:
            finished = await asyncio.to_thread(self._scan.poll, dict(self._names_by_pid()))
            for event in finished.result if finished else ():
                emit(event)
            await asyncio.sleep(seconds_until_tick(_INTERVAL_SECONDS))

    def _measure(self, names_by_pid: dict[int, str]) -> list[NodeDisks]:
        now, writers = time.monotonic(), self._writers
        for pid, name in names_by_pid.items():
            if name not in writers or writers[name].pid != pid:
                writers[name] = _Writer(pid, now)
            if now >= writers[name].search_at:
                writers[name].search(now)
        for name in list(writers)[:-_MAX_MEMBERS]:
            del writers[name]
        return [
            NodeDisks(time.monotonic(), name, _disks_of(writer)) for name, writer in writers.items()
        ]


def _disks_of(writer: _Writer) -> tuple[DiskSpace, ...]:
    return tuple(
        DiskSpace(
            mount_point=safe_text(mount.path, _MAX_PATH_LENGTH),
            total_bytes=space.f_blocks * space.f_frsize,
            available_bytes=space.f_bavail * space.f_frsize,
            reserved_bytes=(space.f_bfree - space.f_bavail) * space.f_frsize
            if writer.is_root
            else 0,
            available_inodes=space.f_favail if space.f_files else None,
        )
        for mount in writer.mounts
        if (space := read_space(mount)) is not None
    )
