"""Tells perf script what processes map, if perf has lost the records of that.

perf script looks for functions in the files that a process maps. If perf's buffers overflow while a
program starts, it never hears of that program's files, and can read none of its stacks.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence

from kvtop.collectors.perf.rewriter import Rewriter
from kvtop.events import StackSample
from kvtop.profile.frames import UNKNOWN_SYMBOL
from kvtop.profile.stacks import StackTable


class LostMappings:
    """Belongs to one stream: reads mappings from /proc, and sends them through its rewriter."""

    def __init__(self, table: StackTable, rewriter: Rewriter) -> None:
        self._table = table
        self._rewriter = rewriter
        self._samples_without_file: Counter[int] = Counter()
        self._lately_sampled_pids: set[int] = set()
        self._lost_before = self._lost_lately = 0

    def check(self, samples: Sequence[StackSample]) -> None:
        """Send the mappings of processes that have samples outside of every known file."""
        self._lately_sampled_pids.update(sample.pid for sample in samples)
        for sample in samples:
            if not self._table.has_unsymbolized_leaf(sample.stack):
                continue
            frames = self._table.frames(sample.stack)
            if frames and self._table.frame(frames[-1]).object != UNKNOWN_SYMBOL:
                continue
            if len(self._samples_without_file) > 1000:
                self._samples_without_file.clear()
            self._samples_without_file[sample.pid] += 1
            # Code that is in no file stays without one: try it less and less often.
            if self._samples_without_file[sample.pid] in (3, 30, 300, 3000):
                self._rewriter.add_mappings(sample.pid, time.monotonic())

    def send_after_loss(self) -> bool:
        """Send mappings and return True if records were lost since the call before the last.

        perf script prints samples late: those of a program that began just then follow the loss.
        """
        has_lost = self._rewriter.lost > self._lost_before
        if has_lost:
            for pid in self._lately_sampled_pids:
                self._rewriter.add_mappings(pid, time.monotonic())
        self._lost_before, self._lost_lately = self._lost_lately, self._rewriter.lost
        self._lately_sampled_pids.clear()
        return has_lost
