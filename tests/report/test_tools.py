"""What the tools told, in a report: which reading is shown, and its figures."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.config.layer_rules import load_rules
from kvtop.events import Role, Target, TargetsChanged
from kvtop.events.trace import MemoryRow, QueueRow, TraceCoverage, TraceReading, TraceView
from kvtop.profile.stacks import StackTable
from kvtop.report.blocks import Report, Table, Text
from kvtop.report.compose import compose
from kvtop.report.source import open_material
from tests.factories import report as made
from tests.factories.recordings import STARTED, write


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Report:
    path = made.record(tmp_path_factory.mktemp("report") / "made.kvtop")
    return compose(open_material(str(path), load_rules(None, {})), flames=False)


def plain(text: str) -> str:
    return text


def section(report: Report, name: str) -> tuple[str, Table]:
    """How a tool's figures came about, and their table."""
    how, table = next(part.blocks for part in report.sections if part.id == name)
    assert isinstance(how, Text) and isinstance(table, Table)
    return f"{plain(how.text).partition('. ')[0].rstrip('.')}.", table


def rows(table: Table) -> list[list[str]]:
    return [[plain(cell) for cell in row] for row in table.rows]


def test_the_fullest_reading_is_shown_and_said(report: Report) -> None:
    for name in ("syscalls", "locks", "runqueue", "blockio"):
        how, _ = section(report, name)
        assert how == (
            "The figures are of 10 s recorded up to +0:20, 25% of that "
            "time, at 1,234 events/s; 12 events lost."
        )
    # Memory was looked at, and there was nothing.
    assert "memory" not in {part.id for part in report.sections}


def test_system_calls_by_process(report: Report) -> None:
    _, table = section(report, "syscalls")
    assert rows(table)[:2] == [
        ["node1", "fdatasync", "/data/0001.wal", "10", "", "495 ms", "5 ms", "20 ms"],
        ["node1", "read", "/data/0001.wal", "4", "EAGAIN 2", "200 ms", "5 ms", "30 ms"],
    ]
    assert len(table.rows) == 8 and table.caption == "The 8 greatest; 5 rows more"
    # What was not timed has no times, and is behind what was.
    assert not any("futex" in row for row in table.rows)


def test_locks_run_queue_and_block_io(report: Report) -> None:
    _, locks = section(report, "locks")
    assert rows(locks) == [
        ["node2", "futex", "Queue.get", "queue.py", "2", "2 s", "100 ms", "500 ms"],
        ["node2", "spinlock", "__schedule", "[kernel]", "0.9", "9 ms", "1 ms", "4 ms"],
    ]
    _, queue = section(report, "runqueue")
    assert rows(queue) == [
        ["node2", "io 104", "40", "25.0%", "10.0%", "1 s", "2.5 ms", "30 ms"],
        ["node2", "kv 102", "0", "0.0%", "0.0%", "–", "–", "–"],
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
    untimed = QueueRow(7, 8, "t", 3, 0.1, 0.2, 0.1, 0.0)
    other = TraceReading(
        TraceView.RUN_QUEUE, TraceCoverage(STARTED + 6, 0.0, 1.0, 0.0, 0), (untimed,)
    )
    path = write(tmp_path / "a.kvtop", [target, reading, other], StackTable())
    found = compose(open_material(str(path), load_rules(None, {})))
    how, table = section(found, "memory")
    assert how == "The figures are of 2 s recorded up to +0:05, at 134 events/s."
    assert rows(table) == [
        ["f", "x", "L3 hit", "44.2%", "267"],
        ["find", "kvd", "L1 hit", "20.0%", "30"],
    ]
    # No time to divide by is no figure.
    assert rows(section(found, "runqueue")[1])[0][2:5] == ["–", "–", "–"]


def test_without_readings_there_is_no_section(tmp_path: Path) -> None:
    target = TargetsChanged(STARTED, (Target("a", 7, Role.OTHER),))
    path = write(tmp_path / "a.kvtop", [target], StackTable())
    found = compose(open_material(str(path), load_rules(None, {})))
    assert not {"syscalls", "locks", "runqueue", "blockio", "memory"} & {
        part.id for part in found.sections
    }
