"""Turns perf's FORK, COMM and EXIT records into events, so that short-lived threads are seen."""

from __future__ import annotations

import struct
from math import inf
from time import thread_time

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.thread_names import ThreadNames, read_command
from kvtop.linux.exit_events import FailedExits
from kvtop.model.events import (
    Emit,
    LifeEvent,
    ThreadExit,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
)
from kvtop.util.bounded_dict import BoundedDict

MAX_STARTS_PER_SECOND = 500
"""Rate limit on reported thread starts, to bound kvtop's CPU time. Excess threads are not reported
at all."""
_MAX_RENAMES_PER_SECOND = 2 * MAX_STARTS_PER_SECOND
_MAX_CPU_SHARE_OF_COMMANDS = 0.05
"""Fraction of a core for reading and redacting command lines, which can take milliseconds each.
Once this budget is spent, an exec is reported without its arguments.
"""
_MAX_REMEMBERED = 4096
_SECONDS_TO_KEEP_STATUS = 3.0
"""How long an exit status is kept. This is long enough for the EXIT record to arrive, but too short
for the PID to be reused.
"""
_TASK_IDS = struct.Struct("=8xI4xII")  # FORK and EXIT: PID, TID, the parent's TID
_COMM_IDS = struct.Struct("=8xII")  # COMM and MMAP2: PID, TID
_RECORD_TYPES = pipe.FORK, pipe.COMM, pipe.EXIT, pipe.MMAP2


class LifeEvents:
    """Emits the thread starts, renames and exits in one perf stream. Always `close` it."""

    def __init__(self, emit: Emit) -> None:
        self._emit = emit
        self._names = ThreadNames()
        self._second = self._starts = self._renames = 0
        self._cpu_seconds_of_commands = 0.0
        self._left_out: set[int] = set()
        self._exited = BoundedDict[int, float](_MAX_REMEMBERED)
        """The time of each recent EXIT record, keyed by TID."""
        self._failed_exits = FailedExits()
        self._failed_exits.open()
        self._wait_statuses: dict[int, tuple[int, float]] = {}
        """The (wait status, time of reading) of each recently failed process, keyed by PID."""

    def close(self) -> None:
        """Stop listening for wait statuses."""
        self._failed_exits.close()

    def feed(self, records: list[Record], attr: EventAttr, now: float) -> None:
        """Emit the thread starts, renames and exits in a batch, ignoring synthesized records."""
        self._read_wait_statuses(now)
        timed = [
            (attr.time_of(record), record) for record in records if record.type in _RECORD_TYPES
        ]
        events = [
            self._event_of(record, time_ns / 1e9)
            for time_ns, record in sorted(timed)
            if time_ns and len(record.data) >= _TASK_IDS.size
        ]
        if any(events):
            self._emit(ThreadObservations(now, life_events=tuple(filter(None, events))))

    def _read_wait_statuses(self, now: float) -> None:
        known, oldest = self._wait_statuses.items(), now - _SECONDS_TO_KEEP_STATUS
        self._wait_statuses = {pid: entry for pid, entry in known if entry[1] > oldest}
        for pid, status in self._failed_exits.read().items():
            self._wait_statuses[pid] = status, now

    def _event_of(self, record: Record, time: float) -> LifeEvent | None:
        if int(time) > self._second:
            self._second, self._starts, self._renames = int(time), 0, 0
            self._cpu_seconds_of_commands = 0.0
        if record.type == pipe.COMM:
            return self._rename(record, time)
        if record.type == pipe.MMAP2:
            return self._elevation(record, time)
        pid, tid, parent = _TASK_IDS.unpack_from(record.data)
        self._exited.pop(tid, None)
        if record.type == pipe.EXIT:
            self._exited[tid] = time
            if tid in self._left_out:
                self._left_out.remove(tid)
                return None
            status, _ = self._wait_statuses.get(tid, (None, 0.0))
            return ThreadExit(time, pid, tid, status)
        self._starts += 1
        if self._starts > MAX_STARTS_PER_SECOND and len(self._left_out) < _MAX_REMEMBERED:
            self._left_out.add(tid)
            return None
        self._names.take(record)
        return ThreadStart(time, pid, tid, self._names.name(pid, tid), parent)

    def _rename(self, record: Record, time: float) -> ThreadRename | None:
        pid, tid = _COMM_IDS.unpack_from(record.data)
        self._exited.pop(tid, None)
        if tid in self._left_out or self._renames >= _MAX_RENAMES_PER_SECOND:
            return None
        self._renames += 1
        self._names.take(record)
        command = self._command(pid) if record.misc & pipe.MISC_EXEC else ""
        return ThreadRename(time, pid, tid, self._names.name(pid, tid), command)

    def _elevation(self, mapping: Record, time: float) -> ThreadRename | None:
        """Return an event if a mapping shows that its process has just gained privileges.

        In such an exec, the kernel ends the process's own perf events as if it had exited. That
        happens after the COMM record, and before the program is mapped.
        """
        pid, tid = _COMM_IDS.unpack_from(mapping.data)
        if time < self._exited.get(tid, inf):
            return None
        del self._exited[tid]
        return ThreadRename(time, pid, tid, self._names.name(pid, tid), gains_privileges=True)

    def _command(self, pid: int) -> str:
        if self._cpu_seconds_of_commands > _MAX_CPU_SHARE_OF_COMMANDS:
            return ""
        cpu_before = thread_time()
        command = read_command(pid)
        self._cpu_seconds_of_commands += thread_time() - cpu_before
        return command
