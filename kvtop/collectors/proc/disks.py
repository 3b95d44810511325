"""Reads the counters of the machine's disks, as iostat does.

It does not use psutil, whose import would delay the start of a profiled command.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from kvtop.linux.procfs import proc_text
from kvtop.model.events import MachineActivity
from kvtop.util.sanitize import safe_text

# Columns of /proc/diskstats: Documentation/ABI/testing/procfs-diskstats.
_NAME, _SECTORS_READ, _SECTORS_WRITTEN, _BUSY_MILLISECONDS = 2, 5, 9, 12
_SECTOR_BYTES = 512


class _Disk(NamedTuple):
    read_bytes: float
    written_bytes: float
    busy_seconds: float


class DiskMonitor:
    """Adds the statistics of the machine's disks to a `MachineActivity`."""

    def __init__(self) -> None:
        self._disks = _read_disks()

    def add_to(self, activity: MachineActivity) -> MachineActivity:
        """Return ``activity`` with the rates since the last call."""
        previous, self._disks = self._disks, _read_disks()
        added = {
            name: _Disk(*(max(0, now - then) for now, then in zip(disk, old, strict=True)))
            for name, disk in self._disks.items()
            if (old := previous.get(name)) is not None
        }
        if not added:
            return activity
        busiest = max(added, key=lambda name: added[name].busy_seconds)
        return replace(
            activity,
            disk=safe_text(busiest),
            disk_busy_share=min(1.0, added[busiest].busy_seconds / activity.interval),
            disk_read_rate=sum(disk.read_bytes for disk in added.values()) / activity.interval,
            disk_write_rate=sum(disk.written_bytes for disk in added.values()) / activity.interval,
        )


def _read_disks() -> dict[str, _Disk]:
    """Return the counters of physical disks.

    Partitions and mapped devices are excluded, because their bytes would be counted twice.
    """
    return {
        row[_NAME]: _Disk(
            _SECTOR_BYTES * int(row[_SECTORS_READ]),
            _SECTOR_BYTES * int(row[_SECTORS_WRITTEN]),
            int(row[_BUSY_MILLISECONDS]) / 1000,
        )
        for row in map(str.split, proc_text("diskstats").splitlines())
        if len(row) > _BUSY_MILLISECONDS and _is_physical(row[_NAME])
    }


@lru_cache(maxsize=4096)
def _is_physical(name: str) -> bool:
    with suppress(OSError):
        return Path("/sys/block", name.replace("/", "!"), "device").exists()
    return False
