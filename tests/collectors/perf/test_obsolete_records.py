"""Which of perf's records about threads and mappings are kept for a perf.data."""

from __future__ import annotations

import struct

import pytest

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import Record
from kvtop.collectors.perf.rewriter.obsolete_records import find_obsolete
from kvtop.collectors.perf.rewriter.raw_buffer import RawSampleBuffer

PID, CHILD = 7, 8


def record(kind: int, body: bytes, misc: int = 0) -> Record:
    return Record(kind, misc, pipe.HEAD.pack(kind, misc, 8 + len(body)) + body)


def fork(tid: int, time: int, parent: int = PID, pid: int = PID) -> Record:
    return record(pipe.FORK, struct.pack("=IIIIQ", pid, PID, tid, parent, time))


def exit_of(tid: int, time: int, pid: int = PID) -> Record:
    return record(pipe.EXIT, struct.pack("=IIIIQ", pid, 1, tid, 1, time))


def mapping(name: bytes, misc: int = 0) -> Record:
    ids = struct.pack("=II", PID, PID).ljust(pipe.MMAP2_BODY.size, b"\0")
    return record(pipe.MMAP2, ids + name + b"\0", misc)


def obsolete(*old: Record, recent: tuple[Record, ...] = ()) -> tuple[Record, ...]:
    return tuple(find_obsolete(old, recent))


def test_a_thread_that_has_exited_is_obsolete_even_if_its_exit_arrived_first() -> None:
    life = exit_of(9, 2), fork(9, 1), record(pipe.COMM, struct.pack("=II8s", PID, 9, b"worker"))
    assert obsolete(mapping(b"/bin/x"), *life) == life


def test_a_thread_whose_exit_is_recent_is_kept() -> None:
    assert obsolete(fork(9, 1), recent=(exit_of(9, 2),)) == ()


def test_a_reused_tid_is_kept() -> None:
    assert obsolete(fork(9, 1), exit_of(9, 2), recent=(fork(9, 3),)) == ()


def test_the_threads_from_which_a_live_one_has_its_name_are_kept() -> None:
    ancestors = fork(9, 1), fork(10, 2, parent=9), exit_of(9, 3), exit_of(10, 5)
    assert obsolete(*ancestors, fork(11, 4, parent=10)) == ()


def test_the_mappings_that_a_daemon_has_from_its_exited_parent_are_kept() -> None:
    assert obsolete(mapping(b"/bin/x"), fork(CHILD, 1, pid=CHILD), exit_of(PID, 2)) == ()


def test_of_anonymous_memory_only_code_is_kept() -> None:
    data = mapping(b"//anon", pipe.MISC_DATA)
    assert obsolete(data, mapping(b"//anon"), mapping(b"/bin/x", pipe.MISC_DATA)) == (data,)


def test_only_the_last_kernel_symbol_at_an_address_is_kept() -> None:
    first, other, last = (record(pipe.KSYMBOL, struct.pack("=QQ", n % 2, n)) for n in range(3))
    assert obsolete(first, other, last) == (first,)


def test_the_buffer_levels_off_on_a_server_with_a_thread_for_each_request() -> None:
    buffer, sizes = RawSampleBuffer(), []
    for second in range(30 * 60):
        for tid in range(1000 + 10 * second, 1010 + 10 * second):
            for perf_record in (
                fork(tid, second),
                mapping(b"//anon", pipe.MISC_DATA),
                exit_of(tid, second),
            ):
                buffer.keep(perf_record, second)
        buffer.keep(record(pipe.SAMPLE, bytes(8)), second)
        sizes.append(buffer.size)
    assert max(sizes[12 * 60 :]) < 1.05 * max(sizes[: 12 * 60])


@pytest.mark.live
def test_a_fork_storm_shortens_the_window_and_keeps_the_mappings_of_the_parent() -> None:
    buffer, largest = RawSampleBuffer(), 0
    buffer.keep(code := mapping(b"/bin/x"), 0)
    for second in range(30):
        for pid in range(1000 + 4000 * second, 5000 + 4000 * second):
            buffer.keep(fork(pid, second, pid=pid), second)
            buffer.keep(exit_of(pid, second, pid=pid), second)
        buffer.keep(record(pipe.SAMPLE, bytes(8)), second)
        largest = max(largest, len(buffer._metadata))
    assert largest < 150_000 and buffer.dropped
    assert buffer._metadata[0] == (0, code)
