"""What several stress processes write becomes one event for each interval."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvtop.workload.clerk.stress import next_interval_end
from kvtop.workload.histogram import Histogram
from kvtop.workload.supervisor.child_output import ChildOutputParser
from kvtop.workload.supervisor.protocol import Error, Event, Stress


def part(time: float, latencies: list[float], errors: int = 0, **other: Any) -> bytes:
    histogram = Histogram()
    for latency in latencies:
        histogram.add(latency)
    data = {
        "event": "interval",
        "time": time,
        "interval": 0.5,
        "operations": len(latencies),
        "errors": errors,
        "reads": 1,
        "writes": len(latencies) - 1,
        "clients": 4,
        "latency": histogram.to_json(),
    }
    return json.dumps(data | other).encode()


@pytest.fixture
def events() -> list[Any]:
    return []


@pytest.fixture
def lines(events: list[Event]) -> ChildOutputParser:
    lines = ChildOutputParser(events.append)
    lines.started("client0", "client")
    lines.started("client1", "client")
    return lines


def test_waits_for_all_processes_of_an_interval(
    lines: ChildOutputParser, events: list[Stress]
) -> None:
    lines.output("client0", part(1.5, [0.001] * 90))
    assert not events
    lines.output("client1", part(1.5, [0.1] * 10, errors=3))
    (stress,) = events
    assert (stress.operations, stress.errors, stress.clients) == (100, 3, 8)
    assert (stress.reads, stress.writes) == (2, 98)
    assert stress.p50 == pytest.approx(0.001, rel=0.02)
    assert stress.p99 == pytest.approx(0.1, rel=0.02)


def test_totals_grow_and_intervals_do_not(lines: ChildOutputParser, events: list[Stress]) -> None:
    lines.ended("client1")
    for number in range(1, 4):
        lines.output("client0", part(number * 0.5, [0.001] * 10, errors=1))
    assert [s.operations for s in events] == [10, 10, 10]
    assert [s.total_operations for s in events] == [10, 20, 30]
    assert events[-1].total_errors == 3


def test_an_interval_without_operations_has_no_latency(
    lines: ChildOutputParser, events: list[Stress]
) -> None:
    lines.output("client0", part(1.0, []))
    lines.output("client1", part(1.0, []))
    assert (events[0].p50, events[0].p999) == (None, None)


def test_a_bad_part_is_refused(lines: ChildOutputParser, events: list[Error]) -> None:
    lines.output("client0", part(1.0, [0.1], latency={}))
    assert events[0].message.startswith("client0 wrote a bad line: ")


@pytest.mark.parametrize("halted", [0.0, 0.3, 0.5, 1.3, 7.0])
def test_a_process_that_was_halted_comes_back_to_the_common_intervals(halted: float) -> None:
    """Else its figures are never added to those of the others again."""
    end = next_interval_end(10.0, 10.001 + halted, 0.5)
    assert end % 0.5 == 0 and 10.001 + halted < end <= 10.501 + halted
    assert next_interval_end(end, end - 0.0005, 0.5) == end + 0.5, "a timer that fires early"


def test_a_late_process_is_left_out_of_an_interval_that_was_told(
    lines: ChildOutputParser, events: list[Stress]
) -> None:
    lines.output("client0", part(1.5, [0.001]))
    lines.poll(1.55)
    assert not events
    lines.poll(1.65)
    assert [s.clients for s in events] == [4]
    lines.output("client1", part(1.5, [0.001]))
    assert len(events) == 1
    lines.output("client0", part(2.0, [0.001]))
    lines.output("client1", part(1.8, [0.001] * 5))
    lines.output("client1", part(2.0, [0.001]))
    assert len(events) == 2 and events[1].operations == 2
