"""The lines in which all outputs show a route's table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import CpuSamples, Reason, RouteTable, Row, Times
from kvtop.model.events import Hop, ThreadState
from kvtop.model.profile.frames import Frame, managed_frame, v8_builtin_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.sections.requests import route_table_block
from kvtop.report.tables import route_table
from kvtop.report.tables.route_table import ShownTable, route_title
from kvtop.report.tables.routes import failures_text, route_row
from tests.diagnosis.scenario import Scenario

RENDER, PARSE = managed_frame("render", "/srv/a.py", 1), managed_frame("parse", "/srv/a.py", 2)


def waiting_for(name: str) -> str:
    return f'waiting for "{name}" in db'


def call(name: str, mean: float, slowest: float | None = None) -> Row:
    times = Times(mean, mean if slowest is None else slowest)
    reason = Reason(ThreadState.UPSTREAM, "db", times)
    return Row(Phase.CALLING, times, (Hop("db", 9, name),), calls=1.0, reasons=(reason,))


FUNCTIONS = FunctionFinder(Scenario().state, SampleFilter())


def stacks(samples: Mapping[Frame, int]) -> dict[int, int]:
    known = FUNCTIONS.stacks
    return {known.stack_id([known.intern(frame)]): count for frame, count in samples.items()}


def computing(mean: Mapping[Frame, int], slowest: Mapping[Frame, int] | None = None) -> Row:
    """Return 100 ms of CPU time with these samples."""
    times = Times(0.1, 0.1)
    samples = CpuSamples(stacks(mean), stacks(slowest or mean))
    reasons = (Reason(ThreadState.ON_CPU, "shop", times),)
    return Row(Phase.WORKING, times, state=ThreadState.ON_CPU, reasons=reasons, cpu_samples=samples)


def table(*rows: Row) -> RouteTable:
    total = Times(sum(row.times.mean for row in rows), sum(row.times.slowest for row in rows))
    return RouteTable(rows, total)


def shown_table(
    named: RouteTable, max_rows: int | None = None, previous: ShownTable | None = None
) -> ShownTable:
    return route_table.shown_table(named, FUNCTIONS, max_rows, previous)


def titles(shown: ShownTable) -> list[str]:
    return [branch + line.texts[0] for branch, line in shown.lines()]


def cells(row: Row) -> list[tuple[str, ...]]:
    """Return the printed lines of a row."""
    return [tuple(line) for line in route_table_block("", shown_table(table(row))).rows[:-1]]


def test_tiny_rows_are_folded_so_that_the_rows_still_add_up() -> None:
    shown = shown_table(table(call("A", 1.0), call("B", 0.01), call("C", 0.005)))

    assert titles(shown) == [
        waiting_for("A"),
        "2 smaller parts, with 2 calls",
        "total, with 3 calls",
    ]
    assert sum(row.times.mean for row in shown.rows) == pytest.approx(1.015)
    assert [row.calls for row in (*shown.rows, shown.total)] == [1, 2, 3]


def test_a_single_tiny_row_keeps_its_name() -> None:
    assert titles(shown_table(table(call("A", 1.0), call("B", 0.01))))[1] == waiting_for("B")


def test_a_row_that_matters_only_to_the_slowest_requests_is_among_the_few_shown() -> None:
    rows = call("A", 1.0), call("B", 0.2), call("C", 0.1), call("D", 0.01, slowest=2.0)

    assert titles(shown_table(table(*rows), max_rows=2))[:3] == [
        waiting_for("A"),
        waiting_for("D"),
        "2 smaller parts, with 2 calls",
    ]


def test_time_that_is_not_attributed_follows_the_known_rows() -> None:
    shown = shown_table(table(call("A", 1.0), Row(Phase.UNKNOWN, Times(2.0, 2.0))))

    assert titles(shown) == [waiting_for("A"), "not attributed", "total"]


def test_a_phase_that_a_stall_fills_has_only_the_line_of_the_stall() -> None:
    times = Times(0.1, 0.1)
    sync = Reason(ThreadState.DISK, "node0", times, stall=ThreadState.DISK)
    named = table(call("A", 1.0), Row(Phase.QUEUED, times, reasons=(sync,)))

    shown = route_table.shown_table(named, FUNCTIONS, stall=ThreadState.DISK)

    assert [line.times.mean for line in shown.rows] == pytest.approx([1.0, 0.1])


def test_cpu_time_in_one_function_is_one_line() -> None:
    assert cells(computing({RENDER: 100})) == [("100 ms", "100 ms", "on CPU in render (a.py:1)")]


def test_a_function_of_v8_itself_has_no_location() -> None:
    [(_, _, text)] = cells(computing({v8_builtin_frame("stringify"): 100}))

    assert text == "on CPU in stringify"


def test_cpu_time_in_several_functions_has_a_part_for_each() -> None:
    assert cells(computing({RENDER: 60, PARSE: 40})) == [
        ("100 ms", "100 ms", "on CPU"),
        ("60 ms", "60 ms", "├ render (a.py:1)"),
        ("40 ms", "40 ms", "└ parse (a.py:2)"),
    ]


def test_a_function_that_matters_only_to_the_slowest_requests_has_a_part() -> None:
    row = computing({RENDER: 980, PARSE: 20}, slowest={RENDER: 5, PARSE: 20})

    assert cells(row)[-1] == ("2 ms", "80 ms", "└ parse (a.py:2)")


@pytest.mark.parametrize(("slowest", "expected"), [(0.1, "–"), (1.0, "600 ms")])
def test_a_wait_is_divided_in_the_slowest_requests_only_if_it_was_sampled_there(
    slowest: float, expected: str
) -> None:
    times, places = Times(0.1, slowest), stacks({RENDER: 60, PARSE: 40})
    reasons = (Reason(ThreadState.SLEEP, "shop", times),)
    row = Row(Phase.WORKING, times, state=ThreadState.SLEEP, reasons=reasons, places=places)

    assert cells(row)[1] == ("60 ms", expected, "├ render (a.py:1)")


@pytest.mark.parametrize(("samples", "stays"), [(70, True), (30, False)])
def test_a_live_part_is_dropped_only_if_clearly_small(samples: int, stays: bool) -> None:
    previous = shown_table(table(computing({RENDER: 800, PARSE: 200})))

    row = computing({RENDER: 1000 - samples, PARSE: samples})

    assert ("└ parse (a.py:2)" in titles(shown_table(table(row), previous=previous))) is stays
    assert "└ parse (a.py:2)" not in titles(shown_table(table(row)))


def test_a_call_says_what_its_server_and_its_caller_did() -> None:
    reasons = (
        Reason(ThreadState.ON_CPU, "shop", Times(0.07, 0.07), is_between_calls=True),
        Reason(ThreadState.SLEEP, "db", Times(0.03, 0.5)),
    )

    assert cells(replace(call("A", 0.1, 0.57), reasons=reasons))[1:] == [
        ("70 ms", "70 ms", "├ between the calls, on CPU"),
        ("30 ms", "500 ms", "└ db is sleeping"),
    ]


@pytest.mark.parametrize(
    ("name", "title"), [("port 443", "port 443, mostly in books"), ("GET /", "GET /")]
)
def test_only_a_port_is_named_with_its_handler(name: str, title: str) -> None:
    named = RouteTable(handler=AppFunction(managed_frame("books", "/srv/a.py", 1), "/srv/a.py", 1))

    assert route_title(Route(name), named) == title


def test_the_waits_of_two_calls_in_one_server_have_different_titles() -> None:
    rows = (replace(call(name, 1.0), phase=Phase.QUEUED) for name in "AB")

    assert titles(shown_table(table(*rows)))[:2] == ["queued in db (for A)", "queued in db (for B)"]


@pytest.mark.parametrize(("seconds", "first"), [(1.1, waiting_for("A")), (1.3, waiting_for("B"))])
def test_a_live_row_overtakes_another_only_if_clearly_larger(seconds: float, first: str) -> None:
    previous = shown_table(table(call("A", 1.0), call("B", 0.9)))

    shown = shown_table(table(call("B", seconds), call("A", 1.0)), previous=previous)

    assert titles(shown)[0] == first


@pytest.mark.parametrize(("seconds", "stays"), [(0.015, True), (0.005, False)])
def test_a_live_row_is_folded_only_if_clearly_small(seconds: float, stays: bool) -> None:
    others = call("A", 1.0), call("C", 0.001), call("D", 0.001)
    previous = shown_table(table(*others, call("B", 0.03)))

    shown = shown_table(table(*others, call("B", seconds)), previous=previous)

    assert (waiting_for("B") in titles(shown)) is stays


@pytest.mark.parametrize(
    ("share", "text"), [(None, "–"), (0.0, "0%"), (1e-5, "<0.1%"), (0.004, "0.4%"), (0.25, "25%")]
)
def test_rare_errors_are_not_rounded_to_none(share: float | None, text: str) -> None:
    assert failures_text(share, has_unseen=False) == text


@pytest.mark.parametrize(("abandoned", "remark"), [(2, "waits by design"), (3, "or hang")])
def test_only_a_long_poll_that_was_answered_waits_by_design(abandoned: int, remark: str) -> None:
    route = Route("GET /poll", count=3, abandoned=abandoned, is_long_poll=True)

    assert route_row(route).remark.endswith(remark)
