"""Requests that a program timed with spans get the same tables and rules as measured ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

import pytest

from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.collectors.otlp import SpanInterval
from kvtop.diagnosis.rules.cpu import CpuHotspot
from kvtop.diagnosis.rules.requests import SlowEndpoint
from kvtop.events import KernelState, RequestTrace, Step
from kvtop.formats.route_table import shown_table
from tests.diagnosis.scenario import PID, Scenario, cpu_bound
from tests.diagnosis.served import light_server, timed
from tests.diagnosis.stacks import EVENT_LOOP, SELECT, app

ROUTE = "GET /orders"


def step(name: str, seconds: float, thread: int = 0) -> Step:
    return Step(name, 0.0, seconds, thread)


def export(
    scenario: Scenario,
    steps_of: Callable[[int], Sequence[Step]],
    per_second: int = 4,
    **fields: object,
) -> Scenario:
    """Add evenly spaced requests. ``steps_of`` gets the number of one within its second."""
    for second in range(scenario.seconds):
        interval = SpanInterval(second)
        for number in range(per_second):
            request = timed(ROUTE, steps_of(number), second + number / per_second, **fields)
            interval.add("shop", request, is_error=False)
        for event in (*interval.traces(second + 1), interval.served(second + 1)):
            scenario.event(event)
    return scenario


def test_the_table_has_the_self_time_and_the_number_of_spans() -> None:
    steps = [step(ROUTE, 0.04), step("SELECT", 0.16)]
    scenario = export(light_server(), lambda _: steps, span_counts=(("SELECT", 150),))
    traffic = measure_traffic(scenario.state, -inf, inf)
    rows = shown_table(traffic.route(ROUTE).table).rows
    assert [(row.title, row.times.mean, row.calls, row.parts) for row in rows] == [
        ('in span "SELECT"', pytest.approx(0.16, rel=0.02), pytest.approx(150), ()),
        ("outside of child spans", pytest.approx(0.04, rel=0.02), None, ()),
    ]


def test_the_headline_names_the_slow_span() -> None:
    finding = export(light_server(), lambda _: [step(ROUTE, 0.04), step("read", 0.16)]).first
    assert finding.rule_id == SlowEndpoint.id
    assert finding.headline.startswith(f"{ROUTE} takes ")
    assert finding.headline.endswith(': 80% in span "read"')


def test_the_span_of_unusually_slow_requests_outranks_one_that_all_have() -> None:
    def steps_of(number: int) -> list[Step]:
        return [step("lock", 0.0 if number else 0.2), step("work", 0.03)]

    finding = export(light_server(), steps_of, per_second=8).first
    assert finding.headline.endswith('(p99): 87% in span "lock"')


def test_the_usual_rules_explain_the_function_of_a_span() -> None:
    scenario = cpu_bound().wall_samples(1000, app("handle", 5), app("render", 9))
    scenario.cpu_samples(1000, app("handle", 5), app("render", 9))
    finding = export(scenario, lambda _: [step("page", 0.2, PID)]).first
    assert finding.rule_id == CpuHotspot.id
    assert finding.headline.endswith('in span "page"')
    assert finding.function.symbol == "render"


def test_a_span_without_a_thread_runs_on_the_event_loop() -> None:
    scenario = cpu_bound().wall_samples(1000, *EVENT_LOOP, app("render", 9))
    finding = export(scenario, lambda _: [step("page", 0.2)]).first
    assert "most samples of their thread are in render" in finding.detail


def test_an_idle_event_loop_does_not_explain_a_span() -> None:
    scenario = light_server().waits(0.9, KernelState.EVENTS, *EVENT_LOOP, SELECT)
    scenario.wall_samples(1000, *EVENT_LOOP, SELECT)
    assert export(scenario, lambda _: [step("read", 0.2, PID)]).first.function is None


def test_a_little_cpu_time_does_not_explain_a_span_that_waits() -> None:
    scenario = light_server().cpu_samples(100, "main shop", "parse shop")
    assert export(scenario, lambda _: [step("read", 0.2, PID)]).first.function is None


def test_the_spans_in_an_older_recording_are_still_listed() -> None:
    request = timed(ROUTE, [step("read", 0.2)], 1.0)
    scenario = light_server().event(RequestTrace(2.0, "shop", timed=(request,)))
    (listed,) = explain_slow_requests(scenario.state, -inf, inf).requests
    assert [stage.name for stage in listed.stages] == ["read"]
