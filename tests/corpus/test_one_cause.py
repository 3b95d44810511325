"""Tests that the cause which kvtop names does not depend on the thresholds for slowness."""

from __future__ import annotations

import gzip
from functools import cache
from pathlib import Path

import pytest

from corpus.case import read_cases
from corpus.judge import statements
from corpus.replay import Report, replay
from kvtop.diagnosis import impact, rule_runner
from kvtop.diagnosis.decision_table import Row, at_least
from kvtop.diagnosis.wording.phrases import NOTHING_STANDS_OUT

pytestmark = [pytest.mark.live, pytest.mark.slow]

CASES = read_cases()
_TRACED_REQUESTS = b'["exchanges"', b'["ServedRequests"'
"""How the lines of a recording begin that have requests, which only root can trace."""


@cache
def has_traced_requests(name: str) -> bool:
    return _TRACED_REQUESTS[0] in gzip.decompress(CASES[name].recording.read_bytes())


def named_function(report: Report) -> str | None:
    """Return the first function that a finding or the summary points to."""
    functions = (statement["function"] for statement in statements(report))
    return next(filter(None, functions), None)


def call_slow(seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the rules call requests slow from this latency on."""
    is_slow = at_least(impact.SlowRequests.median, seconds, "")
    stall = Row[impact.SlowRequests](
        "slow-requests", "", (at_least(impact.SlowRequests.latency, 20 * seconds, ""),)
    )
    monkeypatch.setattr(impact, "SLOW_SECONDS", seconds)
    monkeypatch.setattr(rule_runner, "STALL", stall)
    monkeypatch.setattr(rule_runner, "SLOW", (stall, Row("slow-requests", "", (is_slow,))))


@pytest.mark.parametrize("name", CASES)
def test_the_latency_thresholds_change_no_cause(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_traced_requests(name):
        return
    causes, faults = set(), set()
    for seconds in (0.002, 0.05, 5.0):
        call_slow(seconds, monkeypatch)
        report = replay(CASES[name].recording)
        first, function = statements(report)[0], named_function(report)
        faults.add(first["rule"] if first["kind"] == "cluster" and not first["function"] else None)
        # A cluster's fault, such as an alarm, is the cause. Slow requests only add a finding to it.
        is_only_fault = first["kind"] == "cluster" and function is None
        # Time that is spread out has no cause. A warning then names only its largest part.
        if NOTHING_STANDS_OUT not in first["headline"] and not is_only_fault:
            causes.add(function)

    assert len(faults) == 1, faults
    assert len(causes) <= 1, causes


@pytest.mark.parametrize("name", CASES)
def test_leaving_out_the_traced_requests_makes_no_unknown_cause_known(
    name: str, tmp_path: Path
) -> None:
    if not has_traced_requests(name):
        return
    recording, untraced = CASES[name].recording, tmp_path / "untraced.kvtop"
    lines = gzip.decompress(recording.read_bytes()).splitlines(keepends=True)
    kept = (line for line in lines if not line.startswith(_TRACED_REQUESTS))
    untraced.write_bytes(gzip.compress(b"".join(kept), compresslevel=1))
    report = replay(recording)
    is_unknown = statements(report)[0]["rule"] == "unexplained-wait" and not named_function(report)

    assert not (is_unknown and named_function(replay(untraced)))
