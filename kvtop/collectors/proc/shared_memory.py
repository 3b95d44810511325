"""Measures the memory that forked processes share, so that totals count each page once."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from kvtop.linux.pagemap import PageMap
from kvtop.linux.procfs import ProcStat, live_task, private_memory, proc_bytes
from kvtop.linux.scans import Scan, keep_to_budget
from kvtop.util.scheduler import Job

MAX_RSS = 1 << 30
"""The largest RSS, in bytes, at which all of a process's pages are examined. The page table walk
blocks the process's mmap calls, for several milliseconds at this size. Above it, pages are sampled.
"""
_INTERVAL, _LONGEST_INTERVAL, _CPU_SHARE = 5.0, 600.0, 0.001
_SIZE = re.compile(rb"^(\w+): +(\d{1,15}) kB$", re.MULTILINE)
_READABLE_MAPPING = re.compile(rb"^([0-9a-f]{1,16})-([0-9a-f]{1,16}) r", re.MULTILINE)


class Shared(NamedTuple):
    """The resident bytes of a process that are attributed to others which share the pages."""

    total: int = 0
    """RSS minus PSS."""
    anonymous: int = 0
    """The part of ``total`` that was inherited through fork(2), and is not copied yet."""


class SharedMemory:
    """Periodically measures how much memory processes share, within a CPU budget."""

    def __init__(self) -> None:
        self._job = Job(_INTERVAL, _LONGEST_INTERVAL, share=_CPU_SHARE)
        self._scan = Scan(_measure_all)
        self._shared: dict[int, Shared] = {}

    def poll(self, stats: Iterable[ProcStat]) -> dict[int, Shared]:
        """Return the shared memory of the processes that are forks, or have one name, by PID."""
        related = _related(stats)
        is_due = bool(related) and self._job.is_due
        if (is_due or self._scan.is_pending) and (finished := self._scan.poll(related)):
            self._job.note_run(time.monotonic(), finished.cpu_seconds)
            self._shared = finished.result
        known = self._shared
        self._shared = {
            pid: known[pid] if pid in known else _assumed(stat, related)
            for pid, stat in related.items()
        }
        return self._shared


def _related(stats: Iterable[ProcStat]) -> dict[int, ProcStat]:
    running = {stat.pid: stat for stat in stats if stat.rss}
    programs = Counter(stat.comm for stat in running.values())
    forks = [stat for stat in running.values() if stat.is_forked_copy and stat.parent in running]
    families = {pid for fork in forks for pid in (fork.pid, fork.parent)}
    return {
        pid: stat for pid, stat in running.items() if pid in families or programs[stat.comm] > 1
    }


def _assumed(stat: ProcStat, related: Mapping[int, ProcStat]) -> Shared:
    """Estimate for a process that is new or may not be read: a fork shares its parent's memory."""
    if not stat.is_forked_copy or stat.parent not in related:
        return Shared()
    inherited = min(private_memory(stat.pid), private_memory(stat.parent))
    return Shared(inherited, inherited)


def _measure_all(related: Mapping[int, ProcStat]) -> dict[int, Shared]:
    families = {pid: _family_of(stat) for pid, stat in related.items()}
    sizes = Counter(family for pid, family in families.items() if related[pid].rss > MAX_RSS)
    shared = {}
    for pid, stat in related.items():
        keep_to_budget()
        measured = _sampled(stat, sizes[families[pid]]) if stat.rss > MAX_RSS else _counted(stat)
        if measured is not None:
            shared[pid] = measured
    return shared


def _family_of(stat: ProcStat) -> int:
    return stat.parent if stat.is_forked_copy else stat.pid


def _counted(stat: ProcStat) -> Shared | None:
    rollup = proc_bytes(f"{live_task(stat.pid)}/smaps_rollup")
    sizes = {name: int(kib) << 10 for name, kib in _SIZE.findall(rollup)}
    if not sizes:
        return None
    # The RSS that this is subtracted from is approximate, and too low for a small process.
    total = max(0, min(stat.rss, sizes[b"Rss"]) - sizes[b"Pss"])
    # Linux has reported Pss_Anon since 5.3.
    return Shared(total, min(total, sizes[b"Anonymous"] - sizes.get(b"Pss_Anon", 0)))


def _sampled(stat: ProcStat, family_size: int) -> Shared | None:
    """Estimate from a sample of pages, assuming that the whole family maps each shared page."""
    maps = _READABLE_MAPPING.findall(proc_bytes(f"{live_task(stat.pid)}/maps"))
    try:
        with PageMap.of_process(stat.pid) as pagemap:
            pages = pagemap.sample([range(int(start, 16), int(end, 16)) for start, end in maps])
    except OSError:
        return None
    if not pages.resident:
        return None
    bytes_per_page = stat.rss / pages.resident * (1 - 1 / family_size)
    return Shared(round(pages.shared * bytes_per_page), round(pages.inherited * bytes_per_page))
