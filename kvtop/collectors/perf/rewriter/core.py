"""Rewrites perf record's stream before perf script reads it.

`Rewriter.feed` takes records and returns the bytes to forward. Most records pass unchanged, but:

- The call chains of blocked threads are inserted in time order, so that perf script symbolizes them
  (`CallchainNames`).
- Records that would mislead perf script are changed or dropped.
- Event names get a random marker. perf script prints symbols and paths verbatim, so a name with
  line breaks could imitate a sample of any process, but it cannot contain the marker.
- When perf has no more data, padding makes perf script flush the samples that it has buffered.
"""

from __future__ import annotations

import os
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterable
from math import inf

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.collectors.perf.rewriter.anonymous_code import AnonymousCode
from kvtop.collectors.perf.rewriter.callchains import CallchainNames
from kvtop.collectors.perf.rewriter.code_mappings import CodeMappings
from kvtop.collectors.perf.rewriter.exited_processes import ExitedProcesses
from kvtop.collectors.perf.rewriter.life_events import LifeEvents
from kvtop.collectors.perf.rewriter.raw_buffer import RawSampleBuffer
from kvtop.collectors.perf.rewriter.sample_unwinder import SampleUnwinder
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.perf.rewriter.synthetic_records import (
    ROUND,
    current_mappings,
    forget_mappings,
    padding,
    prefix_event_name,
    with_tagged_paths,
)
from kvtop.linux.open_broker import OpenBroker
from kvtop.linux.open_broker_worker import TAG_START
from kvtop.linux.procfs import live_task
from kvtop.symbols.perf_map import UNREADABLE_DIRECTORY
from kvtop.util.bounded_dict import BoundedDict

RecordFilter = Callable[[list[Record]], list[Record]]
"""A function that takes perf records and returns those to forward. It is called several times per
second, even without records."""
BYTES_HELD_BY_PERF_SCRIPT = 4096
_MARK_BYTES = 12
_POLL_INTERVAL = 0.25
_CALLCHAIN_POLL_INTERVAL = 1.0
_ATTACH_POLL_INTERVAL = 0.05
_MAX_TRACKED_EXECS = 4096
_MAX_TRACKED_FULL_COPIES = 4096
_RESERVED_DIRECTORIES = b"/proc/", f"{UNREADABLE_DIRECTORY}/".encode(), TAG_START.encode()
_COMM_IDS = struct.Struct("=II")  # the PID and TID with which a COMM record begins


def chain_filters(first: RecordFilter | None, second: RecordFilter | None) -> RecordFilter | None:
    """Return a filter that applies ``first`` and then ``second``. Either may be None."""
    if first is None or second is None:
        return first or second
    return lambda records: second(first(records))


