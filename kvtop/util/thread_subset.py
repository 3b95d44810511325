"""Chooses which threads of a very large process are followed one by one.

Polling a thread and accounting for its time each take about 0.1 ms a second. The choice depends
only on the TID, so the poller and the analysis agree on it, and it is stable over time.
"""

from __future__ import annotations

MAX_FOLLOWED_THREADS = 1200
"""About so many of each process. A report on them takes a second."""
_HASH_RANGE = 1 << 32
_GOLDEN_RATIO = 0x9E3779B9
"""Spreads TIDs evenly (Fibonacci hashing), even if a pool has only every second one."""


def is_followed(pid: int, tid: int, thread_count: int) -> bool:
    """Return whether to follow a thread of a process that has this many."""
    if thread_count <= MAX_FOLLOWED_THREADS or tid == pid:
        return True
    return tid * _GOLDEN_RATIO % _HASH_RANGE < _HASH_RANGE * MAX_FOLLOWED_THREADS // thread_count
