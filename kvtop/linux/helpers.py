"""Tells which processes work for kvtop, so that their cost is not blamed on the machine."""

from __future__ import annotations

from kvtop.linux import gateway
from kvtop.linux.subprocesses import running_children
from kvtop.util.demangler import DEMANGLER


def helper_pids() -> frozenset[int]:
    """Return perf, the runtime sampler and the like. A profiled command or cluster is none."""
    return running_children().union(gateway.worker_pids(), DEMANGLER.pids)
