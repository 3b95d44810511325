"""Reads the CPU and memory limits of a process's cgroups, in versions 1 and 2 (cgroups(7))."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from msgspec import Struct

from kvtop.linux.procfs import proc_lines

_MEMORY_FULL_SHARE = 0.9
"""The kernel reclaims pages in batches, so a cgroup at its limit hovers slightly below it."""


class CpuLimit(Struct, frozen=True):
    """The CPU quota of a cgroup, and how long it has been throttled."""

    cpus: float
    """The number of CPUs that the cgroup's processes may use together."""
    throttled_seconds: float
    """Total seconds of the scheduling periods in which the quota ran out."""


def most_limited_cpu_cgroup(pid: int) -> Path | None:
    """Return the directory of the cgroup with the lowest CPU quota over a process, or None."""
    limits = {
        directory: limit
        for directory in _cgroup_directories(pid, "cpu")
        if (limit := read_cpu_limit(directory)) is not None
    }
    return min(limits, key=lambda directory: limits[directory].cpus, default=None)


def _cgroup_directories(pid: int, controller: str) -> Iterator[Path]:
    """Yield the directories of a process's cgroups and their ancestors for one controller."""
    paths = {}
    for line in map(os.fsdecode, proc_lines(f"{pid}/cgroup")):
        _, controllers, path = line.split(":", 2)  # as in 4:cpu,cpuacct:/system.slice
        paths.update(dict.fromkeys(controllers.split(","), path))
    for hierarchy in _hierarchies(controller):
        # In a container, the hierarchy may be mounted at the container's own cgroup.
        path = (
            paths.get(hierarchy.controller, "/").removeprefix(hierarchy.root.rstrip("/")).strip("/")
        )
        for group in (Path(path), *Path(path).parents):
            yield Path(hierarchy.mount_point) / group


class _Hierarchy(Struct, frozen=True):
    """A mounted cgroup hierarchy. In version 2, ``controller`` is empty: it has them all."""

    controller: str
    root: str
    """The cgroup that appears at the mount point."""
    mount_point: str


@cache
def _hierarchies(controller: str) -> tuple[_Hierarchy, ...]:
    """Return the hierarchies of a controller. Cached, as listing mounts takes milliseconds."""
    hierarchies = []
    # 36 25 0:31 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup rw
    for line in map(os.fsdecode, proc_lines("self/mountinfo")):
        mount, _, source = line.partition(" - ")
        kind, _, options = source.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and controller in options.split(",")):
            root, mount_point = mount.split(" ")[3:5]
            hierarchies.append(
                _Hierarchy(controller if kind == "cgroup" else "", root, mount_point)
            )
    return tuple(hierarchies)


def read_cpu_limit(directory: Path) -> CpuLimit | None:
    """Return a cgroup's CPU limit, or None if it has none, is gone, or is not readable."""
    with suppress(OSError, ValueError):
        if (directory / "cpu.max").exists():
            quota, period = (directory / "cpu.max").read_text().split()
        else:
            quota = (directory / "cpu.cfs_quota_us").read_text()
            period = (directory / "cpu.cfs_period_us").read_text()
        if quota == "max" or int(quota) < 0:
            return None
        counts = dict(line.split() for line in (directory / "cpu.stat").read_text().splitlines())
        throttled_seconds = int(counts["nr_throttled"]) * int(period) / 1e6
        return CpuLimit(int(quota) / int(period), throttled_seconds)
    return None


def read_memory_headroom(pid: int) -> int | None:
    """Return the bytes left below the tightest memory limit of a process's cgroups, or None."""
    headrooms = map(memory_headroom_of, _cgroup_directories(pid, "memory"))
    return min((headroom for headroom in headrooms if headroom is not None), default=None)


def memory_headroom_of(directory: Path) -> int | None:
    """Return the bytes left below a cgroup's memory limit; None if it has none or is unreadable.

    The page cache counts as free, because the kernel evicts it before it kills a process.
    """
    for limit_file, usage_file, prefix in (
        ("memory.max", "memory.current", ""),
        ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ):
        with suppress(OSError, ValueError, KeyError):
            limit = int((directory / limit_file).read_text())
            usage = int((directory / usage_file).read_text())
            counts = dict(map(str.split, (directory / "memory.stat").read_text().splitlines()))
            cache_bytes = int(counts[f"{prefix}active_file"]) + int(
                counts[f"{prefix}inactive_file"]
            )
            return max(0, limit - usage + cache_bytes)
    return None


def read_memory_pressure(pid: int) -> tuple[int, int | None]:
    """Return the memory limit in bytes and the refault count of a cgroup that is at its limit.

    The result is ``(0, None)`` if no cgroup of the process is. A refault is a page that was evicted
    and then needed again. It tells memory pressure from a page cache that is merely full of files
    that were read once.
    """
    for directory in _cgroup_directories(pid, "memory"):
        for limit_file, usage_file, refaults in (
            ("memory.max", "memory.current", "workingset_refault"),
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_workingset_refault"),
        ):
            with suppress(OSError, ValueError):
                limit = int((directory / limit_file).read_text())
                if int((directory / usage_file).read_text()) >= _MEMORY_FULL_SHARE * limit:
                    counts = map(str.split, (directory / "memory.stat").read_text().splitlines())
                    return limit, sum(int(n) for name, n in counts if name.startswith(refaults))
    return 0, None
