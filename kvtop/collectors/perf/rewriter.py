"""Changes perf record's stream before perf script reads it; does no I/O and reads no clock.

`Rewriter.feed` takes records and returns the bytes to pass on. Most records go on as they are.

- The names of run-time compiled functions are inserted: each before the first record that was made
  after the compilation. A compiler writes them late, so all records wait a moment if functions are
  being compiled.
- What would mislead perf script is changed or left out.
- Events get a random mark in their names. perf script prints symbols and paths as they are, so one
  with line breaks can imitate a sample of any process; but it cannot contain the mark.
- If perf has nothing more for now, padding makes perf script print the samples that it holds back.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from random import randrange

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.jit.injector import JitDumps, mappings
from kvtop.collectors.perf.pipe import EventAttr, Record, trim_stack
from kvtop.collectors.perf.raw_buffer import RawSampleBuffer
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.collectors.perf.synthetic_records import (
    ROUND,
    forget_mappings,
    padding,
    prefix_event_name,
)
from kvtop.events import StackSample

RecordFilter = Callable[[list[Record]], list[Record]]
"""Returns the records to pass on; called several times a second, also without records."""
BYTES_HELD_BY_PERF_SCRIPT = 4096
_MARK_BYTES = 12
_POLL_INTERVAL = 0.25
_SECONDS_UNTIL_NAMES_COME = 0.1
"""Twice the interval at which kvtop's own programs write names."""


