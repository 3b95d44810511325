"""Reports without a screen: valid JSON, tables that fit, and text that cannot hurt a terminal."""

from __future__ import annotations

import asyncio
import json

import pytest

from kvtop.cli.print_report import format_report, make_report, print_reports, sample_for
from kvtop.cli.start import _reports
from kvtop.events import (
    CollectorStatus,
    Health,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    PipelineStats,
    Role,
    SampleBatch,
    StackIssue,
    StackIssueKind,
    StackSample,
    StressStats,
    Target,
    TargetsChanged,
    WaitChannel,
)
from kvtop.state.run_state import RunState
from kvtop.util.sanitize import safe_text
from tests.diagnosis.scenario import blocked
from tests.factories.run import filled, make_state
from tests.factories.session import FakeSession, config

HOSTILE = "evil\x1b]0;owned\x07\x1b[2J\u202e\n\r\t[red]name"


def session(*argv: str, state: RunState | None = None) -> FakeSession:
    return FakeSession(config("--batch", "--refresh", "0.1", *argv), state)


def hostile_state() -> RunState:
    """A store in which every text that comes from outside is hostile."""
    state = make_state(has_cluster=True)
    table = state.table
    frames = [table.frame_id(f"main{HOSTILE}", f"/lib/{HOSTILE}"), table.frame_id(HOSTILE, HOSTILE)]
    stack = table.stack_id(frames)
    at = state.info.started
    for event in (
        TargetsChanged(at, (Target(HOSTILE, 1, Role.OTHER, HOSTILE),)),
        SampleBatch((StackSample(at, 1, 1, HOSTILE, "cpu-clock", 1, stack),)),
        NodeStatus(at, HOSTILE, 1, NodeState.UP, Role.LEADER, 1),
        CollectorStatus(at, "perf_record", Health.DEGRADED, f"perf said {HOSTILE}"),
        Marker(at, MarkerKind.NOTE, HOSTILE),
    ):
        state.apply(event)
    return state


def report_text(made: FakeSession) -> str:
    return format_report(make_report(made, made.config.window))


async def test_json_lines_are_one_object_each(capsys: pytest.CaptureFixture[str]) -> None:
    made = session("--json", "-n", "3")
    assert await print_reports(made, made.config) == 0
    lines = capsys.readouterr().out.splitlines()
    reports = [json.loads(line) for line in lines]
    assert len(reports) == 3
    for report in reports:
        assert [node["name"] for node in report["nodes"]] == ["node0", "node1", "node2"]
        assert report["leader"] == "node1"
        assert report["profile"]["hot_symbols"][0]["self_percent"] > 0
        shares = [spot["self_percent"] for spot in report["profile"]["hot_symbols"]]
        assert sum(shares) == pytest.approx(100, abs=0.1)
        not_there = [r for r in report["counters"] if r["event"] == "cycles"]
        assert not_there and all(r["value"] is None and not r["supported"] for r in not_there)


async def test_json_of_a_run_that_has_nothing_yet(capsys: pytest.CaptureFixture[str]) -> None:
    made = session("--json", "-n", "1", state=make_state())
    made.ended = True
    await print_reports(made, made.config)
    report = json.loads(capsys.readouterr().out)
    assert report["stress"] is None and report["leader"] is None
    assert report["profile"]["samples"] == 0 and report["profile"]["hot_symbols"] == []
    assert report["own"] is None


def test_tables_fit_100_columns() -> None:
    state = filled()
    huge = StressStats(
        1061.0, 0.5, 10**9, 10**9, 5 * 10**8, 5 * 10**8, 9.99, 99.9, 999.9, 64, 10**12, 10**12
    )
    state.apply(huge)
    state.apply(
        NodeStatus(1061.0, "node0", 4194304, NodeState.STARTING, Role.CANDIDATE, 99999,
                   commit=10**10, lag=10**6)
    )  # fmt: skip
    long = CollectorStatus(1061.0, "perf_stat", Health.DEGRADED, "word " * 60)
    state.apply(long)
    text = report_text(session(state=state))
    assert max(map(len, text.splitlines())) <= 100
    assert "candidate" in text and "node1" in text and "SkipList._find" in text


def test_of_a_program_that_waits_the_table_is_the_account_of_time() -> None:
    text = report_text(session(state=blocked(WaitChannel.MUTEX, threads=3).state))
    assert "95%       3  sell waits for a lock  [shop.py:4]" in text and "FUNCTION" not in text


def test_a_finding_is_printed_as_headline_evidence_and_recommendation() -> None:
    made = session(state=blocked(WaitChannel.SYNC).state)
    [finding] = make_report(made, made.config.window)["findings"]
    headline, detail, *rest = report_text(made).splitlines()[1:]
    assert headline == f"1. {finding['headline']}"
    assert detail.strip() and finding["detail"].startswith(detail.strip())
    assert f"   Try: {finding['recommendation']}" in rest


