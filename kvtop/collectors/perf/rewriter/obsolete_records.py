"""Finds perf's thread and mapping records that no later sample needs.

A thread-per-request server produces several such records for every request.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterator, Sequence

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import Record

_TASK = struct.Struct("=8xIIIIQ")
"""The layout of FORK and EXIT records: PID, parent's PID, TID, parent's TID, time."""
_KERNEL_ADDRESS = slice(8, 16)
"""The address field of a KSYMBOL record, which reports the loading or unloading of a BPF
program."""


def find_obsolete(old: Sequence[Record], recent: Sequence[Record]) -> Iterator[Record]:
    """Yield the metadata records in ``old`` that no buffered sample needs.

    ``old`` must predate every buffered sample. ``recent`` are the remaining metadata records.
    """
    ended = _ended_threads(old, recent)
    ended -= _needed_by_others(ended, [*old, *recent])
    symbols = {
        old_record.data[_KERNEL_ADDRESS]: old_record
        for old_record in old
        if old_record.type == pipe.KSYMBOL
    }
    for record in old:
        match record.type:
            case pipe.FORK | pipe.EXIT | pipe.COMM:
                is_obsolete = pipe.record_tid(record) in ended
            case pipe.MMAP2:
                is_obsolete = pipe.record_pid(record.data) in ended or _is_anonymous_data(record)
            case pipe.KSYMBOL:
                is_obsolete = symbols[record.data[_KERNEL_ADDRESS]] is not record
            case _:
                is_obsolete = record.type in (pipe.THROTTLE, pipe.UNTHROTTLE)
        if is_obsolete:
            yield record


def _ended_threads(old: Sequence[Record], recent: Sequence[Record]) -> set[int]:
    """Return the TIDs that exited in ``old`` and have not been reused since.

    Reuse is judged by timestamps, because a thread's EXIT record may arrive before its FORK.
    """
    exits = {tid: time for _, _, tid, _, time in _tasks(old, pipe.EXIT)}
    forks = _tasks([*old, *recent], pipe.FORK)
    return exits.keys() - {tid for _, _, tid, _, time in forks if time > exits.get(tid, time)}


def _needed_by_others(ended: set[int], records: Sequence[Record]) -> set[int]:
    """Return the ended threads from which live threads inherited their mappings or names."""
    needs = defaultdict[int, set[int]](set)
    for pid, parent_pid, tid, parent_tid, _ in _tasks(records, pipe.FORK):
        needs[tid].update((pid, parent_pid, parent_tid))
    for record in records:
        if record.type == pipe.COMM:
            needs[pipe.record_tid(record)].add(pipe.record_pid(record.data))
    needed: set[int] = set()
    unvisited = list(needs.keys() - ended)
    while unvisited:
        found = (needs[unvisited.pop()] & ended) - needed
        needed |= found
        unvisited += found
    return needed


def _tasks(records: Sequence[Record], kind: int) -> Iterator[tuple[int, ...]]:
    for record in records:
        if record.type == kind and len(record.data) >= _TASK.size:
            yield _TASK.unpack_from(record.data)


def _is_anonymous_data(record: Record) -> bool:
    """Return whether a record maps anonymous data, which has no file for perf to read.

    DWARF unwinding makes perf record such mappings.
    """
    mapped = pipe.read_mmap2(record.data) if record.misc & pipe.MISC_DATA else None
    return mapped is not None and mapped.filename == b"//anon"