class Rewriter:
    """Turns perf record's records into bytes for perf script. Times are monotonic seconds."""

    def __init__(
        self,
        substitutes: SubstituteFiles,
        window: RawSampleBuffer | None = None,
        filter: RecordFilter | None = None,
    ) -> None:
        self._substitutes = substitutes
        self._window = window  # keeps the records for a perf.data file
        self._filter = filter
        self.attr: EventAttr | None = None
        self.perf_version = ""
        self.sample_mark = ""
        """Text that perf script prints in each genuine sample, once perf has named its events."""
        self.downsampler = Downsampler()
        self._newest_sample: Record | None = None

        self._held: deque[tuple[float, Record]] = deque()
        """Records that were not passed on yet, with the time of their arrival."""
        self.dumps = JitDumps(substitutes.jit)
        self._known_dumps = 0
        self._next_poll_at = 0.0
        self._compiling_until = 0.0
        """Until then functions are expected, as a dump or a function has just been found."""
        self._names: list[tuple[int, bytes]] = []
        """A heap of functions compiled after the last record: time (ns) and mapping record."""
        self._exec_time_ns: dict[int, int] = {}
        """When each process last ran another program (exec)."""
        self._perf_has_more = self._script_holds_samples = False

        self.copied = 0
        """Bytes of all samples."""
        self.throttled = 0
        self.forwarded = 0
        self.started: Counter[tuple[int, bool]] = Counter()
        """How many threads each process started; with True, how many child processes."""
        self._samples_read = 0
        self._lost = {pipe.LOST: 0.0, pipe.LOST_SAMPLES: 0.0}
        """Lost samples, as the kernel counts them while perf runs, and as perf does at its end."""

    @property
    def lost(self) -> int:
        """Estimate how many of the lost samples the filter would have passed on."""
        passed = (self.downsampler.seen + 1) / (self._samples_read + 1)
        return round(max(self._lost.values()) * min(1.0, passed))

    def feed(self, records: list[Record], now: float) -> bytes:
        """Take new records; return the bytes to pass on now."""
        if records:
            # perf ends each look at its buffers with this.
            self._perf_has_more = records[-1].type != pipe.FINISHED_ROUND
        self._samples_read += sum(record.type == pipe.SAMPLE for record in records)
        if self._filter is not None:
            records = self._filter(records)
        self._held.extend((now, record) for record in records)
        forwarded_before = self.forwarded
        output = self._release(now)
        self._script_holds_samples |= self.forwarded > forwarded_before
        is_idle = not self._perf_has_more and not self._held
        if self._script_holds_samples and is_idle and self.attr is not None:
            # perf script puts a round's samples out at the end of the next round.
            output += ROUND + ROUND + padding(self.attr, BYTES_HELD_BY_PERF_SCRIPT)
            self._script_holds_samples = False
        return output

    def timeout(self, now: float) -> float | None:
        """Seconds after which `feed` has something to do without records; None for never."""
        if self._held:
            return max(0.0, self._held[0][0] + _SECONDS_UNTIL_NAMES_COME - now)
        return _POLL_INTERVAL if self.dumps.pids or self._filter is not None else None

    def set_downsampling(self, every: int) -> None:
        """Pass on only one in so many samples from now on."""
        if every != self.downsampler.every and self.attr is not None and self._newest_sample:
            self.downsampler.set(every, self.attr.time_of(self._newest_sample) / 1e9)

    def add_mappings(self, pid: int, now: float) -> None:
        """Tell perf script what a process maps: perf may have lost the records of that."""
        self.dumps.look((pid,))
        if self.attr is not None:
            # perf script takes what is late as it comes; what is early would end its portion.
            records = mappings(pid, self.attr, int((now - 1) * 1e9))
            self._held.extend((now, record) for record in records)

    def _release(self, now: float) -> bytes:
        """Return the records that need not wait any more, with the names that come before them."""
        self._notice_new_dump(now)
        waits_for_names = now < self._compiling_until
        if now >= self._next_poll_at or (waits_for_names and self._has_due(now)):
            self._poll_dumps(now)
        parts: list[bytes] = []
        while self._has_due(now):
            _, record = self._held.popleft()
            self._insert_names(record, now, parts)
            self._pass_on(record, now, parts)
            if self._notice_new_dump(now):
                self._poll_dumps(now)
        return b"".join(parts)

    def _has_due(self, now: float) -> bool:
        """Whether the oldest record has waited as long as it must."""
        seconds = _SECONDS_UNTIL_NAMES_COME if now < self._compiling_until else 0.0
        return bool(self._held) and now - self._held[0][0] >= seconds

    def _notice_new_dump(self, now: float) -> bool:
        if self.dumps.opened == self._known_dumps:
            return False
        self._known_dumps = self.dumps.opened
        self._compiling_until = now + 5.0
        return True

    def _poll_dumps(self, now: float) -> None:
        if self.attr is not None:
            self._next_poll_at = now + _POLL_INTERVAL
            for name in self.dumps.poll(self.attr):
                heappush(self._names, name)
                self._compiling_until = max(self._compiling_until, now + 1.0)

    def _insert_names(self, record: Record, now: float, parts: list[bytes]) -> None:
        """Add the names of functions to ``parts`` that were compiled before the record was made.

        They must not come earlier: perf script sorts by time, in portions, and a record whose time
        is ahead of the stream ends a portion too early.
        """
        if not self._names or self.attr is None or record.type >= pipe.FIRST_USER_TYPE:
            return
        time_ns = self.attr.time_of(record)
        while self._names and self._names[0][0] <= time_ns:
            parts.append(self._keep(pipe.as_record(heappop(self._names)[1]), now))

    def _pass_on(self, record: Record, now: float, parts: list[bytes]) -> None:
        """Add a record to ``parts``, changed if it would mislead perf script, or drop it."""
        attr = self.attr
        if record.type == pipe.SAMPLE:
            self._pass_sample(record, now, parts)
            return
        if not self.dumps.passes(record):
            return
        if record.type == pipe.HEADER_ATTR:
            self.attr = attr or pipe.read_attr(record.data)
        elif record.type == pipe.HEADER_FEATURE:
            self.perf_version = self.perf_version or pipe.read_perf_version(record.data)
        elif record.type == pipe.THROTTLE:
            self.throttled += 1
        elif record.type in self._lost:
            self._lost[record.type] += pipe.lost_count(record) / self.downsampler.every
        elif record.type == pipe.FORK:
            if self._is_fork_before_exec(record):
                return
        elif record.type == pipe.COMM and attr is not None:
            self._forget_mappings_at_exec(record, attr, now, parts)
        self._keep(record, now)
        if record.type == pipe.MMAP2 and attr is not None:
            record = self._substitutes.substitute(record, attr)
        elif record.type == pipe.EVENT_UPDATE:
            record = self._mark_event(record)
        parts.append(record.data)

    def _mark_event(self, record: Record) -> Record:
        mark = self.sample_mark or os.urandom(_MARK_BYTES).hex()
        marked = prefix_event_name(record, mark.encode())
        if marked is None:
            return record
        self.sample_mark = mark
        return marked

    def _pass_sample(self, record: Record, now: float, parts: list[bytes]) -> None:
        self._newest_sample = record
        if self.attr is not None and self.dumps.pids:
            code = self.dumps.code_of(self.attr.pid_and_time(record.data)[0])
            if code:
                record = record._replace(data=trim_stack(record.data, self.attr, code))
        self.copied += len(record.data)
        self._keep(record, now)
        if self.downsampler.passes():
            self.forwarded += 1
            parts.append(record.data)

    def _is_fork_before_exec(self, fork: Record) -> bool:
        """Count a start; return whether a process has run another program since it was started.

        Such a record came late, from another CPU's buffer: perf script would forget all that it
        knows of the process.
        """
        pid = pipe.record_pid(fork.data)
        if not pipe.is_process(fork):
            self.started[pid, False] += 1
            return False
        self.started[int.from_bytes(fork.data[12:16], "little"), True] += 1
        exec_ns = self._exec_time_ns.pop(pid, 0)
        return self.attr is not None and self.attr.time_of(fork) < exec_ns

    def _forget_mappings_at_exec(
        self, comm: Record, attr: EventAttr, now: float, parts: list[bytes]
    ) -> None:
        if fork := forget_mappings(comm, attr):
            parts.append(self._keep(pipe.as_record(fork), now))
            if len(self._exec_time_ns) >= 4096:
                # The oldest: a record is never so late that it would be missed.
                del self._exec_time_ns[next(iter(self._exec_time_ns))]
            self._exec_time_ns[pipe.record_pid(comm.data)] = attr.time_of(comm)

    def _keep(self, record: Record, now: float) -> bytes:
        if self._window is not None:
            self._window.keep(record, now)
        return record.data


