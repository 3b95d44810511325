"""Reads the machine's memory, disks and network interfaces, as free, iostat and ip -s do."""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import psutil
from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.proc.disks import DiskMonitor
from kvtop.model.events import MachineActivity

_BYTES_PER_MEGABIT = 125_000


class _Interface(Struct, frozen=True):
    received_bytes: int
    sent_bytes: int


class DeviceMonitor:
    """Adds memory, disk and network statistics to a `MachineActivity`."""

    def __init__(self) -> None:
        self._disks = DiskMonitor()
        self._interfaces = _read_interfaces()

    def add_to(self, activity: MachineActivity) -> MachineActivity:
        """Return ``activity`` with memory use, and disk and network rates since the last call."""
        return self._with_network(self._disks.add_to(_with_memory(activity)))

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
    try:
        memory, swap = psutil.virtual_memory(), psutil.swap_memory()
    except OSError:
        return activity  # A sandbox hides the files.
    return replace(
        activity,
        memory_total=memory.total,
        memory_used=memory.total - memory.available,
        memory_cached=memory.buffers + memory.cached,
        swap_used=swap.used,
    )


def _read_interfaces() -> dict[str, _Interface]:
    """Return the counters of physical interfaces, or else virtual ones, as in a container.

    The loopback is excluded, and so is an interface whose traffic another one counts too.
    """
    try:
        counters = psutil.net_io_counters(pernic=True, nowrap=False)
    except OSError:
        return {}
    interfaces = {
        name: _Interface(traffic.bytes_recv, traffic.bytes_sent)
        for name, traffic in counters.items()
        if name != "lo"
    }
    real = {name: interface for name, interface in interfaces.items() if _is_hardware(name)}
    chosen = real or interfaces
    return {name: chosen[name] for name in chosen if not _is_counted_by_other(name, chosen)}


def _is_counted_by_other(interface: str, interfaces: Container[str]) -> bool:
    """Return whether one of ``interfaces`` counts this interface's traffic too.

    A master, such as a bridge, a bond or Azure's synthetic interface, counts for the interfaces
    that are enslaved to it. A stacked interface, such as a VLAN or a switch's port, uses a lower
    one. The links are not cached, because they can change.
    """
    if _master_of(interface) in interfaces:
        return True
    with suppress(OSError):
        links = os.listdir(f"/sys/class/net/{interface}")  # noqa: PTH208
        lower = (link.removeprefix("lower_") for link in links if link.startswith("lower_"))
        return any(name in interfaces and _master_of(name) != interface for name in lower)
    return False


def _master_of(interface: str) -> str:
    with suppress(OSError):
        return Path("/sys/class/net", interface, "master").readlink().name
    return ""


@lru_cache(maxsize=4096)
def _is_hardware(interface: str) -> bool:
    with suppress(OSError):
        return Path("/sys/class/net", interface, "device").exists()
    return False


@lru_cache(maxsize=256)
def _link_rate(interface: str) -> float:
    """Return a link's speed in bytes per second, or 0 if it is down or virtual."""
    with suppress(OSError, ValueError):
        if _is_hardware(interface):
            megabits = int(Path("/sys/class/net", interface, "speed").read_text())
            return max(0, megabits) * _BYTES_PER_MEGABIT
    return 0.0
