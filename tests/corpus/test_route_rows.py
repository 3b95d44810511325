"""A route's headline, outline and table say the same about each of its rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

from corpus.case import RECORDINGS
from corpus.replay import Report, replay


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
