"""Simulates a disk with latency spikes: one fdatasync in thirty takes 80 ms longer.

    PYTHONPATH=examples/slow_disk kvtop --rate 100

It affects only the nodes of kvtop's cluster. docs/slow-put.md examines the delayed requests.
"""

from __future__ import annotations

import os
import random
import sys
import time

if "kvtop.workload.node.main" in sys.orig_argv:
    _fdatasync = os.fdatasync

    def slow_fdatasync(file: int) -> None:
        _fdatasync(file)
        if random.random() < 1 / 30:
            time.sleep(0.08)

    os.fdatasync = slow_fdatasync  # type: ignore[assignment]
