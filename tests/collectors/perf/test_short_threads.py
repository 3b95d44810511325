"""Threads that end before perf would sample them are seen all the same."""

from __future__ import annotations

import os
import struct
from collections import Counter
from pathlib import Path

import pytest

from kvtop.collectors.perf.pipe import FORK, SAMPLE, Record, as_record
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.short_threads import Coverage, ProcessTreeFilter
from kvtop.collectors.perf.synthetic_records import ROUND
from kvtop.events import Health
from kvtop.linux.permissions import has_unlimited_mlock, may_sample_machine
from tests.collectors.helpers import SPIN, Heard, compiled, needs_perf, processes, running, until
from tests.collectors.perf.test_jit import ATTR, event
from tests.faults.helpers import put_before_perf

NEEDS_RIGHTS = pytest.mark.skipif(
    not (may_sample_machine() and has_unlimited_mlock()),
    reason="needs the right to sample all CPUs",
)


def test_samples_that_stand_for_too_little_cpu_time_are_noticed() -> None:
    coverage = Coverage()
    for used, sampled, poor in (
        (5.0, 0.0, False),
        (6.0, 0.9, False),
        (6.1, 0.9, False),
        # A child has ended that perf did not follow.
        (99.0, 1.9, False),
        (100.0, 2.9, False),
        (101.0, 3.0, False),
        (102.0, 3.1, True),
    ):
        coverage.add(used, sampled)
        assert coverage.is_poor == poor, used


def test_records_of_other_processes_are_dropped() -> None:
    def fork(pid: int, parent: int, time_ns: int) -> Record:
        body = struct.pack("=IIIIQ", pid, parent, pid, parent, time_ns)
        return event(FORK, body + ATTR.sample_id(pid, pid, time_ns))

    def sample(pid: int) -> Record:
        return event(SAMPLE, struct.pack("=IIQ", pid, pid, 9))

    tree_filter = ProcessTreeFilter([os.getpid()])
    tree_filter._attr = ATTR
    mine, end = os.getpid(), as_record(ROUND)
    # 70 was there before perf and is not followed; 72 ran before another CPU told who started it.
    records = [sample(mine), sample(71), sample(72), fork(70, mine, 0), fork(71, 1, 5)]
    assert tree_filter(records) == []
    assert tree_filter([fork(72, mine, 6), sample(70), end]) == [
        sample(mine),
        sample(72),
        fork(72, mine, 6),
        end,
    ]
    assert tree_filter.forget_ended()
    assert not ProcessTreeFilter([1 << 30]).forget_ended()


@pytest.mark.e2e
@needs_perf
@NEEDS_RIGHTS
async def test_a_thread_for_each_piece_of_work(tmp_path: Path) -> None:
    """Each runs for less than lies between two samples, first in one function, then another."""
    heard = Heard()

    with processes([str(compiled(tmp_path, "short_threads.c", "-pthread"))]) as (program,):
        record = PerfRecord(heard.table, [program.pid], 299, call_graph="fp")
        record._may_sample_all_cpus = False
        async with running(record, heard.events.append):
            await until(lambda: any("too short-lived" in one.reason for one in heard.statuses))
            record._may_sample_all_cpus = True
            await until(lambda: len(heard.samples) >= 250)
            program.kill()
            program.wait()
            await until(record.given_up.is_set)
    found = Counter(name for sample in heard.samples for name in heard.symbols(sample))
    # Four standard deviations.
    assert found["light"] / (found["light"] + found["heavy"]) == pytest.approx(0.3, abs=0.12)


REFUSED = """
import os, sys
if "-a" in sys.argv:
    sys.exit("Error: Permission denied")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""


@pytest.mark.e2e
@needs_perf
@NEEDS_RIGHTS
async def test_a_container_whose_root_may_not_see_all_cpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, REFUSED, monkeypatch)
    heard = Heard()
    with processes(SPIN) as (program,):
        record = PerfRecord(heard.table, [program.pid], 99, call_graph="fp", all_cpus=True)
        async with running(record, heard.events.append):
            await until(lambda: heard.statuses)
    assert heard.statuses[0].health is Health.OK, heard.statuses
