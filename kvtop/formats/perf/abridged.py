"""Abridges a perf.data with call chains, so that perf names each distinct address only once.

``perf script`` spends most of its time naming and printing the same addresses again and again. The
abridged copy has all records except the samples. In their place it has *queries*: copies of a
sample with a shorter call chain, which perf answers by printing them.

    sample                    queries
    thread 7: c < b < a       thread 7 (for its name), c, b, a
    thread 7: d < b < a       d
    thread 8: c < b < a       thread 8

The samples are then put together from the answers. perf alone decides what an address means. This
module only notices when that may change, as when a library is mapped, and then asks again.

Whatever is unusual or damaged raises `CannotAbridge`, and is left to perf to read in full.
"""

from __future__ import annotations

import os
import struct
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, filterfalse, islice, repeat
from operator import itemgetter, truediv
from typing import IO, Any, NamedTuple

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import PIPE_HEADER, EventAttr, PipeFormatError, PipeReader, Record
from kvtop.collectors.perf.rewriter.synthetic_records import (
    CONTEXT_KERNEL,
    CONTEXT_USER,
    FIRST_CONTEXT,
    ROUND,
    with_chain,
)
from kvtop.collectors.perf.script.frames import FrameParser, PrintedStack
from kvtop.collectors.perf.script.parser import MAX_PRINTED_FRAMES, ScriptParser
from kvtop.formats.perf.damage import samples_hidden_in
from kvtop.formats.perf.header import DataSection, read_attr_records
from kvtop.formats.perf.samples import SampleColumns, thread_of
from kvtop.linux.memfd import memfd_create
from kvtop.model.events import StackSample

_CHUNK_BYTES = 1 << 20
_MAX_BYTES_OUTSIDE_DATA = 64 << 20
"""Size limit for a file's header and features, which are copied into memory."""
_MAX_GROWTH = 4
"""A copy that gets this many times as large as the original would not save any time."""
_LINES_PER_BATCH = 20_000
"""How many frames get their source lines at once. They must fit in `SourceFrames`'s cache."""
_MAX_SORTED_INSERTS = 100
"""Inserting this many numbers into a sorted list takes about as long as sorting it again."""
_SAMPLES_PER_BATCH = 100_000
_EMPTY_SEGMENT = 1
"""The number of the segment without frames. Numbers start here, so that each is true."""
_NO_TIME = 0, 2**64 - 1
_NANOSECONDS_PER_SECOND = 10**9

_NEEDED_FIELDS = pipe.IP | pipe.TID | pipe.TIME
_UNWINDING_FIELDS = pipe.READ | pipe.BRANCH_STACK | pipe.REGS_USER | pipe.STACK_USER | pipe.AUX
"""Sample fields from which perf derives further frames or samples."""
_BPF_OUTPUT = 1, 10
"""The type and config of the event of ``--off-cpu``, which has its stacks in the raw data."""
_KNOWN_RECORDS = frozenset((*range(1, 22), 64, 66, 67, 68, 69, 73, 74, 78, 79, 80, 82, 84))
"""The types of records that hide no samples or frames, unlike compressed records, hardware traces
and deferred call chains (enum perf_event_type, and enum perf_user_event_type in libperf)."""
_CPU_MODE, _USER_MODE = 7, 2
_LOST_BY_FILTER = 1 << 15
"""PERF_RECORD_MISC_LOST_SAMPLES_BPF: the samples were dropped on purpose, by ``--filter``."""
_KERNEL_MARKER, _USER_MARKER = struct.pack("=Q", CONTEXT_KERNEL), struct.pack("=Q", CONTEXT_USER)
_KSYMBOL_RANGE = struct.Struct("=8xQI")
_MAPPED_RANGE = struct.Struct("=16xQQ")
_ATTR_PERIOD = struct.Struct("=24xq")


class CannotAbridge(Exception):
    """perf has to read the original file."""


class _MarkerInSegment(Exception):
    """A broken frame pointer gave a number that perf takes for a marker, not for an address."""


class _Event(NamedTuple):
    number: int
    attr: EventAttr
    read_fields: Callable[[bytes], tuple[Any, ...]]
    """Returns a sample's PID, TID, period (or b"") and the length of its call chain."""
    chain_offset: int
    """Where the call chain starts in a sample, or 0 if it has none."""
    fixed_period: int
    """The period of all samples, if they have no field for it."""