def test_json_has_the_rule_the_source_line_and_the_whole_text_of_a_finding() -> None:
    made = session(state=blocked(WaitChannel.SYNC).state)
    [finding] = make_report(made, made.config.window)["findings"]
    assert (finding["rule"], finding["kind"], finding["severity"]) == ("fsync", "disk", "warning")
    assert (finding["function"], finding["file"], finding["line"]) == ("sell", "/srv/shop.py", 4)
    assert finding["text"] == f"{finding['headline']}. {finding['detail']}"


async def test_explain_prints_one_report_with_the_rules(capsys: pytest.CaptureFixture[str]) -> None:
    made = FakeSession(config("--explain", "--duration", "0.1"), blocked(WaitChannel.SYNC).state)
    made.ended = True
    assert made.config.once
    await print_reports(made, made.config)
    assert "fsync [sell]: REPORTED" in capsys.readouterr().out.splitlines()


def test_a_table_says_which_collector_does_not_work() -> None:
    state = filled()
    reason = "perf is not there: install linux-perf."
    state.apply(CollectorStatus(1061.0, "perf_record", Health.UNAVAILABLE, reason))
    assert reason in report_text(session(state=state))


def test_a_table_says_why_stacks_are_not_whole() -> None:
    state = make_state()
    cut = StackIssue(StackIssueKind.TRUNCATED, "x", 60, "x is odd", "mend x")
    seldom = StackIssue(StackIssueKind.TRUNCATED, "y", 4, "y is odd", "mend y")
    stats = PipelineStats(state.info.started, 100, 0, 64, 0, 0.0, "cycles", 99, "fp", (cut, seldom))
    state.apply(stats)
    text = report_text(session(state=state))
    assert "60 samples broken: x is odd; mend x" in text and "y is odd" not in text


def test_hostile_names_are_harmless_in_tables() -> None:
    text = report_text(session(state=hostile_state()))
    assert "evil" in text
    assert all(character.isprintable() or character == "\n" for character in text)
    assert all(len(line) <= 100 for line in text.splitlines())


async def test_hostile_names_are_harmless_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    made = session("--json", "-n", "1", state=hostile_state())
    made.ended = True
    await print_reports(made, made.config)
    text = capsys.readouterr().out
    assert text.count("\n") == 1
    assert all(character.isprintable() for character in text.rstrip("\n"))
    (spot,) = [s for s in json.loads(text)["profile"]["hot_symbols"] if s["samples"]]
    assert spot["symbol"] == safe_text(HOSTILE)


async def test_a_duration_counts_from_the_first_answers_to_clients_on() -> None:
    whole = filled()
    state = make_state(has_cluster=True)
    made = session(state=state)
    running = asyncio.create_task(sample_for(made, 0.0))
    assert whole.pipeline is not None and whole.stress.last is not None
    state.apply(whole.pipeline)
    await asyncio.sleep(0.3)
    assert not running.done()
    state.apply(whole.stress.last)
    await running


async def test_it_ends_with_its_targets(capsys: pytest.CaptureFixture[str]) -> None:
    made = session("--json", "--attach", "4242")
    made.ended = True
    await print_reports(made, made.config)
    assert len(capsys.readouterr().out.splitlines()) == 1


async def test_it_ends_after_its_duration(capsys: pytest.CaptureFixture[str]) -> None:
    made = session("--json", "--duration", "0.1")
    await print_reports(made, made.config)
    assert len(capsys.readouterr().out.splitlines()) == 1


@pytest.mark.parametrize("flag", ["--json", "--batch"])
async def test_once_is_one_report_over_the_time_measured(
    capsys: pytest.CaptureFixture[str], flag: str
) -> None:
    made = FakeSession(config("--once", flag, "--duration", "0.2", "-n", "7"))
    assert await print_reports(made, made.config) == 0
    out = capsys.readouterr().out
    # What came before the first data is a part of it, as in the recording.
    if flag == "--json":
        assert json.loads(out)["profile"]["samples"] == len(made.state.ring)
    else:
        assert out.count("samples of") == 1
        assert f"{len(made.state.ring)} samples of" in out.replace(",", "")


async def test_once_does_not_wait_for_targets_that_have_exited(
    capsys: pytest.CaptureFixture[str],
) -> None:
    made = FakeSession(config("--once", "--duration", "1e6"))
    made.ended = True
    assert await print_reports(made, made.config) == 0
    assert "samples of" in capsys.readouterr().out


async def test_a_recording_that_fails_is_told_and_exit_code_1(
    capsys: pytest.CaptureFixture[str],
) -> None:
    running = session("-n", "1")
    assert await _reports(running, running.config) == 0
    running.recorder.problem = "The recording into x ended early: No space left on device."
    assert await _reports(running, running.config) == 1
    assert capsys.readouterr().err == f"kvtop: {running.recorder.problem}\n"
