"""Reads the limits and the freezer of a process's cgroups, in versions 1 and 2 (cgroups(7))."""

from __future__ import annotations

import errno
import os
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path

from msgspec import Struct

from kvtop.linux import gateway
from kvtop.linux.procfs import proc_bytes, proc_lines, proc_link

_NO_FILE = -1
_MAX_FOREIGN_DIRECTORIES = 64
"""The most cached cgroup directories from other mount namespaces. Each keeps about four files
open."""
_MAX_MOUNTINFO_BYTES, _MAX_MOUNTS, _MAX_DEPTH = 1 << 20, 8, 8
"""Limits on the mountinfo bytes, cgroup mounts and cgroup levels that are read for a target, which
could create any number of them. A container normally has one mount, and Kubernetes nests five
cgroups.
"""
_MEMORY_FULL_SHARE = 0.9
"""The fraction of its memory limit at which a cgroup counts as full. The kernel reclaims in
batches, so usage hovers slightly below the limit."""
_SECONDS_TO_CACHE_CGROUP = 30.0
"""How long a process's cgroup is cached. Looking it up is the costliest part of `is_frozen`."""
_FREEZER_FILES = ("freezer", "freezer.state", b"FROZEN\n"), ("", "cgroup.events", b"frozen 1\n")
"""For cgroup v1 and v2: the controller, the file to read, and the line that means frozen."""


class CpuLimit(Struct, frozen=True):
    """The CPU quota of a cgroup, and how long it has been throttled."""

    cpus: float
    """The number of CPUs that the cgroup's processes may use together."""
    throttled_seconds: float
    """Total seconds of the scheduling periods in which the quota ran out."""


class _ForeignDirectory:
    """A cgroup directory in a target's mount namespace, whose contents are untrusted.

    Each file is opened once, with the target's credentials (`kvtop.linux.gateway`). As with a
    `Path`, ``directory / name`` gives the path at which to read the file.
    """

    def __init__(self, path: Path) -> None:
        self.pid = 0
        """A process in the mount namespace that contains this directory."""
        self._path = path
        self._descriptors: dict[str, int] = {}
        weakref.finalize(self, _close_all, self._descriptors)

    def __truediv__(self, name: str) -> Path:
        if name in self._descriptors and _is_removed(self._descriptors[name]):
            os.close(self._descriptors.pop(name))  # The container has restarted.
        if name not in self._descriptors:
            try:
                self._descriptors[name] = gateway.open_cgroup_file(self.pid, str(self._path / name))
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.EINVAL, errno.EACCES):
                    self._descriptors[name] = _NO_FILE
        return Path(f"/proc/self/fd/{self._descriptors.get(name, _NO_FILE)}")


def _is_removed(descriptor: int) -> bool:
    try:
        os.pread(descriptor, 1, 0)
    except OSError as error:
        return error.errno == errno.ENODEV
    return False


def _close_all(descriptors: dict[str, int]) -> None:
    for descriptor in set(descriptors.values()) - {_NO_FILE}:
        os.close(descriptor)


CgroupDirectory = Path | _ForeignDirectory


def most_limited_cpu_cgroup(pid: int) -> CgroupDirectory | None:
    """Return the directory of the cgroup with the tightest CPU quota on a process, or None."""
    limits = {
        directory: limit
        for directory in _cgroup_directories(pid, "cpu")
        if (limit := read_cpu_limit(directory)) is not None
    }
    return min(limits, key=lambda directory: limits[directory].cpus, default=None)


def are_limits_hidden(pid: int) -> bool:
    """Return whether a process's CPU limits are unknown because its cgroup cannot be found.

    Both kvtop's mounts and the process's mounts are searched.
    """
    paths = _cgroup_paths(pid)
    if paths.get("cpu", paths.get("", "/")) == "/":
        return False
    return not any(
        (directory / "cgroup.procs").exists() for directory in _cgroup_directories(pid, "cpu")
    )


