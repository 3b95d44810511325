"""Stops accepting messages from ``--ssh`` hosts while kvtop uses too much memory.

A compromised host can grow many structures: new frames, stacks, labels and nodes, or huge events in
lists that are bounded only by their length. One ceiling on the process covers all of them. It
cannot tell which host is to blame, so every host that sends something is disconnected.
"""

from __future__ import annotations

import os
import time

from kvtop.linux.procfs import read_stat
from kvtop.util.bounded import LimitError

BASE_BYTES = 1 << 30
"""For the sample ring and its stacks, which all hosts share."""
BYTES_PER_HOST = 256 << 20
"""For the metrics of one host's processes."""
_CHECK_INTERVAL_SECONDS = 0.05


class MemoryCeiling:
    """A limit on the resident memory of this process, which grows with the number of hosts."""

    def __init__(self, hosts: int) -> None:
        self._max_bytes = BASE_BYTES + hosts * BYTES_PER_HOST
        self._next_check = 0.0

    def check(self) -> None:
        """Raise LimitError if the resident memory of this process is above the ceiling."""
        now = time.monotonic()
        if now < self._next_check:
            return
        stat = read_stat(os.getpid())
        if stat is not None and stat.rss > self._max_bytes:
            raise LimitError(
                f"the hosts' data takes more than {self._max_bytes >> 20:,} MB of memory"
            )
        self._next_check = now + _CHECK_INTERVAL_SECONDS
