"""Reads the machine's memory, disks and network interfaces, as free, iostat and ip -s do."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from kvtop.events import MachineActivity
from kvtop.linux.procfs import proc_bytes, proc_text
from kvtop.util.sanitize import safe_text

_SECTOR_BYTES = 512
_BYTES_PER_MEGABIT = 125_000
_DISKSTATS_COLUMNS = 13
"""Up to the milliseconds spent doing I/O (the kernel's iostats.rst)."""


class _Disk(NamedTuple):
    read_bytes: float
    written_bytes: float
    busy_seconds: float


class _Interface(NamedTuple):
    received_bytes: int
    sent_bytes: int


class DeviceMonitor:
    """Adds memory, disks and the network to a `MachineActivity`."""

    def __init__(self) -> None:
        self._disks = _read_disks()
        self._interfaces = _read_interfaces()

    def add_to(self, activity: MachineActivity) -> MachineActivity:
        """Return a copy with the state now, and the rates since the previous call."""
        return self._with_network(self._with_disks(_with_memory(activity)))

    def _with_disks(self, activity: MachineActivity) -> MachineActivity:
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

    def _with_network(self, activity: MachineActivity) -> MachineActivity:
        previous, self._interfaces = self._interfaces, _read_interfaces()
        pairs = [
            (new, previous[name]) for name, new in self._interfaces.items() if name in previous
        ]
        received = sum(max(0, new.received_bytes - old.received_bytes) for new, old in pairs)
        sent = sum(max(0, new.sent_bytes - old.sent_bytes) for new, old in pairs)
        return replace(
            activity,
            receive_rate=received / activity.interval,
            send_rate=sent / activity.interval,
            link_rate=sum(map(_link_rate, self._interfaces)),
        )


def _with_memory(activity: MachineActivity) -> MachineActivity:
    rows = (line.split() for line in proc_bytes("meminfo").splitlines())
    sizes = {row[0]: 1024 * int(row[1]) for row in rows if len(row) > 1}
    total = sizes.get(b"MemTotal:", 0)
    return replace(
        activity,
        memory_total=total,
        memory_used=total - sizes.get(b"MemAvailable:", total),
        memory_cached=sum(sizes.get(key, 0) for key in (b"Buffers:", b"Cached:", b"SReclaimable:")),
        swap_used=sizes.get(b"SwapTotal:", 0) - sizes.get(b"SwapFree:", 0),
    )


def _read_disks() -> dict[str, _Disk]:
    """Return the real disks. Partitions and mapped devices would count their bytes again."""
    rows = (line.split() for line in proc_text("diskstats").splitlines())
    return {
        row[2]: _Disk(int(row[5]) * _SECTOR_BYTES, int(row[9]) * _SECTOR_BYTES, int(row[12]) / 1000)
        for row in rows
        if len(row) >= _DISKSTATS_COLUMNS and _is_hardware("block", row[2].replace("/", "!"))
    }


def _read_interfaces() -> dict[str, _Interface]:
    """Return the real interfaces; in a container, which has none, all but the loopback."""
    interfaces = {}
    for line in proc_text("net/dev").splitlines()[2:]:
        name, _, counters = line.strip().partition(":")
        if name != "lo":
            columns = counters.split()
            interfaces[name] = _Interface(int(columns[0]), int(columns[8]))
    real = {name: each for name, each in interfaces.items() if _is_hardware("class/net", name)}
    return real or interfaces


@lru_cache(maxsize=4096)
def _is_hardware(directory: str, name: str) -> bool:
    with suppress(OSError):
        return Path("/sys", directory, name, "device").exists()
    return False


@lru_cache(maxsize=256)
def _link_rate(interface: str) -> float:
    """Return the bytes per second of a link, or 0 if it is down or virtual."""
    with suppress(OSError, ValueError):
        if _is_hardware("class/net", interface):
            megabits = int(Path("/sys/class/net", interface, "speed").read_text())
            return max(0, megabits) * _BYTES_PER_MEGABIT
    return 0.0
