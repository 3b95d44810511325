"""Separates running from blocked stacks in the recordings that were made with py-spy.

It sampled in turns either the running threads or all of them, so its wall-clock samples do not say
whether a thread was running. The timeline would take all of them for waits.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from kvtop.events import ON_CPU, WALL_CLOCK, ProcessActivity, RuntimeSampleBatch


class BlockedStackFilter:
    """Drops as many wall-clock samples of each stack as the thread's running time explains."""

    def __init__(self) -> None:
        self._running_stacks = defaultdict[int, Counter[int]](Counter)
        """By TID, as are the others."""
        self._running_samples = Counter[int]()
        self._running_share: dict[int, float] = {}

    def note(self, reading: ProcessActivity) -> None:
        """Note how much each thread ran. For py-spy, that includes waiting for a CPU."""
        if reading.interval <= 0:
            return
        for thread in reading.threads:
            seconds = thread.cpu_seconds + thread.run_queue_seconds
            self._running_share[thread.tid] = seconds / reading.interval

    def filter(self, batch: RuntimeSampleBatch) -> RuntimeSampleBatch:
        """Return a batch without the wall-clock samples of running threads."""
        running = [sample for sample in batch.samples if sample.event == ON_CPU]
        for sample in running:
            self._running_stacks[sample.tid][sample.stack] += 1
            self._running_samples[sample.tid] += 1
        if running:
            return batch

        totals = Counter(sample.tid for sample in batch.samples if sample.event == WALL_CLOCK)
        seen, kept = Counter[tuple[int, int]](), []
        for sample in batch.samples:
            key = sample.tid, sample.stack
            seen[key] += 1
            if sample.event != WALL_CLOCK or seen[key] > totals[sample.tid] * self._share(*key):
                kept.append(sample)
        return RuntimeSampleBatch(tuple(kept))

    def _share(self, tid: int, stack: int) -> float:
        """Return the share of a thread's time in which it was running with a stack."""
        share_of_stack = self._running_stacks[tid][stack] / max(self._running_samples[tid], 1)
        return self._running_share.get(tid, 0.0) * share_of_stack
