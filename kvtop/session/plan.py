"""Collector settings for each kind of session, so that collectors need not know the kind."""

from __future__ import annotations

from msgspec import Struct

from kvtop.collectors.runtime_sampler.protocol import CPU_SHARE
from kvtop.linux.reaper import Reaper


class CollectorPlan(Struct, frozen=True, kw_only=True):
    """The collector settings that differ between kinds of session."""

    is_attached: bool = False
    """Whether the targets were running before kvtop started. If so, their counters come from /proc
    where possible."""
    reaper: Reaper | None = None
    """The process that adopts the daemons of a command that kvtop has started."""
    uncounted: frozenset[str] = frozenset()
    """The perf stat events to skip, because they are meaningless for these targets."""
    reads_host: bool = True
    counts_objects: bool = True
    """Whether the runtime sampler counts a process's objects when its memory grows."""
    samples_tasks: bool = True
    sampler_share: float = CPU_SHARE
    """The largest fraction of a CPU core that the runtime sampler may use in a live view."""
    may_fork_python: bool = False
    """Whether a target may start a Python child process. If so, the BPF program that reads Python
    stacks may have to be loaded in advance, so that the child inherits it.
    """
    boosts_perf: bool = False
    """Whether perf flushes its samples sooner after the time window is reset."""
