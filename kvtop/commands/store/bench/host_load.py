"""Measures how much of the host's CPU time other programs use during a benchmark.

A busy host slows all of pyperf's workers alike, so their variation does not show it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from statistics import fmean, median
from typing import Any

from msgspec import Struct

from kvtop.commands.store.bench.hook import MetadataHook
from kvtop.linux.procfs import cpu_seconds_with_children, descendants
from kvtop.linux.scheduling import idle_cpu_seconds

METADATA_KEY = "kvtop_share_of_others"
_MIN_ADDED_SHARE_OF_OTHERS = 0.1
"""A host counts as busier if other programs used this much more of its CPUs. Background load, and
the kernel's work for the benchmark, vary less."""


class HostLoadHook(MetadataHook):
    """A pyperf hook that stores the share (0..1) of the CPUs that other programs have used."""

    name = "host_load"

    def __init__(self) -> None:
        self._started_at, self._seconds_before = time.monotonic(), _idle_and_own_cpu_seconds()

    def teardown(self, metadata: dict[str, object]) -> None:
        """Store the share in a run's metadata. It includes the time that a hypervisor has taken."""
        available = (time.monotonic() - self._started_at) * len(os.sched_getaffinity(0))
        # The kernel counts in ticks. The error may make a share negative, and cancels in the mean.
        metadata[METADATA_KEY] = (
            1 - (_idle_and_own_cpu_seconds() - self._seconds_before) / available
        )


def _idle_and_own_cpu_seconds() -> float:
    idle, family = idle_cpu_seconds(), (os.getpid(), *descendants(os.getpid()))
    return idle + sum(cpu_seconds_with_children(pid, user_only=False) for pid in family)


class BenchmarkLoad(Struct, frozen=True):
    """How busy the host was during all runs of one benchmark. None stands for an unknown value."""

    share_of_others: float | None
    """The share of the CPUs that other programs used. Older results lack it."""
    runnable_per_cpu: float | None
    """The median number of runnable threads per CPU, which pyperf reads once after each run."""

    def is_busier_than(self, other: BenchmarkLoad) -> bool:
        """Return whether this host was clearly busier, by the best figure that both sides have."""
        for own, others in (
            (self.share_of_others, other.share_of_others),
            (self.runnable_per_cpu, other.runnable_per_cpu),
        ):
            if own is not None and others is not None:
                return own > others + _MIN_ADDED_SHARE_OF_OTHERS
        return False


def stored_host_load(metadata_of_runs: Iterable[Mapping[str, Any]]) -> BenchmarkLoad:
    """Return the load of all runs together."""
    shares, runnable = [], []
    for metadata in metadata_of_runs:
        if METADATA_KEY in metadata:
            shares.append(float(metadata[METADATA_KEY]))
        if "runnable_threads" in metadata and metadata.get("cpu_count"):
            runnable.append(metadata["runnable_threads"] / metadata["cpu_count"])
    return BenchmarkLoad(fmean(shares) if shares else None, median(runnable) if runnable else None)