class _Segment(NamedTuple):
    """The innermost frame of a call chain in the kernel or the process, or that frame's callers.

    Most new chains differ from an earlier one only in the innermost frame.
    """

    queries: list[int]
    """The numbers of the queries for its addresses, the outermost first."""
    has_return_addresses: bool | None
    """None for a whole chain, which is asked as one query."""


class _AddressSpace:
    """What has been asked about the kernel or a process."""

    def __init__(self, context: int = CONTEXT_USER) -> None:
        self.context = context
        self.queries: dict[int, int] = {}
        """The number of the query for each address."""
        self._sorted: list[int] = []
        """The first keys of ``queries``, sorted. `forget` adds the others when it needs them."""
        self._forget_chains()

    def _forget_chains(self) -> None:
        # The numbers of the segments, and of the stacks for whole call chains, by their bytes.
        self.leaves, self.callers = {b"": _EMPTY_SEGMENT}, {b"": _EMPTY_SEGMENT}
        self.stacks: dict[bytes, int] = {}

    def forget(self, start: int, length: int) -> bool:
        """Forget a range of addresses, and return whether any of them was known."""
        new = list(islice(reversed(self.queries), len(self.queries) - len(self._sorted)))
        if len(new) > _MAX_SORTED_INSERTS:
            self._sorted = sorted(self._sorted + new)
        else:
            for address in new:
                insort(self._sorted, address)
        replaced = slice(*(bisect_left(self._sorted, edge) for edge in (start, start + length)))
        if not (addresses := self._sorted[replaced]):
            return False
        for address in addresses:
            del self.queries[address]
        del self._sorted[replaced]
        self._forget_chains()
        return True


class _Sample(NamedTuple):
    data: bytes
    attr: EventAttr
    time: int


