"""Parsing the log of etcd."""

from __future__ import annotations

import json

import pytest

from kvtop.workload.etcd.log import parse_log_line


def test_log_line_is_parsed_into_level_and_text() -> None:
    record = {"level": "warn", "ts": "x", "caller": "a.go:1", "msg": "slow", "took": "2s"}

    assert parse_log_line(json.dumps(record)) == ("warning", "slow took=2s")


@pytest.mark.parametrize(
    "line",
    ["", "{", "[1]", '{"level":"loud","msg":"x"}', pytest.param("[" * 100_000, id="deeply nested")],
)
def test_line_in_another_format_is_ignored(line: str) -> None:
    assert parse_log_line(line) is None
