"""The lines in which all outputs show a route's table."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import FunctionTimes, Reason, RouteTable, Row, Times
from kvtop.model.events import Hop, ThreadState
from kvtop.model.profile.frames import Frame, FrameKind, v8_builtin_frame
from kvtop.report.tables.route_table import ShownTable, route_title, shown_table
from kvtop.report.tables.routes import errors_text, route_row


def call(name: str, mean: float, slowest: float | None = None) -> Row:
    times = Times(mean, mean if slowest is None else slowest)
    reason = Reason(ThreadState.UPSTREAM, "db", times)
    return Row(Phase.CALLING, times, (Hop("db", 9, name),), calls=1.0, reasons=(reason,))


def computing(**seconds_by_function: float) -> Row:
    functions = [
        FunctionTimes(AppFunction(Frame(name, "", FrameKind.MANAGED), "/a.py", line), Times(s, s))
        for line, (name, s) in enumerate(seconds_by_function.items(), 1)
    ]
    seconds = sum(seconds_by_function.values())
    times, largest = Times(seconds, seconds), functions[0].function
    reasons = (Reason(ThreadState.ON_CPU, "shop", times, function=largest),)
    row = Row(Phase.WORKING, times, state=ThreadState.ON_CPU, reasons=reasons)
    return replace(row, function=largest, functions=tuple(functions))


def table(*rows: Row) -> RouteTable:
    total = Times(sum(row.times.mean for row in rows), sum(row.times.slowest for row in rows))
    return RouteTable(rows, total)


def titles(shown: ShownTable) -> list[str]:
    return [cells.title for _, cells in shown.lines()]


def test_tiny_rows_are_folded_so_that_the_rows_still_add_up() -> None:
    shown = shown_table(table(call("A", 1.0), call("B", 0.01), call("C", 0.005)))

    assert titles(shown) == ["db: A", "2 smaller rows", "total"]
    assert sum(row.times.mean for row in shown.rows) == pytest.approx(1.015)
    assert [row.calls for row in (*shown.rows, shown.total)] == [1, 2, 3]


def test_a_single_tiny_row_keeps_its_name() -> None:
    assert titles(shown_table(table(call("A", 1.0), call("B", 0.01))))[1] == "db: B"


def test_a_row_that_matters_only_to_the_slowest_requests_is_among_the_few_shown() -> None:
    rows = call("A", 1.0), call("B", 0.2), call("C", 0.1), call("D", 0.01, slowest=2.0)

    assert titles(shown_table(table(*rows), max_rows=2))[:3] == ["db: A", "db: D", "2 smaller rows"]


def test_time_that_is_not_attributed_follows_the_known_rows() -> None:
    shown = shown_table(table(call("A", 1.0), Row(Phase.UNKNOWN, Times(2.0, 2.0))))

    assert titles(shown) == ["db: A", "not attributed", "total"]


def test_cpu_time_in_one_function_is_one_line() -> None:
    (_, row), _ = shown_table(table(computing(render=0.1))).lines()

    assert row == ("100 ms", "100 ms", "", "on CPU in render", "a.py:1")


def test_a_function_of_v8_itself_has_no_location() -> None:
    frame = v8_builtin_frame("stringify")
    row = replace(computing(stringify=0.1), function=AppFunction(frame, frame.file, 0))

    (_, cells), _ = shown_table(table(row)).lines()

    assert (cells.title, cells.location) == ("on CPU in stringify", "")


def test_cpu_time_in_several_functions_has_a_part_for_each() -> None:
    lines = shown_table(table(computing(render=0.06, parse=0.04))).lines()

    assert [(cells.mean, cells.title, cells.location) for _, cells in lines][:3] == [
        ("100 ms", "on CPU", ""),
        ("", "└ 60 ms in render", "a.py:1"),
        ("", "└ 40 ms in parse", "a.py:2"),
    ]


def test_a_call_says_what_its_server_and_its_caller_did() -> None:
    reasons = (
        Reason(ThreadState.ON_CPU, "shop", Times(0.07, 0.07), is_between_calls=True),
        Reason(ThreadState.SLEEP, "db", Times(0.03, 0.5)),
    )

    shown = shown_table(table(replace(call("A", 0.1, 0.57), reasons=reasons)))

    assert titles(shown)[1:3] == [
        "└ 70 ms between the calls, on CPU",
        "└ 30 ms (slowest: 500 ms) db is sleeping",
    ]


@pytest.mark.parametrize(
    ("name", "title"), [("port 443", "port 443, mostly in books"), ("GET /", "GET /")]
)
def test_only_a_port_is_named_with_its_handler(name: str, title: str) -> None:
    named = RouteTable(handler=computing(books=1.0).function)

    assert route_title(Route(name), named) == title


def test_the_waits_of_two_calls_in_one_server_have_different_titles() -> None:
    rows = (replace(call(name, 1.0), phase=Phase.QUEUED) for name in "AB")

    assert titles(shown_table(table(*rows)))[:2] == ["queued in db (for A)", "queued in db (for B)"]


@pytest.mark.parametrize(("seconds", "first"), [(1.1, "db: A"), (1.3, "db: B")])
def test_a_live_row_overtakes_another_only_if_clearly_larger(seconds: float, first: str) -> None:
    previous = shown_table(table(call("A", 1.0), call("B", 0.9)))

    shown = shown_table(table(call("B", seconds), call("A", 1.0)), previous=previous)

    assert titles(shown)[0] == first


@pytest.mark.parametrize(("seconds", "stays"), [(0.015, True), (0.005, False)])
def test_a_live_row_is_folded_only_if_clearly_small(seconds: float, stays: bool) -> None:
    others = call("A", 1.0), call("C", 0.001), call("D", 0.001)
    previous = shown_table(table(*others, call("B", 0.03)))

    shown = shown_table(table(*others, call("B", seconds)), previous=previous)

    assert ("db: B" in titles(shown)) is stays


@pytest.mark.parametrize(
    ("share", "text"), [(None, "–"), (0.0, "0%"), (1e-5, "<0.1%"), (0.004, "0.4%"), (0.25, "25%")]
)
def test_rare_errors_are_not_rounded_to_none(share: float | None, text: str) -> None:
    assert errors_text(share) == text


@pytest.mark.parametrize(("abandoned", "remark"), [(2, "waits by design"), (3, "or hang")])
def test_only_a_long_poll_that_was_answered_waits_by_design(abandoned: int, remark: str) -> None:
    route = Route("GET /poll", count=3, abandoned=abandoned, is_long_poll=True)

    assert route_row(route).remark.endswith(remark)
