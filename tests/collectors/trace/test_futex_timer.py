"""Tests the waiting time of the lock view in a flood of futex calls."""

from __future__ import annotations

import struct

import pytest

from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.futex_timer import FutexTimer
from kvtop.collectors.trace.locks import Locks
from kvtop.collectors.trace.tracepoints import parse_format
from kvtop.model.events import Event
from kvtop.model.events.trace import TraceReading
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import compiled, of_kind, processes, running, until
from tests.environment import TRACEPOINTS, needs

ENTER, EXIT = 1, 2
WAIT, WAKE = 128, 129
FORMAT = parse_format("ID: 1\nformat:\n\tfield:int op;\toffset:0;\tsize:8;\tsigned:0;\n")


def call(tid: int, operation: int, began: int | None, ended: int | None) -> list[TraceEvent]:
    """Return the events of a call that lie within a burst. Times are in milliseconds."""
    raw = struct.pack("=Q", operation)
    times = (ENTER, began), (EXIT, ended)
    return [TraceEvent(ms * 10**6, kind, 1, tid, raw) for kind, ms in times if ms is not None]


def test_each_wait_of_a_flooding_thread_counts_for_its_part_of_the_burst() -> None:
    timer = FutexTimer(FORMAT, [WAIT])
    events = [
        *call(7, WAKE, 100, 101),
        *call(8, WAIT, None, 104),
        *call(8, WAIT, 105, 106),
        *call(8, WAKE, 107, 110),
        *call(8, WAIT, 111, 113),
        *call(8, WAIT, 117, None),
        *call(9, WAIT, 102, 120),  # A single wait, which is not part of the flood.
    ]

    timer.take([*sorted(events), TraceEvent(130 * 10**6, GAP, 0, 0, b"")])

    assert timer.waiting_threads == pytest.approx((4 + 1 + 2 + 3) / 20)


@pytest.mark.live
@pytest.mark.slow
@needs(TRACEPOINTS)
async def test_two_threads_that_take_turns_have_one_of_them_waiting(tmp_path) -> None:
    events: list[Event] = []

    def has_one_waiting_thread() -> bool:
        readings = of_kind(events, TraceReading)[2:]
        waited = [
            sum(row.waits.total for row in one.rows) / one.coverage.seconds for one in readings
        ]
        return any(0.8 < threads < 2.1 for threads in waited)

    with processes([compiled(tmp_path, "futex_turns.c", "-pthread")]) as (program,):
        collector = Locks(StackTable(), [program.pid], SubstituteFiles(), "dwarf")
        async with running(collector, events.append):
            await until(has_one_waiting_thread, 30)