class AbridgedFile:
    """The abridged copy of a perf.data, and the samples that were left out of it."""

    def __init__(self, copy: IO[bytes], max_bytes: int) -> None:
        self.file = copy
        self._bytes_left = max_bytes
        self._lost_samples = 0

        self._events: list[_Event] = []
        self._event_by_id: dict[bytes, _Event] = {}
        self._id_field = slice(0)
        """Where a sample has the ID of its event. It is empty if there is only one event."""
        self._identifier_bytes = 0

        self._kernel = _AddressSpace(CONTEXT_KERNEL)
        self._processes = defaultdict[int, _AddressSpace](_AddressSpace)
        self._without_main_thread: set[int] = set()
        """PIDs whose main thread has exited. perf may give their threads different mappings."""
        self._thread_queries = defaultdict[int, dict[tuple[int, int, int], int]](dict)
        """For each TID, the number of a query by PID, event and CPU mode."""

        self._query_times: list[float] = []
        self._segments = [_Segment([], False)] * (_EMPTY_SEGMENT + 1)
        self._stacks: list[tuple[int, int, int, int]] = []
        """The numbers of each distinct stack's segments, the outermost first."""
        self._samples = array("Q")
        """Four numbers for each sample: its time, period, thread's query and stack."""

    @classmethod
    @contextmanager
    def of(cls, original: IO[bytes]) -> Iterator[AbridgedFile]:
        """Abridge a file in memory. Raises CannotAbridge."""
        status = os.fstat(original.fileno())
        with _memory_file() as copy:
            abridged = cls(copy, _MAX_GROWTH * status.st_size + _CHUNK_BYTES)
            try:
                abridged._copy(original, status.st_size)
                copy.flush()
                # perf prints this time as "captured on", and reads only a file of its own user.
                os.utime(copy.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
                if status.st_uid != 0:
                    os.fchown(copy.fileno(), status.st_uid, -1)
            except (OSError, OverflowError, ValueError, struct.error, PipeFormatError) as error:
                raise CannotAbridge from error
            yield abridged

    @property
    def lost_share(self) -> float:
        """The fraction of the samples that the kernel dropped."""
        return self._lost_samples / (self._lost_samples + len(self._samples) // 4 or 1)

    def samples(
        self, answers: Sequence[StackSample], printed: Sequence[list[str]], parser: ScriptParser
    ) -> Iterator[SampleColumns]:
        """Yield the samples of the original file in batches, with stacks from ``parser``.

        ``answers`` and ``printed`` are what a `LineKeepingParser` made of perf's output for the
        copy. Raises CannotAbridge before the first batch if they do not match the queries.
        """
        if [answer.time for answer in answers] != self._query_times:
            raise CannotAbridge
        frames = self._frames_of_segments(answers, printed, parser.frames)
        stack_ids = [
            parser.stack_id([*frames[a], *frames[b], *frames[c], *frames[d]])
            for a, b, c, d in self._stacks
        ]
        thread_of_query = list(map(thread_of, answers))
        for start in range(0, len(self._samples), 4 * _SAMPLES_PER_BATCH):
            batch = self._samples[start : start + 4 * _SAMPLES_PER_BATCH]
            times, periods, threads, stacks = (batch[column::4] for column in range(4))
            yield SampleColumns(
                list(map(truediv, times, repeat(_NANOSECONDS_PER_SECOND))),
                list(map(thread_of_query.__getitem__, threads)),
                periods,
                list(map(stack_ids.__getitem__, stacks)),
            )

    def _frames_of_segments(
        self, answers: Sequence[StackSample], printed: Sequence[list[str]], parser: FrameParser
    ) -> list[list[int]]:
        frames_by_query = {}
        for kind in True, False, None:
            of_kind = (part.queries for part in self._segments if part.has_return_addresses is kind)
            asked = {query: answers[query] for query in dict.fromkeys(chain.from_iterable(of_kind))}
            distinct: dict[int, PrintedStack] = {}  # Many processes get the same answers.
            for answer in asked.values():
                if answer.stack not in distinct:
                    lines = printed[answer.stack]
                    callers = None if kind is None else kind * len(lines)
                    distinct[answer.stack] = PrintedStack(answer.pid, lines, callers)
            frames = dict(zip(distinct, _parsed(distinct.values(), parser), strict=True))
            frames_by_query[kind] = {query: frames[answer.stack] for query, answer in asked.items()}
        return [
            list(chain.from_iterable(map(frames_by_query[kind].__getitem__, queries)))
            for queries, kind in self._segments
        ]

    # The file

    def _copy(self, original: IO[bytes], size: int) -> None:
        original.seek(0)
        if original.read(len(PIPE_HEADER)) == PIPE_HEADER:
            self._write(PIPE_HEADER)
            self._copy_records(original, size - len(PIPE_HEADER))
            return
        data = DataSection.of(original)
        if data is None or data.end > size or size - data.size > _MAX_BYTES_OUTSIDE_DATA:
            raise CannotAbridge
        for record in read_attr_records(original):
            self._add_event(record)
        # Everything but the data keeps its offset. The new data goes after the end of the original,
        # and is followed by the table of the features again.
        original.seek(0)
        self._write(original.read(data.offset))
        original.seek(data.end)
        features = original.read(size - data.end)
        self.file.seek(data.end)
        self._write(features)
        offset = self.file.seek(size + -size % 8)
        original.seek(data.offset)
        self._copy_records(original, data.size)
        new_data = DataSection(offset, self.file.tell() - offset)
        self._write(features)
        new_data.write_to(self.file)

    def _copy_records(self, original: IO[bytes], size: int) -> None:
        for records in self._in_perfs_order(_split(original, size)):
            self._add_records(records)
            self._write(2 * ROUND)  # Now perf cannot move any later record before these.
        if not self._samples:
            raise CannotAbridge

    def _write(self, data: bytes) -> None:
        self._bytes_left -= self.file.write(data)
        if self._bytes_left < 0:
            raise CannotAbridge

    def _in_perfs_order(self, records: Iterable[Record]) -> Iterator[list[tuple[int, Record]]]:
        """Yield batches of (time, record), in the order in which perf would process them.

        Each CPU has its own buffer, so a file is only roughly sorted. At the end of a round, perf
        sorts out the records up to the latest time of the round before (util/ordered-events.c).
        Records without a time do not wait.
        """
        waiting: list[tuple[int, Record]] = []
        sorted_until = 0
        sample_time = struct.Struct("=24xQ").unpack_from
        for record in records:
            kind = record.type
            if kind == pipe.SAMPLE:
                waiting.append((sample_time(record.data, self._identifier_bytes)[0], record))
            elif kind not in _KNOWN_RECORDS or samples_hidden_in(record.data):
                raise CannotAbridge
            elif kind != pipe.FINISHED_ROUND:
                if (time := self._time_of(record)) in _NO_TIME:
                    self._add_other_record(record)
                else:
                    waiting.append((time, record))
            elif waiting:
                waiting.sort(key=itemgetter(0))
                ready = bisect_right(waiting, sorted_until, key=itemgetter(0))
                sorted_until = waiting[-1][0]
                yield waiting[:ready]
                del waiting[:ready]
        yield sorted(waiting, key=itemgetter(0))

    # Events

    def _add_event(self, record: bytes) -> None:
        attr = pipe.read_attr(record)
        if attr is None or not _is_plain(attr) or self._samples:
            raise CannotAbridge
        period = "q" if attr.sample_type & pipe.PERIOD else "0s"
        skipped = attr.period_offset - attr.pid_offset - 8
        fields = struct.Struct(f"={attr.pid_offset}xII{skipped}x{period}Q")
        chain_offset = fields.size if attr.sample_type & pipe.CALLCHAIN else 0
        (fixed_period,) = _ATTR_PERIOD.unpack_from(record)
        event = _Event(len(self._events), attr, fields.unpack_from, chain_offset, fixed_period)
        self._events.append(event)
        first = self._events[0].attr
        self._identifier_bytes = 8 if first.sample_type & pipe.IDENTIFIER else 0
        if event.number == 0:
            self._event_by_id[b""] = event
        elif attr.id_offset == first.id_offset != 0 and attr.pid_offset == first.pid_offset:
            self._id_field = slice(attr.id_offset, attr.id_offset + 8)
        else:
            raise CannotAbridge
        self._event_by_id |= {struct.pack("=Q", id_): event for id_ in pipe.event_ids(record)}

    def _time_of(self, record: Record) -> int:
        if record.type >= pipe.FIRST_USER_TYPE or not self._events:
            return 0
        # Only with an identifier, which comes last, can the events have different fields.
        identifier = record.data[-8:] if self._identifier_bytes else b""
        return self._event_by_id.get(identifier, self._events[0]).attr.time_of(record)

    # Records

    def _add_records(self, records: Iterable[tuple[int, Record]]) -> None:
        events, id_field = self._event_by_id, self._id_field
        thread_queries, processes = self._thread_queries, self._processes
        samples: list[int] = []
        for time, record in records:
            kind, misc, data = record
            if kind != pipe.SAMPLE:
                self._add_other_record(record)
                continue
            event = events.get(data[id_field])
            if event is None or not event.chain_offset:
                raise CannotAbridge
            number, attr, read_fields, chain_offset, fixed_period = event
            pid, tid, period, depth = read_fields(data)
            chain_end = chain_offset + 8 * depth
            if chain_end != len(data) and (chain_end > len(data) or samples_hidden_in(data)):
                raise CannotAbridge
            call_chain = data[chain_offset:chain_end]
            thread = thread_queries[tid].get((pid, number, misc))
            if thread is None:
                thread = self._ask(_Sample(data, attr, time), ())
                thread_queries[tid][pid, number, misc] = thread
            stack = processes[pid].stacks.get(call_chain)
            if stack is None:
                stack = self._add_stack(_Sample(data, attr, time), pid, call_chain)
            samples += time, fixed_period if period == b"" else period, thread, stack
        self._samples.fromlist(samples)

    def _add_stack(self, sample: _Sample, pid: int, call_chain: bytes) -> int:
        process, segments = self._processes[pid], None
        if pid not in self._without_main_thread:
            segments = self._split_chain(sample, process, call_chain)
            process.stacks[call_chain] = len(self._stacks)
        if segments is None:
            query = self._ask(sample, memoryview(call_chain).cast("Q"))
            self._segments.append(_Segment([query], None))
            segments = len(self._segments) - 1, _EMPTY_SEGMENT, _EMPTY_SEGMENT, _EMPTY_SEGMENT
        self._stacks.append(segments)
        return len(self._stacks) - 1

    def _split_chain(
        self, sample: _Sample, process: _AddressSpace, call_chain: bytes
    ) -> tuple[int, int, int, int] | None:
        """Return the numbers of a chain's segments, or None if perf has to see the whole chain."""
        kernel_part, _, in_process = call_chain.partition(_USER_MARKER)
        is_usual = kernel_part[:8] in (b"", _KERNEL_MARKER) and len(kernel_part) % 8 == 0
        if not is_usual or len(call_chain) > 8 * MAX_PRINTED_FRAMES:
            return None
        kernel, leaf, callers = self._kernel, in_process[:8], in_process[8:]
        kernel_leaf, kernel_callers = kernel_part[8:16], kernel_part[16:]
        try:
            return (
                process.callers.get(callers) or self._add_segment(sample, process, callers, False),
                process.leaves.get(leaf) or self._add_segment(sample, process, leaf, True),
                kernel.callers.get(kernel_callers)
                or self._add_segment(sample, kernel, kernel_callers, False),
                kernel.leaves.get(kernel_leaf)
                or self._add_segment(sample, kernel, kernel_leaf, True),
            )
        except _MarkerInSegment:
            return None

    def _add_segment(
        self, sample: _Sample, space: _AddressSpace, packed: bytes, is_leaf: bool
    ) -> int:
        """Ask about a segment's new addresses, and return its number."""
        addresses = memoryview(packed).cast("Q").tolist()
        for address in filterfalse(space.queries.__contains__, addresses):
            if address >= FIRST_CONTEXT:
                raise _MarkerInSegment
            space.queries[address] = self._ask(sample, (space.context, address))
        queries = list(map(space.queries.__getitem__, reversed(addresses)))
        number = (space.leaves if is_leaf else space.callers)[packed] = len(self._segments)
        self._segments.append(_Segment(queries, space is not self._kernel and not is_leaf))
        return number

    def _ask(self, sample: _Sample, call_chain: Sequence[int]) -> int:
        self._write(with_chain(sample.data, sample.attr, call_chain))
        self._query_times.append(sample.time / _NANOSECONDS_PER_SECOND)
        return len(self._query_times) - 1

    def _add_other_record(self, record: Record) -> None:
        """Copy a record, and forget the answers that it may change."""
        kind, misc, data = record
        if kind == pipe.LOST_SAMPLES:
            # perf would compare their number with that of the queries.
            self._lost_samples += 0 if misc & _LOST_BY_FILTER else pipe.lost_count(record)
            return
        self._write(data)
        pid, is_mapping = pipe.record_pid(data), kind in (pipe.MMAP, pipe.MMAP2)
        if is_mapping and misc & _CPU_MODE == _USER_MODE:
            self._processes[pid].forget(*_MAPPED_RANGE.unpack_from(data))
        elif kind == pipe.KSYMBOL:
            if self._kernel.forget(*_KSYMBOL_RANGE.unpack_from(data)):
                self._processes.clear()  # Their call chains lead into the kernel.
        elif is_mapping:
            self._kernel = _AddressSpace(CONTEXT_KERNEL)
            self._processes.clear()
        elif kind in (pipe.COMM, pipe.FORK, pipe.EXIT):
            self._thread_queries.pop(pipe.record_tid(record), None)
            if misc & pipe.MISC_EXEC if kind == pipe.COMM else pipe.is_process(record):
                self._processes.pop(pid, None)
                self._without_main_thread.discard(pid)
                if kind == pipe.EXIT:
                    self._without_main_thread.add(pid)
        elif kind == pipe.HEADER_ATTR:
            self._add_event(data)


def _parsed(stacks: Collection[PrintedStack], parser: FrameParser) -> Iterator[list[int]]:
    """Yield the frame IDs of each stack. The source lines are looked up in batches."""
    batch: list[PrintedStack] = []
    batch_lines = 0
    for number, stack in enumerate(stacks, 1):
        batch.append(stack)
        batch_lines += len(stack.lines)
        if batch_lines >= _LINES_PER_BATCH or number == len(stacks):
            parser.prefetch_blocking(batch)
            yield from (parser.parse(part.lines, part.pid, part.callers) for part in batch)
            batch, batch_lines = [], 0


def _is_plain(attr: EventAttr) -> bool:
    """Return whether an event's records have times, and its stacks are just call chains."""
    return (
        attr.sample_id_all
        and attr.sample_type & (_NEEDED_FIELDS | _UNWINDING_FIELDS) == _NEEDED_FIELDS
        and (attr.type, attr.config) != _BPF_OUTPUT
    )


def _split(file: IO[bytes], size: int) -> Iterator[Record]:
    """Return the records in the next ``size`` bytes of a file."""

    def batches() -> Iterator[list[Record]]:
        reader = PipeReader()
        reader.feed(PIPE_HEADER)
        for start in range(0, size, _CHUNK_BYTES):
            if not (records := reader.feed(file.read(min(_CHUNK_BYTES, size - start)))):
                raise CannotAbridge  # Collecting a huge record would take quadratic time.
            yield records
        if reader.has_partial_record:
            raise CannotAbridge

    return chain.from_iterable(batches())


@contextmanager
def _memory_file() -> Iterator[IO[bytes]]:
    try:
        file = os.fdopen(memfd_create("perf.data"), "w+b")
    except OSError as error:
        raise CannotAbridge from error
    try:
        yield file
    finally:
        with suppress(OSError):  # Closing repeats a write that has failed, as under ``ulimit -f``.
            file.close()
