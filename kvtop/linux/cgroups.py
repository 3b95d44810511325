"""Reads a container's or service's limits on CPUs and memory: cgroups(7), versions 1 and 2."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import NamedTuple

from kvtop.linux.procfs import proc_lines


@dataclass(frozen=True, slots=True)
class CpuLimit:
    cpus: float
    """That the processes of a cgroup may use together."""
    reached: float
    """Seconds so far in which they had to wait, as they had used up their time."""


def most_limited_cpu_cgroup(pid: int) -> Path | None:
    """The directory of the group over a process whose limit is the tightest."""
    limits = {
        folder: limit
        for folder in _groups(pid, "cpu")
        if (limit := read_cpu_limit(folder)) is not None
    }
    return min(limits, key=lambda folder: limits[folder].cpus, default=None)


def _groups(pid: int, controller: str) -> Iterator[Path]:
    """The directories of the groups that limit a process by a controller, such as "cpu"."""
    paths = {}
    for line in map(os.fsdecode, proc_lines(f"{pid}/cgroup")):
        _, controllers, path = line.split(":", 2)  # as in 4:cpu,cpuacct:/system.slice
        paths.update(dict.fromkeys(controllers.split(","), path))
    for tree in _trees(controller):
        # In a container the tree may begin at its own group.
        path = paths.get(tree.controller, "/").removeprefix(tree.root.rstrip("/")).strip("/")
        for group in (Path(path), *Path(path).parents):
            yield Path(tree.mount_point) / group


class _Tree(NamedTuple):
    """A hierarchy of cgroups; version 2 has one for all controllers, which is named ''."""

    controller: str
    root: str
    """The group at its top."""
    mount_point: str


@cache
def _trees(controller: str) -> tuple[_Tree, ...]:
    """Cached: mounts stay where they are, and the kernel takes milliseconds to list them."""
    trees = []
    # 36 25 0:31 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup rw
    for line in map(os.fsdecode, proc_lines("self/mountinfo")):
        mount, _, source = line.partition(" - ")
        kind, _, options = source.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and controller in options.split(",")):
            root, mount_point = mount.split(" ")[3:5]
            trees.append(_Tree(controller if kind == "cgroup" else "", root, mount_point))
    return tuple(trees)


def read_cpu_limit(folder: Path) -> CpuLimit | None:
    """Read the CPU limit of a group; None if it has none, has gone, or may not be read."""
    with suppress(OSError, ValueError):
        if (folder / "cpu.max").exists():
            quota, period = (folder / "cpu.max").read_text().split()
        else:
            quota = (folder / "cpu.cfs_quota_us").read_text()
            period = (folder / "cpu.cfs_period_us").read_text()
        if quota == "max" or int(quota) < 0:
            return None
        counts = dict(line.split() for line in (folder / "cpu.stat").read_text().splitlines())
        reached = int(counts["nr_throttled"]) * int(period) / 1e6
        return CpuLimit(int(quota) / int(period), reached)
    return None


def full_memory(pid: int) -> tuple[int, int | None]:
    """The bytes that a process's group may have in memory, if these are in use; 0 otherwise.

    With them comes how often the group needed a page again that had been dropped: files that were
    read once also fill the memory, but nobody misses them.
    """
    for folder in _groups(pid, "memory"):
        for limit_file, usage_file, refaults in (
            ("memory.max", "memory.current", "workingset_refault"),
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_workingset_refault"),
        ):
            with suppress(OSError, ValueError):
                limit = int((folder / limit_file).read_text())
                if int((folder / usage_file).read_text()) >= 0.9 * limit:
                    counts = map(str.split, (folder / "memory.stat").read_text().splitlines())
                    return limit, sum(int(n) for name, n in counts if name.startswith(refaults))
    return 0, None