class Downsampler:
    """Passes one in ``every`` samples, chosen at random, which counts for all of them.

    So perf script takes less CPU time, if the targets lack that.
    """

    def __init__(self) -> None:
        self.every = 1
        self.seen = 0
        self._seen_before = 0
        self._chosen = 0
        self._steps: list[tuple[float, int]] = [(0.0, 1)]
        """Pairs of a time and of the ``every`` that applies from then on."""

    def set(self, every: int, since: float) -> None:
        """Pass one in so many of the samples after ``since``, monotonic seconds."""
        self.every = every
        self._steps = [*self._steps[-100:], (since, every)]

    def has_many(self, seconds: float) -> bool:
        """Whether there are so many samples that it pays; call it every so many ``seconds``."""
        rate, self._seen_before = (self.seen - self._seen_before) / seconds, self.seen
        return rate >= (50 if self.every > 1 else 100)

    def passes(self) -> bool:
        index = self.seen % self.every
        self.seen += 1
        if index == 0:
            self._chosen = randrange(self.every)
        return index == self._chosen

    def weigh(self, samples: Iterable[StackSample]) -> list[StackSample]:
        """Repeat each sample as often as it counts."""
        if len(self._steps) == 1:
            return list(samples)
        weighted = []
        for sample in samples:
            step_index = bisect_right(self._steps, sample.time, key=lambda step: step[0]) - 1
            weighted += [sample] * self._steps[max(0, step_index)][1]
        return weighted