def is_frozen(pid: int) -> bool:
    """Return whether a process is in a frozen cgroup, as after ``docker pause``.

    The state in /proc does not reveal this: it reads as sleeping, waiting for a disk, or running.
    """
    for directory, name, line in _freezer_files(pid, time.monotonic() // _SECONDS_TO_CACHE_CGROUP):
        with suppress(OSError):
            if line in (directory / name).read_bytes():
                return True
    return False


@lru_cache(maxsize=4096)
def _freezer_files(pid: int, period: float) -> list[tuple[CgroupDirectory, str, bytes]]:
    """Return (directory, file name, line that means frozen) for each of a process's freezer files.

    ``period`` is only a cache key. The caller changes it regularly, because PIDs are reused and
    processes move between cgroups.
    """
    # A cgroup is frozen along with its ancestors, and a host's root cgroup has no such file.
    return [
        (directory, name, line)
        for controller, name, line in _FREEZER_FILES
        for directory in islice(_cgroup_directories(pid, controller), 1)
        if (directory / name).exists()
    ]


def _cgroup_paths(pid: int) -> dict[str, str]:
    """Return a process's cgroup paths by controller name. The key for cgroup v2 is ""."""
    paths = {}
    for line in map(os.fsdecode, proc_lines(f"{pid}/cgroup")):
        _, controllers, path = line.split(":", 2)  # as in 4:cpu,cpuacct:/system.slice
        paths.update(dict.fromkeys(controllers.split(","), path))
    return paths


def _cgroup_directories(pid: int, controller: str) -> Iterator[CgroupDirectory]:
    """Yield the directories of a process's cgroup and its ancestors for one controller.

    If kvtop runs in a container, its mounts may lack that cgroup. The process's own mounts are then
    used instead.
    """
    paths = _cgroup_paths(pid)
    key = controller if controller in paths else ""
    if key not in paths:
        return
    if directories := _mounted_directories(_own_hierarchies(key), paths[key]):
        yield from directories
        return
    for directory in _mounted_directories(_hierarchies(str(pid), key), paths[key])[:_MAX_DEPTH]:
        foreign = _foreign_directory(proc_link(f"{pid}/ns/mnt"), paths[key], directory)
        foreign.pid = pid
        yield foreign


def _mounted_directories(hierarchies: Iterable[_Hierarchy], cgroup: str) -> list[Path]:
    found: list[list[Path]] = [[]]
    for hierarchy in hierarchies:
        with suppress(ValueError):
            path = Path(cgroup).relative_to(hierarchy.root)
            if ".." not in path.parts:  # It would be outside of kvtop's cgroup namespace.
                found.append([hierarchy.mount_point / group for group in (path, *path.parents)])
    return max(found, key=len)


@lru_cache(maxsize=_MAX_FOREIGN_DIRECTORIES)
def _foreign_directory(mount_namespace: str, cgroup: str, directory: Path) -> _ForeignDirectory:
    """Return a cached directory object, so that a container's processes share open cgroup files."""
    return _ForeignDirectory(directory)


class _Hierarchy(Struct, frozen=True):
    root: str
    """The cgroup that appears at the mount point."""
    mount_point: str


@cache
def _own_hierarchies(controller: str) -> tuple[_Hierarchy, ...]:
    """Return kvtop's own cgroup mounts. They are cached, as listing takes milliseconds."""
    return _hierarchies("self", controller)


def _hierarchies(task: str, controller: str) -> tuple[_Hierarchy, ...]:
    """Return a task's mounts of a cgroup v1 controller, or of v2 if ``controller`` is ""."""
    hierarchies = []
    # 36 25 0:31 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup rw
    mounts = os.fsdecode(proc_bytes(f"{task}/mountinfo", _MAX_MOUNTINFO_BYTES))
    for line in mounts.split("\n")[:-1]:
        mount, _, source = line.partition(" - ")
        kind, _, options = source.split(" ", 2)
        is_version_1 = kind == "cgroup" and controller in options.split(",")
        if is_version_1 or (kind == "cgroup2" and not controller):
            hierarchies.append(_Hierarchy(*mount.split(" ")[3:5]))
    return tuple(hierarchies[:_MAX_MOUNTS])


def read_cpu_limit(directory: CgroupDirectory) -> CpuLimit | None:
    """Return a cgroup's CPU limit, or None if it has none, is gone, or is not readable."""
    with suppress(OSError, ValueError, KeyError, ZeroDivisionError):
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


def memory_headroom_of(directory: CgroupDirectory) -> int | None:
    """Return the bytes left below a cgroup's memory limit; None if it has none or is unreadable.

    This is the limit at which the kernel kills a process, and not ``memory.high``. The page cache
    counts as free, because the kernel evicts it first.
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


def read_exceeded_memory_high(pid: int) -> int:
    """Return the ``memory.high`` in bytes that one of a process's cgroups is above, or 0.

    A cgroup stays above that limit only if its memory cannot be reclaimed. The kernel then delays
    each thread that allocates more (cgroup-v2.rst).
    """
    for directory in _cgroup_directories(pid, "memory"):
        with suppress(OSError, ValueError):
            limit = int((directory / "memory.high").read_text())
            if int((directory / "memory.current").read_text()) > limit:
                return limit
    return 0


def read_memory_pressure(pid: int) -> tuple[int, int | None]:
    """Return the memory limit in bytes and the refault count of a cgroup that is near its limit.

    The result is ``(0, None)`` if the process has no such cgroup. A refault is a page that was
    evicted and then needed again. Refaults distinguish memory pressure from a page cache full of
    files that were read once.
    """
    for directory in _cgroup_directories(pid, "memory"):
        for limit_file, usage_file, refaults in (
            ("memory.high", "memory.current", "workingset_refault"),
            ("memory.max", "memory.current", "workingset_refault"),
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_workingset_refault"),
        ):
            with suppress(OSError, ValueError):
                limit = int((directory / limit_file).read_text())
                if int((directory / usage_file).read_text()) >= _MEMORY_FULL_SHARE * limit:
                    counts = map(str.split, (directory / "memory.stat").read_text().splitlines())
                    return limit, sum(int(n) for name, n in counts if name.startswith(refaults))
    return 0, None