class Rewriter:
    """Edits the records from perf record on their way to perf script, which symbolizes them.

    Times are monotonic seconds.
    """

    def __init__(
        self,
        substitutes: SubstituteFiles,
        window: RawSampleBuffer | None = None,
        filter: RecordFilter | None = None,
        callchains: CallchainNames | None = None,
        life_events: LifeEvents | None = None,
        code_mappings: CodeMappings | None = None,
    ) -> None:
        self.substitutes = substitutes
        self.broker: OpenBroker | None = None
        """What opens the mapped files for perf script, unless perf opens them itself."""
        self._window = window  # keeps the records for a perf.data file
        self._filter = filter
        self._callchains = callchains
        self._life_events = life_events
        self._code_mappings = code_mappings
        self.attr: EventAttr | None = None
        self.perf_version = ""
        self.sample_mark = ""
        """A random marker in the event names that distinguishes genuine samples from forged ones in
        perf script's output. Empty until perf has named its events."""

        self._added_mappings: list[Record] = []
        self._anonymous_code = AnonymousCode()
        self._exited_processes = ExitedProcesses()
        self.unwinder = SampleUnwinder()
        self._exec_time_ns = BoundedDict[int, int](_MAX_TRACKED_EXECS)
        self._perf_has_more = self._script_holds_samples = False

        self.copied = 0
        """The total size of all samples in bytes."""
        self.full_copy_times: deque[float] = deque(maxlen=_MAX_TRACKED_FULL_COPIES)
        """The timestamps, in seconds, of the latest samples that filled their stack copy."""
        self.throttled = 0
        self.forwarded = 0
        self.started: Counter[tuple[int, bool]] = Counter()
        """The number of threads or child processes started, keyed by (parent PID, is a process)."""
        self.exited = 0
        """The number of threads that have exited, in all processes."""
        self.records = 0
        """The number of the kernel's records that have arrived, of all kinds."""
        self.samples = 0
        """The number of SAMPLE records received, before filtering."""
        self._lost = {pipe.LOST: 0, pipe.LOST_SAMPLES: 0}
        """Two counts of lost records: the kernel's during the run (LOST), and perf's when it exits
        (LOST_SAMPLES).
        """

    @property
    def lost(self) -> int:
        """The number of lost records. The kernel does not say how many of them were samples."""
        return max(self._lost.values())

    def feed(self, records: list[Record], now: float) -> bytes:
        """Rewrite new records from perf record, and return the bytes to send to perf script now."""
        is_drained = not records
        if records:
            # perf ends each pass over its buffers with this record.
            self._perf_has_more = records[-1].type != pipe.FINISHED_ROUND
        self.records += len([record for record in records if record.type < pipe.FIRST_USER_TYPE])
        self.samples += len([record for record in records if record.type == pipe.SAMPLE])
        if self._filter is not None:
            records = self._filter(records)
        forwarded_before = self.forwarded
        output = self._rewrite(records, now)
        if self._life_events is not None and self.attr is not None:
            self._life_events.feed(records, self.attr, now)
        overdue = self._overdue_callchains(now, is_drained)
        output += overdue
        if overdue and not records:
            self._perf_has_more = False  # perf writes no FINISHED_ROUND if the targets never run.
        self._script_holds_samples |= self.forwarded > forwarded_before
        if self._script_holds_samples and not self._perf_has_more and self.attr is not None:
            # perf script prints a round's samples only at the end of the following round.
            output += ROUND + ROUND + padding(self.attr, BYTES_HELD_BY_PERF_SCRIPT)
            self._script_holds_samples = False
        return output

    def finish(self) -> bytes:
        """Return the remaining bytes for perf script, once perf record has exited."""
        return self._overdue_callchains(inf, is_drained=True)

    def timeout(self) -> float | None:
        """Return the seconds until `feed` must be called even without records, or None.

        None means that no such call is needed.
        """
        if self._added_mappings:
            return 0.0
        if self._callchains is not None and self._callchains.awaits_attach:
            return _ATTACH_POLL_INTERVAL
        if self._filter is not None:
            return _POLL_INTERVAL
        return None if self._callchains is None else _CALLCHAIN_POLL_INTERVAL

    def add_mappings(self, pid: int, now: float) -> None:
        """Send perf script a process's current mappings, in case perf has lost those records."""
        if self.attr is not None:
            # Backdate the records. perf script accepts a late record, but a record that arrives
            # early ends its round.
            self._added_mappings += current_mappings(pid, self.attr, int((now - 1) * 1e9))

    def _rewrite(self, records: list[Record], now: float) -> bytes:
        added, self._added_mappings = self._added_mappings, []
        parts: list[bytes] = []
        for mapping in added:
            self._insert_callchains(mapping, parts)
            self._forward(mapping, now, parts, is_resent=True)
        for record in records:
            self._insert_callchains(record, parts)
            self._forward(record, now, parts)
            for mapping in _mappings_that_perf_misses(record, self.attr):
                self._forward(mapping, now, parts)
            if record.type == pipe.EXIT and self.attr is not None:
                parts.append(self._exited_processes.add(record, self.attr))
        return b"".join(parts)

    def _insert_callchains(self, record: Record, parts: list[bytes]) -> None:
        callchains, attr = self._callchains, self.attr
        if callchains and callchains.has_unsent and attr and record.type < pipe.FIRST_USER_TYPE:
            parts.append(self._made_up(callchains.records_before(attr.time_of(record), attr)))

    def _overdue_callchains(self, due_by: float, is_drained: bool) -> bytes:
        if self._callchains is None or self.attr is None:
            return b""
        return self._made_up(self._callchains.overdue_records(due_by, self.attr, is_drained))

    def _made_up(self, samples: Iterable[Record]) -> bytes:
        data = b"".join(sample.data for sample in samples)
        self._script_holds_samples |= bool(data)
        return data

    def _forward(
        self, record: Record, now: float, parts: list[bytes], is_resent: bool = False
    ) -> None:
        attr = self.attr
        if record.type == pipe.SAMPLE:
            self._forward_sample(record, now, parts)
            return
        if _impersonates_substitute(record):
            return
        self.exited += record.type == pipe.EXIT
        if record.type == pipe.HEADER_ATTR:
            self.attr = attr or pipe.read_attr(record.data)
        elif record.type == pipe.HEADER_FEATURE:
            self.perf_version = self.perf_version or pipe.read_perf_version(record.data)
        elif record.type == pipe.THROTTLE:
            self.throttled += 1
        elif record.type in self._lost:
            self._lost[record.type] += pipe.lost_count(record)
        elif record.type == pipe.FORK:
            if self._is_fork_before_exec(record):
                return
        elif record.type == pipe.COMM and attr is not None:
            self._forget_mappings_at_exec(record, attr, now, parts)
        self._buffer(record, now)
        self._anonymous_code.update(record, attr)
        self.unwinder.update(record)
        if record.type == pipe.MMAP2 and attr is not None:
            record = self.substitutes.substitute(record, attr, is_resent)
        elif record.type == pipe.EVENT_UPDATE:
            record = self._mark_event(record)
        self._note_code(record)
        parts.append(self._with_tags(record))

    def _with_tags(self, record: Record) -> bytes:
        if record.type != pipe.MMAP2 or self.attr is None or self.broker is None:
            return record.data
        return with_tagged_paths(record.data, self.attr, self.broker.tagged)

    def _note_code(self, record: Record) -> None:
        if self._code_mappings is not None and self.attr is not None:
            self._code_mappings.update(record, self.attr)

    def _mark_event(self, record: Record) -> Record:
        mark = self.sample_mark or os.urandom(_MARK_BYTES).hex()
        marked = prefix_event_name(record, mark.encode())
        if marked is None:
            return record
        self.sample_mark = mark
        return marked

    def _forward_sample(self, record: Record, now: float, parts: list[bytes]) -> None:
        self.copied += len(record.data)
        unwound = self.unwinder.unwind(record.data, self.attr, now) if self.attr else None
        self._buffer(record._replace(data=unwound) if unwound else record, now)
        self.forwarded += 1
        if self.attr is not None and pipe.has_full_stack_copy(record.data, self.attr):
            self.full_copy_times.append(self.attr.time_of(record) / 10**9)
        if self.attr is None:
            parts.append(record.data)
        else:
            parts.append(unwound or self._anonymous_code.keep_leaf(record.data, self.attr))

    def _is_fork_before_exec(self, fork: Record) -> bool:
        """Count a FORK record, and return whether the new process's exec has already been seen.

        If so, the FORK arrived late, from another CPU's buffer. Forwarding it would make perf
        script forget everything that it knows about the process.
        """
        pid, is_process = pipe.record_pid(fork.data), pipe.is_process(fork)
        time_ns = 0 if self.attr is None else self.attr.time_of(fork)
        if self.attr is not None and not self.attr.is_made_up(fork):
            self.started[pipe.parent_pid(fork) if is_process else pid, is_process] += 1
        return is_process and time_ns < self._exec_time_ns.pop(pid, 0)

    def _forget_mappings_at_exec(
        self, comm: Record, attr: EventAttr, now: float, parts: list[bytes]
    ) -> None:
        if fork := forget_mappings(comm, attr):
            parts.append(self._buffer(pipe.as_record(fork), now))
            self._exec_time_ns[pipe.record_pid(comm.data)] = attr.time_of(comm)

    def _buffer(self, record: Record, now: float) -> bytes:
        if self._window is not None:
            self._window.keep(record, now)
        return record.data


def _impersonates_substitute(record: Record) -> bool:
    """Return whether a mapping's path could spoof a substitute file, a perf map or a tag.

    A process can only map such a path by mounting something over /proc, /dev or the root.
    """
    mapped = pipe.read_mmap2(record.data) if record.type == pipe.MMAP2 else None
    return mapped is not None and mapped.filename.startswith(_RESERVED_DIRECTORIES)


def _mappings_that_perf_misses(comm: Record, attr: EventAttr | None) -> Iterable[Record]:
    """Return the mappings of a process whose main thread exited before perf attached.

    perf misses these mappings, because it reads them only from the main thread. It still announces
    each existing thread, with a COMM record of time 0.
    """
    if comm.type != pipe.COMM or attr is None:
        return ()
    if len(comm.data) < pipe.HEAD.size + _COMM_IDS.size or not attr.is_made_up(comm):
        return ()
    pid, tid = _COMM_IDS.unpack_from(comm.data, pipe.HEAD.size)
    if pid != tid or live_task(pid) == str(pid):
        return ()
    return current_mappings(pid, attr, 0)
