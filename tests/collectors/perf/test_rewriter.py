"""What is passed on to perf script when: names before the samples that need them."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.perf.pipe import (
    COMM,
    FORK,
    LOST,
    LOST_SAMPLES,
    MISC_EXEC,
    PIPE_HEADER,
    SAMPLE,
    PipeReader,
    Record,
    as_record,
    read_mmap2,
)
from kvtop.collectors.perf.rewriter import Rewriter
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.collectors.perf.synthetic_records import ROUND
from tests.collectors.perf.test_jit import ATTR, HEADER, event, load, mmap2


@pytest.fixture
def rewriter() -> Iterator[Rewriter]:
    substitutes = SubstituteFiles()
    made = Rewriter(substitutes)
    made.attr = ATTR
    yield made
    made.dumps.close()
    substitutes.close()


def sample(time_ns: int) -> Record:
    return event(SAMPLE, struct.pack("=IIQ", 7, 7, time_ns))


def give(rewriter: Rewriter, *records: Record, now: float) -> list[str | int]:
    """What is passed on when these arrive, samples by their time."""
    passed: list[str | int] = []
    for record in PipeReader().feed(PIPE_HEADER + rewriter.feed(list(records), now)):
        mapped = read_mmap2(record.data)
        if record.type == SAMPLE:
            passed.append(ATTR.time_of(record))
        else:
            passed.append(Path(os.fsdecode(mapped.filename)).name if mapped else "round")
    return ["name" if isinstance(one, str) and one.isdigit() else one for one in passed]


def test_samples_wait_for_the_names_of_a_young_dump(rewriter: Rewriter, tmp_path: Path) -> None:
    dump = tmp_path / "jit-7.dump"
    dump.write_bytes(HEADER)
    found = mmap2(os.getpid(), os.fsencode(dump))
    assert give(rewriter, sample(1), now=100) == [1]
    assert give(rewriter, sample(2), found, sample(5), now=100) == [2, "jit-7.dump"]
    assert give(rewriter, sample(6), now=100) == []
    assert rewriter.forwarded == 2
    dump.write_bytes(HEADER + load(b"py::f:/x.py", time=4))
    assert give(rewriter, sample(7), now=100.2) == ["name", 5, 6]
    # Once it is not young any more, and nothing was compiled of late, nothing waits.
    with dump.open("ab") as file:
        file.write(load(b"py::g:/x.py", 0x9000, time=8))
    assert give(rewriter, now=104.9) == [7]
    assert give(rewriter, sample(8), now=105.5) == []
    assert give(rewriter, sample(9), now=106.5) == ["name", 8, 9]


def test_lost_samples_count_as_those_do_that_are_passed_on(rewriter: Rewriter) -> None:
    give(rewriter, sample(1), event(LOST_SAMPLES, struct.pack("=Q", 3)), now=100)
    assert rewriter.lost == 3
    rewriter.set_downsampling(2)
    for now in range(101, 111):
        give(rewriter, event(LOST_SAMPLES, struct.pack("=Q", 1)), now=now)
    assert rewriter.lost == 8


def test_a_loss_is_counted_once_and_only_the_part_of_what_is_looked_at(rewriter: Rewriter) -> None:
    def lost(count: int) -> Record:
        return event(LOST, struct.pack("=QQ", 1, count))

    give(rewriter, *[sample(at) for at in range(9)], lost(20), now=1)
    give(rewriter, event(LOST_SAMPLES, struct.pack("=Q", 20)), now=2)
    assert rewriter.lost == 20, "perf repeats at its end what the kernel said"
    substitutes = SubstituteFiles()
    one_of_four = Rewriter(substitutes, filter=lambda records: [r for r in records if r != other])
    other = sample(2)
    give(one_of_four, *[sample(1)] * 24, *[other] * 75, lost(100), now=1)
    assert one_of_four.lost == 25
    substitutes.close()


def test_what_has_waited_long_enough_comes_with_the_names(
    rewriter: Rewriter, tmp_path: Path
) -> None:
    """No name sooner than its time: perf script would take that for the time of the stream."""
    dump = tmp_path / "jit-7.dump"
    loads = [load(b"py::f:/x.py", at * 4096, at) for at in (4, 6, 6, 9)]
    dump.write_bytes(HEADER + b"".join(loads))
    records = [
        mmap2(os.getpid(), os.fsencode(dump)),
        sample(3),
        sample(5),
        as_record(ROUND),
        sample(6),
    ]
    assert give(rewriter, *records, now=1) == ["jit-7.dump"]
    assert give(rewriter, now=60) == [3, "name", 5, "round", "name", "name", 6]
    assert give(rewriter, sample(10), now=120) == ["name", 10]


def test_a_fork_read_after_the_exec_that_followed_it_is_left_out(rewriter: Rewriter) -> None:
    def fork(pid: int, tid: int, time_ns: int) -> Record:
        body = struct.pack("=IIIIQ", pid, 6, tid, 6, time_ns)
        return event(FORK, body + ATTR.sample_id(pid, tid, time_ns))

    run = struct.pack("=II16s", 7, 7, b"python") + ATTR.sample_id(7, 7, 20)
    passed = rewriter.feed([event(COMM, run, MISC_EXEC), fork(7, 7, 10), fork(8, 8, 10)], 0.0)
    kinds = [record.type for record in PipeReader().feed(PIPE_HEADER + passed)]
    # The first is kvtop's own, which makes perf begin anew.
    assert kinds == [FORK, COMM, FORK]
    assert rewriter.feed([fork(7, 7, 30)], 0.0)


def test_threads_and_processes_are_counted_by_who_starts_them(rewriter: Rewriter) -> None:
    pairs = ((7, 71), (7, 72), (8, 81), (9, 9))
    rewriter.feed([event(FORK, struct.pack("=IIIIQ", p, 6, t, 6, 1)) for p, t in pairs], 0.0)
    assert rewriter.started == {(7, False): 2, (8, False): 1, (6, True): 1}
