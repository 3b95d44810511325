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
