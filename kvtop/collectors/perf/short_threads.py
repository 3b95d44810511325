"""Notices threads that end before perf samples them, and samples all CPUs instead.

perf counts a sampling period for each thread. A thread that runs for less gets no sample, and a
longer one none in its first period. Events of a CPU have one period for all threads, so the whole
machine is sampled and other processes' records are dropped.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import Record
from kvtop.linux.procfs import all_pids

_RECORDS_OF_PROCESSES = {pipe.COMM, pipe.EXIT, pipe.FORK, pipe.MMAP2, pipe.SAMPLE}
_KERNEL_PID = (1 << 32) - 1
_MIN_CPU_SECONDS_TO_JUDGE, _MIN_SAMPLED_SHARE = 0.3, 0.75


class Coverage:
    """Compares the CPU time that samples stand for with what the processes used."""

    def __init__(self) -> None:
        self._totals_before: tuple[float, float] | None = None
        self._poor_in_a_row = 0

    def add(self, used_seconds: float, sampled_seconds: float) -> None:
        """Compare with the last call; the arguments are totals since any moment."""
        totals = used_seconds, sampled_seconds
        if self._totals_before is None or used_seconds < self._totals_before[0]:
            self._totals_before = totals
        used = used_seconds - self._totals_before[0]
        sampled = sampled_seconds - self._totals_before[1]
        if used >= _MIN_CPU_SECONDS_TO_JUDGE:
            self._totals_before = totals
            is_poor = sampled < _MIN_SAMPLED_SHARE * used
            self._poor_in_a_row = self._poor_in_a_row + 1 if is_poor else 0

    @property
    def is_poor(self) -> bool:
        # Once may be chance: when a child ends, all CPU time that it ever used is added at once.
        return self._poor_in_a_row > 1


class ProcessTreeFilter:
    """Passes on the records of some processes and of all that they start, and drops the others."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._members = {_KERNEL_PID, *pids}
        self._ended: set[int] = set()
        self._attr: pipe.EventAttr | None = None
        self._held: list[Record] = []
        """Records of a round that has not finished."""

    def add(self, pids: Iterable[int]) -> None:
        self._members.update(pids)

    def forget_ended(self) -> bool:
        """Forget processes that had ended at the last call too; return whether any still runs."""
        ended = self._members.difference(all_pids(), (_KERNEL_PID,))
        # Samples of those that have just ended are on their way.
        self._members -= ended & self._ended
        self._ended = ended
        return bool(self._members - ended - {_KERNEL_PID})

    def __call__(self, records: list[Record]) -> list[Record]:
        passed: list[Record] = []
        for record in records:
            self._held.append(record)
            if record.type == pipe.HEADER_ATTR:
                self._attr = self._attr or pipe.read_attr(record.data)
            elif record.type == pipe.FORK:
                self._add_child(record)
            elif record.type == pipe.FINISHED_ROUND:
                # Not earlier: a process may run on one CPU, and its FORK be in another's buffer.
                passed += filter(self._belongs, self._held)
                self._held.clear()
        return passed

    def _add_child(self, fork: Record) -> None:
        # perf itself makes FORK records without a time, of processes that run already.
        is_real = self._attr is not None and self._attr.time_of(fork) > 0
        parent = int.from_bytes(fork.data[12:16], "little")
        if is_real and parent in self._members:
            self._members.add(pipe.record_pid(fork.data))

    def _belongs(self, record: Record) -> bool:
        if record.type not in _RECORDS_OF_PROCESSES or self._attr is None:
            return True
        if record.type == pipe.SAMPLE:
            return self._attr.pid_and_time(record.data)[0] in self._members
        return pipe.record_pid(record.data) in self._members
