"""The trace sections of a report: which reading is shown, and its values."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.cli.report_input import open_input
from kvtop.model.events import (
    KernelState,
    Precision,
    Role,
    Target,
    TargetsChanged,
    ThreadActivity,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.model.events.trace import MemoryRow, TraceCoverage, TraceReading, TraceView
from kvtop.model.profile.stacks import StackTable
from kvtop.report.blocks import Report, Table, Text
from kvtop.report.compose import compose
from kvtop.report.sections.traces import trace_blocks
from kvtop.report.tables.trace_tables import trace_result
from tests.factories import report as factory
from tests.factories.activity import process_activity
from tests.factories.recordings import STARTED, write
from tests.factories.run import filled


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Report:
    path = factory.record(tmp_path_factory.mktemp("report") / "run.kvtop")
    return compose(open_input(str(path)), with_flamegraphs=False)


def plain(text: str) -> str:
    return text


def section(report: Report, name: str) -> tuple[str, Table]:
    """Return the first sentence of a trace section, and its table."""
    description, table = next(
        candidate.blocks for candidate in report.sections if candidate.id == name
    )
    assert isinstance(description, Text) and isinstance(table, Table)
    return f"{plain(description.text).partition('. ')[0].rstrip('.')}.", table


def rows(table: Table) -> list[list[str]]:
    return [[plain(cell) for cell in row] for row in table.rows]


@pytest.mark.parametrize("name", ["syscalls", "locks", "blockio"])
def test_the_fullest_reading_is_shown_with_its_coverage(report: Report, name: str) -> None:
    description, _ = section(report, name)
    assert description == (
        "Covers the 10 s up to +0:20 (estimated from 25% of that time), at 1,234 events/s; "
        "12 events lost."
    )


def test_an_empty_reading_gets_no_section(report: Report) -> None:
    # The memory view was traced, but found nothing.
    assert "memory" not in {candidate.id for candidate in report.sections}


def test_system_calls_by_process(report: Report) -> None:
    _, table = section(report, "syscalls")
    assert rows(table)[:2] == [
        ["node1", "fdatasync", "/data/0001.wal", "10", "", "495 ms", "5 ms", "20 ms"],
        ["node1", "read", "/data/0001.wal", "4", "EAGAIN 2", "200 ms", "5 ms", "30 ms"],
    ]
    assert len(table.rows) == 8 and table.caption == "Top 8 of 13"
    # Calls without timings sort last.
    assert not any("futex" in row for row in table.rows)


def test_locks_and_block_io(report: Report) -> None:
    _, locks = section(report, "locks")
    assert rows(locks) == [
        ["node2", "futex", "Queue.get", "queue.py", "", "2", "2 s", "100 ms", "500 ms"],
        ["node2", "spinlock", "__schedule", "[kernel]", "", "0.9", "9 ms", "1 ms", "4 ms"],
    ]
    _, block = section(report, "blockio")
    figures = ["10", "41 kB", "failed 3", "20 ms", "200 µs", "4 ms"]
    assert rows(block) == [["vda", "write sync", "kv", *figures]]


def test_memory_accesses_of_one_reading(tmp_path: Path) -> None:
    target = TargetsChanged(STARTED, (Target("a", 7, Role.OTHER),))
    accesses = (
        MemoryRow(20.0, 30, "L1 hit", "find", "kvd"),
        MemoryRow(44.2, 267, "L3 hit", "f", "x"),
    )
    reading = TraceReading(
        TraceView.MEMORY, TraceCoverage(STARTED + 5, 2.0, 1.0, 133.5, 0), accesses
    )
    path = write(tmp_path / "a.kvtop", [target, reading], StackTable())
    report = compose(open_input(str(path)))
    description, table = section(report, "memory")
    assert description == "Covers the 2 s up to +0:05, at 134 events/s."
    assert rows(table) == [
        ["f", "x", "L3 hit", "44.2%", "267"],
        ["find", "kvd", "L1 hit", "20.0%", "30"],
    ]


def test_the_run_queue_comes_from_the_timeline(tmp_path: Path) -> None:
    target = TargetsChanged(STARTED, (Target("a", 7, Role.OTHER),))
    ran = ThreadInterval(7, 7, STARTED, STARTED + 10, 6.0, KernelState.RUNNING, Precision.TRACED)
    waited = replace(ran, state=KernelState.RUNNABLE, seconds=4.0, longest_delay=0.03)
    counters = ThreadActivity(7, "io", 6.0, 4.0, timeslices=400)
    activity = process_activity(STARTED + 10, 10.0, "a", 7, threads=(counters,))
    events = [target, ThreadObservations(STARTED + 10, (ran, waited)), activity]
    path = write(tmp_path / "a.kvtop", events, StackTable())

    report = compose(open_input(str(path)))

    _, queue = section(report, "runqueue")
    assert rows(queue) == [["a", "io 7", "40", "60.0%", "40.0%", "4 s", "10 ms", "30 ms"]]


def mean_and_max_delay(tmp_path: Path, traced_seconds: float, counted_seconds: float) -> list[str]:
    """Of a thread that waits 40 times a second for 10 ms. Both sources end after 10 s."""
    end = STARTED + 10
    span = end - traced_seconds, end
    ran = ThreadInterval(7, 7, *span, 0.6 * traced_seconds, KernelState.RUNNING, Precision.TRACED)
    seconds = 0.4 * traced_seconds
    waited = replace(
        ran, state=KernelState.RUNNABLE, seconds=seconds, longest_delay=min(0.01, seconds)
    )
    times = 0.6 * counted_seconds, 0.4 * counted_seconds
    counters = ThreadActivity(7, "io", *times, timeslices=round(40 * counted_seconds))
    events = [
        TargetsChanged(STARTED, (Target("a", 7, Role.OTHER),)),
        process_activity(end, counted_seconds, "a", 7, threads=(counters,)),
        ThreadObservations(end, (ran, waited)),
    ]
    path = write(tmp_path / "a.kvtop", events, StackTable())
    _, queue = section(compose(open_input(str(path))), "runqueue")
    return rows(queue)[0][-2:]


def test_the_mean_delay_is_of_the_timeslices_that_were_counted(tmp_path: Path) -> None:
    assert mean_and_max_delay(tmp_path, traced_seconds=10, counted_seconds=2) == ["10 ms"] * 2


def test_the_longest_delay_includes_the_time_before_tracing(tmp_path: Path) -> None:
    assert mean_and_max_delay(tmp_path, traced_seconds=0.01, counted_seconds=10) == ["10 ms"] * 2


def test_without_readings_there_is_no_section(tmp_path: Path) -> None:
    target = TargetsChanged(STARTED, (Target("a", 7, Role.OTHER),))
    path = write(tmp_path / "a.kvtop", [target], StackTable())
    report = compose(open_input(str(path)))
    assert not {"syscalls", "locks", "runqueue", "blockio", "memory"} & {
        candidate.id for candidate in report.sections
    }


def test_a_trace_of_a_short_command_does_not_last_0_s() -> None:
    reading = TraceReading(TraceView.LOCKS, TraceCoverage(STARTED, 0.012, 1.0, 0.0, 0), ())

    assert list(trace_blocks(trace_result(filled(1), reading), 8)) == [
        Text("Locks: none traced in 12 ms")
    ]
