"""Makes perf script free the mappings of processes that have exited.

perf script copies a parent's mappings for each child, which takes 30 kB or more, and keeps the copy
until the PID is reused. So some time after a process has exited, its PID is announced again, as
that of a process without mappings.
"""

from __future__ import annotations

import struct
from collections import OrderedDict

from msgspec import Struct, field

from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.perf.rewriter.synthetic_records import empty_task
from kvtop.linux.procfs import can_be_sampled

KEPT_NANOSECONDS = 5 * 10**9
"""How long a process is kept after its exit. Its last samples may still be in another CPU's buffer,
and the stacks of its blocked threads are inserted over a second late."""
MAX_KEPT_PROCESSES = 1024
"""How many exited processes are kept. This limit takes over in a fork storm."""
_TASK_IDS = struct.Struct("=8xi4xi")  # an EXIT record's PID and TID


class _Exits(Struct):
    latest_ns: int = 0
    tids: set[int] = field(default_factory=set)


class ExitedProcesses:
    """Tracks the exits in one perf stream."""

    def __init__(self) -> None:
        self._exits_by_pid = OrderedDict[int, _Exits]()
        """The processes in which threads have exited, ordered by their latest exit."""

    def add(self, exit_record: Record, attr: EventAttr) -> bytes:
        """Note an EXIT record, and return the records that free earlier processes."""
        if len(exit_record.data) < _TASK_IDS.size:
            return b""
        pid, tid = _TASK_IDS.unpack_from(exit_record.data)
        if pid <= 0:  # The process is outside of kvtop's PID namespace.
            return b""
        exits = self._exits_by_pid.setdefault(pid, _Exits())
        self._exits_by_pid.move_to_end(pid)
        exits.latest_ns = attr.time_of(exit_record)
        exits.tids.add(tid)
        return self._free_oldest(exits.latest_ns, attr)

    def _free_oldest(self, now_ns: int, attr: EventAttr) -> bytes:
        records: list[bytes] = []
        while True:
            pid, exits = next(iter(self._exits_by_pid.items()))
            is_recent = now_ns - exits.latest_ns < KEPT_NANOSECONDS
            if is_recent and len(self._exits_by_pid) <= MAX_KEPT_PROCESSES:
                return b"".join(records)
            del self._exits_by_pid[pid]
            if can_be_sampled(pid):  # Only some threads have exited, or the PID was reused.
                continue
            # All threads refer to the mappings. A new thread takes them from its main thread.
            time_ns = max(now_ns, exits.latest_ns)
            records += [empty_task(pid, tid, time_ns, attr) for tid in (pid, *exits.tids - {pid})]
