"""A route's headline, outline and table say the same about each of its rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from math import inf
from typing import Any

import pytest

from corpus.case import RECORDINGS
from corpus.replay import Report, replay
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.tables.route_table import shown_table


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
    outline = report_of("connect-each-time")["findings"][0]["outline"]

    assert {row["function"] for row in outline} == {None, "check_health"}


def test_a_server_that_forks_for_each_client_does_not_wait_for_those_children() -> None:
    rows = report_of("orders")["requests"]["tables"][0]["rows"]

    assert not any("child process" in line["text"] for line in lines_of(rows))


def test_the_table_has_the_outlines_part_for_garbage_collection() -> None:
    state = Recording.open(RECORDINGS / "etcd-range.kvtop").load_state()
    traffic, functions = measure_traffic(state, 0.0, inf), FunctionFinder(state, SampleFilter())
    assert traffic is not None
    outline = report_of("etcd-range")["findings"][0]["outline"]

    table = shown_table(functions.named(traffic.routes[0].table), functions)

    [part] = (row for row in outline if row["text"] == "collecting garbage")
    times = {line.texts[0]: line.times.slowest for _, line in table.lines()}
    assert times[part["text"]] == pytest.approx(part["seconds"], rel=0.01)
