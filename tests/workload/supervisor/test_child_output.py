"""The reports of several client processes are combined into one event per interval."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvtop.util.histogram import Histogram
from kvtop.workload.clerk.stress import next_interval_end
from kvtop.workload.supervisor.child_output import ChildOutputParser
from kvtop.workload.supervisor.protocol import Error, Event, Stress


def report(time: float, latencies: list[float], errors: int = 0, **other: Any) -> bytes:
    reads, writes = Histogram(), Histogram()
    for number, latency in enumerate(latencies):
        (writes if number else reads).add(latency)
    data = {
        "event": "interval",
        "time": time,
        "interval": 0.5,
        "errors": errors,
        "reads": reads.to_json(),
        "writes": writes.to_json(),
        "clients": 4,
    }
    return json.dumps(data | other).encode()


@pytest.fixture
def events() -> list[Any]:
    return []


@pytest.fixture
def parser(events: list[Event]) -> ChildOutputParser:
    parser = ChildOutputParser(events.append)
    parser.started("client0", "client")
    parser.started("client1", "client")
    return parser


def test_an_interval_is_emitted_once_all_processes_have_reported(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.output("client0", report(1.5, [0.001] * 90))
    assert not events
    parser.output("client1", report(1.5, [0.1] * 10, errors=3))
    (stress,) = events
    assert (stress.operations, stress.errors, stress.clients) == (100, 3, 8)
    assert (stress.reads, stress.writes) == (2, 98)
    assert not stress.is_partial
    assert stress.p50 == pytest.approx(0.001, rel=0.02)
    assert stress.p99 == pytest.approx(0.1, rel=0.02)


def test_an_interval_has_the_histogram_of_all_processes(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.output("client0", report(1.5, [1.5 * 2**9 / 1e6] * 90))
    parser.output("client1", report(1.5, [1.5 * 2**16 / 1e6] * 10))
    (stress,) = events
    assert stress.buckets == ((9, 90), (16, 10))
    assert stress.latency_seconds == pytest.approx(1.5 * (90 * 2**9 + 10 * 2**16) / 1e6, rel=0.02)


def test_totals_accumulate_across_intervals(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.ended("client1")
    for number in range(1, 4):
        parser.output("client0", report(number * 0.5, [0.001] * 10, errors=1))
    assert [s.operations for s in events] == [10, 10, 10]
    assert [s.total_operations for s in events] == [10, 20, 30]
    assert events[-1].total_errors == 3


def test_an_interval_without_operations_has_no_latency(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.output("client0", report(1.0, []))
    parser.output("client1", report(1.0, []))
    assert (events[0].p50, events[0].p999) == (None, None)


def test_an_invalid_report_becomes_an_error_event(
    parser: ChildOutputParser, events: list[Error]
) -> None:
    parser.output("client0", report(1.0, [0.1], reads={}))
    assert events[0].message.startswith("client0 wrote a bad line: ")


@pytest.mark.parametrize("pause", [0.0, 0.3, 0.5, 1.3, 7.0])
def test_a_paused_process_realigns_with_the_common_intervals(pause: float) -> None:
    """Otherwise its reports would never be combined with those of the others again."""
    end = next_interval_end(10.0, 10.001 + pause, 0.5)
    assert end % 0.5 == 0 and 10.001 + pause < end <= 10.501 + pause
    assert next_interval_end(end, end - 0.0005, 0.5) == end + 0.5, "a timer that fires early"


def test_nothing_is_emitted_while_a_process_is_still_starting(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.output("client0", report(1.5, [0.001]))
    parser.poll(1.65)
    assert not events


def test_a_late_report_is_left_out_of_an_interval_that_was_already_emitted(
    parser: ChildOutputParser, events: list[Stress]
) -> None:
    parser.output("client0", report(1.0, [0.001]))
    parser.output("client1", report(1.0, [0.001]))
    events.clear()
    parser.output("client0", report(1.5, [0.001]))
    parser.poll(1.55)
    assert not events
    parser.poll(1.65)
    assert [(s.clients, s.is_partial) for s in events] == [(4, True)]
    parser.output("client1", report(1.5, [0.001]))
    assert len(events) == 1
    parser.output("client0", report(2.0, [0.001]))
    parser.output("client1", report(1.8, [0.001] * 5))
    parser.output("client1", report(2.0, [0.001]))
    assert len(events) == 2 and events[1].operations == 2
