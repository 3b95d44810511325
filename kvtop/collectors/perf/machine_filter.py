"""Filters the records of ``perf record -a``, and notes which process has started which."""

from __future__ import annotations

import os
from collections import deque
from typing import NamedTuple

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import Record
from kvtop.linux.helpers import helper_pids
from kvtop.linux.procfs import INITIAL_PID_NAMESPACE, proc_link

_MAX_LOGGED = 100_000
"""The log is emptied about once a second."""
_LIFE_RECORDS = {pipe.COMM, pipe.EXIT, pipe.FORK, pipe.MMAP2}


class Fork(NamedTuple):
    """The start of a process, not of a thread."""

    time_ns: int
    child: int
    parent: int


class ProcessLog:
    """What perf has seen of processes, of which most may be too short-lived for a scan of /proc.

    Another thread may take entries from the left.
    """

    def __init__(self) -> None:
        self.forks: deque[Fork] = deque(maxlen=_MAX_LOGGED)
        self.sampled_pids: deque[int] = deque(maxlen=_MAX_LOGGED)


class MachineFilter:
    """Drops the samples of kvtop's own work, and the records that no sample needs.

    Those are the records of processes that start and end between two samples. In a storm of short
    processes, translating their mappings would cost kvtop more CPU time than the storm uses.
    """

    def __init__(self, log: ProcessLog) -> None:
        self._log = log
        self._own = {os.getpid()}
        self._attr: pipe.EventAttr | None = None
        self._held: list[Record] = []
        """The records of the current, unfinished round."""
        self._is_in_container = proc_link("self/ns/pid") != f"pid:[{INITIAL_PID_NAMESPACE}]"
        """There, all processes of the rest of the host have the PID 0."""

    def __call__(self, records: list[Record]) -> list[Record]:
        """Return the wanted records of all rounds that ``records`` completes."""
        forwarded: list[Record] = []
        for record in records:
            self._held.append(record)
            if record.type == pipe.HEADER_ATTR:
                self._attr = self._attr or pipe.read_attr(record.data)
            elif record.type == pipe.FINISHED_ROUND:
                # Filter only now: the records of one process are in the buffers of several CPUs.
                held, self._held = self._held, []
                forwarded += held if self._attr is None else self._wanted(held, self._attr)
        return forwarded

    def _wanted(self, records: list[Record], attr: pipe.EventAttr) -> list[Record]:
        pids = [_pid_of(record, attr) for record in records]
        forks, sampled, exited = list[Fork](), set[int](), set[int]()
        for record, pid in zip(records, pids, strict=True):
            if pid is None:
                continue
            if record.type == pipe.SAMPLE:
                sampled.add(pid)
            elif record.type == pipe.EXIT and pipe.is_process(record):
                exited.add(pid)
            # perf makes up a FORK record without a time for each process that is running already.
            elif record.type == pipe.FORK and pipe.is_process(record) and attr.time_of(record):
                forks.append(Fork(attr.time_of(record), pid, pipe.parent_pid(record)))
        self._note(sorted(forks), sampled)

        unneeded = ({fork.child for fork in forks} & exited) - sampled
        unneeded -= {fork.parent for fork in forks}  # A child begins with its parent's mappings.
        if self._is_in_container:
            unneeded.add(0)
        return [
            record
            for record, pid in zip(records, pids, strict=True)
            if pid not in unneeded and not (record.type == pipe.SAMPLE and pid in self._own)
        ]

    def _note(self, forks: list[Fork], sampled: set[int]) -> None:
        for fork in forks:
            if fork.parent in self._own:
                self._own.add(fork.child)
            else:
                self._own.discard(fork.child)
                self._log.forks.append(fork)
        self._own |= helper_pids()
        self._log.sampled_pids.extend(sampled - self._own)


def _pid_of(record: Record, attr: pipe.EventAttr) -> int | None:
    if record.type == pipe.SAMPLE:
        return attr.pid_and_time(record.data)[0]
    return pipe.record_pid(record.data) if record.type in _LIFE_RECORDS else None
