"""Requests with their steps, as etcd 3.4 and 3.6 log them."""

from __future__ import annotations

import json
import time

import pytest

from kvtop.workload.etcd.traces import parse_trace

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


def as_json(message: str = "trace[571818131] range", **changed: object) -> str:
    head = {"level": "info", "ts": "x", "caller": "traceutil/trace.go:152", "msg": message}
    return json.dumps(head | FIELDS | changed)


AS_TEXT = "2026-12-19T22:13:04.411Z\tinfo\ttraceutil/trace.go:172\ttrace[571818131] range\t"


@pytest.mark.parametrize("line", [as_json(), AS_TEXT + json.dumps(FIELDS)])
def test_reads_a_request_and_its_steps(line: str) -> None:
    request = parse_trace(line)
    assert request.name == "range"
    assert request.ended - request.began == pytest.approx(0.1625)
    wall = time.time() - time.monotonic()
    assert request.ended + wall == pytest.approx(1797718384.411, abs=0.01)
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
        "[" * 100_000 + "trace[",
        as_json("trace[1] linearizableReadLoop"),
        as_json("apply request took too long: trace[1]"),
        as_json(end="then"),
        as_json(duration=7),
        as_json(steps=[7]),
    ],
)
def test_leaves_out_what_is_no_request(line: str) -> None:
    assert parse_trace(line) is None
