"""Parsing the log of etcd 3.4 and 3.6, including its traces of slow requests."""

from __future__ import annotations

import json
import time

import pytest

from kvtop.workload.etcd.traces import parse_log_line, parse_trace

FIELDS = {
    "detail": "{range_begin:k; range_end:l; response_count:19000; }",
    "duration": "162.5ms",
    "start": "2026-12-19T22:13:04.249Z",
    "end": "2026-12-19T22:13:04.411Z",
    "steps": [
        "trace[571818131] 'agreement among raft nodes before linearized reading'  (duration: 30ms)",
        "trace[571818131] 'range keys from bolt db' {response_count:9; } (duration: 130.5ms)",
    ],
}


def json_line(message: str = "trace[571818131] range", **overrides: object) -> str:
    common_fields = {"level": "info", "ts": "x", "caller": "traceutil/trace.go:152", "msg": message}
    return json.dumps(common_fields | FIELDS | overrides)


CONSOLE_PREFIX = "2026-12-19T22:13:04.411Z\tinfo\ttraceutil/trace.go:172\ttrace[571818131] range\t"


@pytest.mark.parametrize(
    "line", [json_line(), CONSOLE_PREFIX + json.dumps(FIELDS)], ids=["json", "console"]
)
def test_trace_is_parsed_with_its_steps(line: str) -> None:
    request = parse_trace(line)
    assert request.name == "range"
    assert request.ended - request.began == pytest.approx(0.1625)
    wall_clock_offset = time.time() - time.monotonic()
    assert request.ended + wall_clock_offset == pytest.approx(1797718384.411, abs=0.01)
    assert [(name, round(ended - began, 4)) for name, began, ended in request.steps] == [
        ("agreement among raft nodes before linearized reading", 0.03),
        ("range keys from bolt db", 0.1305),
    ]


@pytest.mark.parametrize(
    "line",
    [
        "",
        "trace[1] range",
        "{trace[",
        pytest.param("[" * 100_000 + "trace[", id="deeply nested"),
        json_line("trace[1] linearizableReadLoop"),
        json_line("apply request took too long: trace[1]"),
        json_line(end="then"),
        json_line(duration=7),
        json_line(steps=[7]),
    ],
)
def test_line_without_a_valid_request_trace_is_ignored(line: str) -> None:
    assert parse_trace(line) is None


def test_log_line_is_parsed_into_level_and_text() -> None:
    record = {"level": "warn", "ts": "x", "caller": "a.go:1", "msg": "slow", "took": "2s"}

    assert parse_log_line(json.dumps(record)) == ("warning", "slow took=2s")


@pytest.mark.parametrize(
    "line",
    ["", "{", "[1]", '{"level":"loud","msg":"x"}', pytest.param("[" * 100_000, id="deeply nested")],
)
def test_line_in_another_format_is_ignored(line: str) -> None:
    assert parse_log_line(line) is None
