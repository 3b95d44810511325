"""Tests the run-queue view, on synthetic events and against the kernel's schedstat."""

from __future__ import annotations

import os
import struct
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.run_queue import SchedLatency, filters_for
from kvtop.collectors.trace.tracepoints import Field, TracepointFormat
from tests.collectors.helpers import needs_tracepoints, processes, running, until

WAKE, NEW, SWITCH = 374, 375, 376
MS = 1_000_000


def make_collector(*tids: int) -> SchedLatency:
    collector = SchedLatency([])
    pid = {"pid": Field(24, 4, True)}
    fields = {
        "prev_pid": Field(8, 4, True),
        "prev_state": Field(16, 8, True),
        "next_pid": Field(24, 4, True),
    }
    collector.prepare(
        {
            "sched:sched_wakeup": TracepointFormat(WAKE, pid),
            "sched:sched_wakeup_new": TracepointFormat(NEW, pid),
            "sched:sched_switch": TracepointFormat(SWITCH, fields),
        }
    )
    collector._recorded_tids = frozenset(tids)
    return collector


def wake(time_ns: int, tid: int) -> TraceEvent:
    return TraceEvent(time_ns, WAKE, 0, 0, struct.pack("=24xi", tid))


def switch(time_ns: int, before: int, state: int, after: int) -> TraceEvent:
    return TraceEvent(time_ns, SWITCH, 0, 0, struct.pack("=8xi4xqi", before, state, after))


def delays(collector: SchedLatency) -> dict[int, tuple[int, int, int]]:
    collector._delays.end_slice(1, 1)
    return {tid: (t.count, t.total, t.longest) for tid, t in collector._delays.sums().items()}


def test_a_thread_waits_from_being_woken_or_preempted_until_it_runs() -> None:
    collector = make_collector(7, 8)
    collector.take(
        [
            switch(0, 7, 1, 0),
            wake(10 * MS, 7),
            wake(11 * MS, 7),
            switch(12 * MS, 0, 0, 7),
            switch(20 * MS, 7, 0x100, 8),
            switch(25 * MS, 8, 1, 7),
            switch(30 * MS, 7, 2, 99),
            switch(40 * MS, 99, 0, 7),
        ]
    )
    # 2 ms after the wake-up and 5 ms after the preemption. The last wake-up was not recorded.
    assert delays(collector) == {7: (2, 7 * MS, 5 * MS)}


def test_no_delay_is_measured_across_a_gap() -> None:
    collector = make_collector(7)
    collector.take([wake(0, 7), TraceEvent(5, GAP, 0, 0, b""), switch(MS, 0, 0, 7)])
    assert delays(collector) == {}


@given(
    st.lists(
        st.tuples(
            st.sampled_from([WAKE, NEW, SWITCH, GAP]), st.binary(max_size=40), st.integers(0, 9)
        )
    )
)
def test_any_events_make_no_negative_delays(events: list[tuple[int, bytes, int]]) -> None:
    collector = make_collector(*range(4))
    time_ns = 0
    for kind, raw, step in events:
        time_ns += step
        collector.take([TraceEvent(time_ns, kind, 0, 0, raw)])
    assert all(total >= 0 for _, total, _ in delays(collector).values())


def test_too_many_threads_for_a_filter_are_recorded_without_one() -> None:
    assert filters_for([5, 3])["sched:sched_wakeup"] == "pid == 3 || pid == 5"
    assert filters_for(range(100_000, 100_500)) == {}
    assert filters_for([]) == {}


SPIN = "import os\nos.sched_setaffinity(0, {CPU})\nwhile True: pass"


@pytest.mark.e2e
@needs_tracepoints
async def test_traced_delays_match_schedstat() -> None:
    cpu = min(os.sched_getaffinity(0))
    command = [sys.executable, "-c", SPIN.replace("CPU", str(cpu))]
    with processes(command, command) as (first, second):
        collector = SchedLatency([first.pid, second.pid])

        def traced_and_summed() -> dict[int, tuple[float, float]]:
            recorded = collector._delays.sums()
            return {
                row.tid: (recorded[row.tid].total / 1e9, row.wait_seconds)
                for row in collector.rows()
                if row.tid in recorded
            }

        async with running(collector, lambda event: None):
            # They share one CPU, so each waits for it about half of the time.
            await until(
                lambda: (
                    len(traced_and_summed()) == 2
                    and min(b for _, b in traced_and_summed().values()) > 2.5
                ),
                40,
            )
            delays_by_tid = traced_and_summed()
    for recorded, summed in delays_by_tid.values():
        # Either source can lag the other by a second, and a thread waits for half of that.
        assert summed - 1.0 <= recorded <= summed + 0.6
