"""A route's headline, outline and table say the same about each of its rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from math import inf
from pathlib import Path
from typing import Any

import pytest

from corpus.case import RECORDINGS
from corpus.replay import Report, replay
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.tables.route_table import shown_table

pytestmark = pytest.mark.live

CONNECTS = Path(__file__).parents[1] / "fixtures" / "recordings" / "connect-each-time.kvtop"
"""A recording in which the slowest requests have samples of the tasks of both handlers."""
COLLECTS = CONNECTS.with_name("etcd-range.kvtop")
"""A recording in which garbage collection has a row of its own below the requests' CPU time."""


@cache
def report_of(case: str) -> Report:
    return replay(RECORDINGS / f"{case}.kvtop")


def lines_of(rows: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for row in rows:
        yield row
        yield from lines_of(row["parts"])


def test_a_workers_wait_for_a_child_is_that_also_for_the_requests_behind_it() -> None:
    tables = report_of("exec-sync")["requests"]["tables"]

    texts = {line["text"] for table in tables for line in lines_of(table["rows"])}

    assert {text for text in texts if text.startswith("the worker is waiting")} == {
        "the worker is waiting for a child process in output (panel.js:4)"
    }


def test_the_tasks_of_another_routes_handler_are_not_in_an_outline() -> None:
    outline = replay(CONNECTS)["findings"][0]["outline"]

    assert {row["function"] for row in outline} == {None, "check_health"}


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        (
            "backoffice",
            "90% in a loop with 502 calls to mariadbd, "
            "from openPurchases → Purchase::toArray (index.php:24)",
        ),
        (
            "courses",
            "81% in a loop with 401 calls to postgres, from programme → describe (views.py)",
        ),
    ],
)
def test_a_count_of_calls_has_the_share_and_the_place_of_all_of_them(
    case: str, expected: str
) -> None:
    finding = report_of(case)["findings"][0]

    assert expected in finding["headline"]
    assert [row["function"] for row in finding["outline"] if row["depth"] > 1] == [None] * 3


@pytest.mark.parametrize(
    "case", ["n-plus-one", "pypiserver-scan", "registry-bcrypt", "wordpress-count", "chain-random"]
)
def test_a_row_has_the_same_time_in_the_outline_and_in_the_table(case: str) -> None:
    report = report_of(case)
    rows = report["requests"]["tables"][0]["rows"]

    for part in report["findings"][0]["outline"][1:]:
        if part["depth"] == 1 and part["text"] != "other":
            assert part["seconds"] in [pytest.approx(row["mean"]) for row in rows]
        elif part["depth"] == 2 and " is on CPU" in part["text"]:
            assert part["seconds"] == pytest.approx(rows[0]["parts"][0]["mean"])


@pytest.mark.parametrize("case", ["n-plus-one", "registry-bcrypt"])
def test_a_headline_about_a_row_has_its_share_in_the_table(case: str) -> None:
    report = report_of(case)
    table = report["requests"]["tables"][0]

    assert f": {table['rows'][0]['mean'] / table['mean']:.0%} " in report["findings"][0]["headline"]


@pytest.mark.parametrize("case", ["page-in-memory", "ok-django"])
def test_a_function_with_most_of_the_time_in_several_rows_stands_out(case: str) -> None:
    assert "No single part" not in report_of(case)["summary"]["headline"]


def test_a_server_that_forks_for_each_client_does_not_wait_for_those_children() -> None:
    rows = report_of("orders")["requests"]["tables"][0]["rows"]

    assert not any("child process" in line["text"] for line in lines_of(rows))


def test_the_table_has_the_outlines_part_for_garbage_collection() -> None:
    state = Recording.open(COLLECTS).load_state()
    traffic, functions = measure_traffic(state, 0.0, inf), FunctionFinder(state, SampleFilter())
    assert traffic is not None
    outline = replay(COLLECTS)["findings"][0]["outline"]

    table = shown_table(functions.named(traffic.routes[0].table), functions)

    [part] = (row for row in outline if row["text"] == "collecting garbage")
    times = {line.texts[0]: line.times.slowest for _, line in table.lines()}
    assert times[part["text"]] == pytest.approx(part["seconds"], rel=0.01)


def test_a_process_without_a_name_does_not_take_the_room_of_a_headlines_line() -> None:
    headline = replay(CONNECTS)["findings"][0]["headline"]

    assert headline.endswith("from check_health (documents.py:20)")


def test_a_requests_rare_wait_does_not_get_the_stack_of_the_idle_worker() -> None:
    tables = report_of("ok-wagtail")["requests"]["tables"]

    texts = [line["text"] for table in tables for line in lines_of(table["rows"])]

    assert "blocked in the kernel" in texts
