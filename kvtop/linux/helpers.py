"""Lists kvtop's helper processes, so that their CPU use counts as kvtop's own overhead."""

from __future__ import annotations

from kvtop.linux import gateway
from kvtop.linux.running_children import running_children
from kvtop.util.demangler import DEMANGLER


def helper_pids() -> frozenset[int]:
    """Return the PIDs of perf and kvtop's other helpers, but not of profiled programs."""
    return running_children().union(gateway.worker_pids(), DEMANGLER.pids)
