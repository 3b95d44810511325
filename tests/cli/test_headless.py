"""Headless output: valid JSON, tables that fit, and text that cannot harm a terminal."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.cli.headless.loop import print_reports
from kvtop.model.events import (
    REQUEST_TRACER,
    CollectorStatus,
    CommandExit,
    CounterReading,
    Health,
    KernelState,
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
)
from kvtop.model.profile.scope import Scope
from kvtop.model.state.run_state import RunState
from kvtop.report.once.data import make_report, run_outcome
from kvtop.report.once.json_output import format_json
from kvtop.report.once.text import format_report
from kvtop.report.schemas import REPORT
from kvtop.util.sanitize import safe_text
from tests.diagnosis.scenario import IN_EPOLL, RUNNING, SERVER, Scenario, blocked, cpu_bound
from tests.diagnosis.stacks import app
from tests.factories.run import filled, make_state
from tests.factories.server import HTTP2_PORT, ITEMS, LONG_POLL, ORDERS, STUCK, server_state
from tests.factories.session import FakeSession, config
from tests.factories.shop import BOOKS, QUERY, Shop
from tests.schemas import parse_valid

HOSTILE = "evil\x1b]0;owned\x07\x1b[2J\u202e\n\r\t[red]name"


def session(*argv: str, state: RunState | None = None) -> FakeSession:
    return FakeSession(config("--batch", "--refresh", "0.1", *argv), state)


def hostile_state() -> RunState:
    """Return a run state in which every string from outside is hostile."""
    state = make_state(has_cluster=True)
    table = state.table
    frames = [table.frame_id(f"main{HOSTILE}", f"/lib/{HOSTILE}"), table.frame_id(HOSTILE, HOSTILE)]
    stack = table.stack_id(frames)
    now = state.info.started
    for event in (
        TargetsChanged(now, (Target(HOSTILE, 1, Role.OTHER, HOSTILE),)),
        SampleBatch((StackSample(now, 1, 1, HOSTILE, "cpu-clock", 1, stack),) * 3),
        NodeStatus(now, HOSTILE, 1, NodeState.UP, Role.LEADER, 1),
        CollectorStatus(now, "perf_record", Health.DEGRADED, f"perf said {HOSTILE}"),
        Marker(now, MarkerKind.NOTE, HOSTILE),
    ):
        state.apply(event)
    return state


def report_text(fake: FakeSession) -> str:
    return format_report(make_report(fake, fake.window()), is_full=fake.config.full)


def report_json(fake: FakeSession) -> Any:
    return json.loads(format_json(make_report(fake, fake.window()), is_full=True))


@pytest.mark.live
async def test_json_lines_are_one_object_each(capsys: pytest.CaptureFixture[str]) -> None:
    fake = session("--json", "--full", "-n", "3")
    assert await print_reports(fake, fake.config) == 0
    lines = capsys.readouterr().out.splitlines()
    reports = [json.loads(line) for line in lines]
    assert len(reports) == 3
    for report in reports:
        assert [node["name"] for node in report["nodes"]] == ["node0", "node1", "node2"]
        assert report["leader"] == "node1"
        assert report["profile"]["hot_symbols"][0]["self_percent"] > 0
        shares = [spot["self_percent"] for spot in report["profile"]["hot_symbols"]]
        assert sum(shares) == pytest.approx(100, abs=0.1)
        unsupported = [r for r in report["counters"] if r["event"] == "cycles"]
        assert unsupported and all(r["value"] is None and not r["supported"] for r in unsupported)


async def test_json_of_an_empty_run_has_nulls(capsys: pytest.CaptureFixture[str]) -> None:
    fake = session("--json", "--full", "-n", "1", state=make_state())
    fake.ended = True
    await print_reports(fake, fake.config)
    report = json.loads(capsys.readouterr().out)
    assert report["stress"] is None and report["leader"] is None
    assert report["profile"]["samples"] == 0 and report["profile"]["hot_symbols"] == []
    assert report["overhead"] is None


@pytest.mark.parametrize("width", [80, 100])
def test_tables_fit_the_terminal(width: int) -> None:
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
    text = format_report(make_report(session(state=state), Scope(30.0)), width, is_full=True)
    assert max(map(len, text.splitlines())) <= width
    assert "candidate" in text and "node1" in text and "SkipList._find" in text


def test_a_waiting_program_gets_the_wall_time_table() -> None:
    text = report_text(session("--full", state=blocked(KernelState.MUTEX, threads=3).state))
    assert re.search(r"95% +3  sell waits for a lock +shop.py:4", text) and "FUNCTION" not in text


def test_a_finding_is_printed_as_headline_outline_and_recommendation() -> None:
    fake = session(state=blocked(KernelState.DISK, disk_read_bytes=10**6).state)
    [finding] = report_json(fake)["findings"]
    assert report_text(fake).splitlines()[1:7] == [
        finding["headline"],
        "",
        "  100%  active time",
        "   95%  └ waiting for disk I/O in sell (shop.py:4)",
        "",
        f"Try: {finding['recommendation']}",
    ]


def test_a_hostile_name_in_an_outline_is_printed_as_text() -> None:
    scenario = cpu_bound().cpu_samples(600, app("load")).cpu_samples(400, app("\x1b[2J\u202e"))
    fake = session(state=scenario.state)

    name = "\\x1b[2J\\u202e (shop.py:1)"
    assert f"40%  └ {name}\n" in report_text(fake)
    assert report_json(fake)["findings"][0]["outline"][-1]["text"] == name


def test_json_has_the_rule_the_source_line_and_the_whole_text_of_a_finding() -> None:
    fake = session(state=blocked(KernelState.SYNC).state)
    [finding] = report_json(fake)["findings"]
    assert (finding["rule"], finding["kind"], finding["severity"]) == ("fsync", "disk", "warning")
    assert (finding["function"], finding["file"], finding["line"]) == ("sell", "/srv/shop.py", 4)
    assert finding["text"] == (
        f"{finding['headline']}. 100% active time. 95% waiting for disk I/O in sell (shop.py:4)"
    )


@pytest.mark.live
async def test_explain_prints_one_report_with_the_rules(capsys: pytest.CaptureFixture[str]) -> None:
    fake = FakeSession(config("--explain", "--duration", "0.1"), blocked(KernelState.SYNC).state)
    fake.ended = True
    assert fake.config.once
    await print_reports(fake, fake.config)
    assert "fsync [sell]: APPLIES" in capsys.readouterr().out.splitlines()


def test_a_table_says_which_collector_does_not_work() -> None:
    state = filled()
    reason = "perf is not there: install linux-perf."
    state.apply(CollectorStatus(1061.0, "perf_record", Health.UNAVAILABLE, reason))
    assert reason in report_text(session(state=state))


def test_a_table_has_the_caveat_of_a_runtime_sampler() -> None:
    state = filled()
    state.apply(CollectorStatus(1061.0, "java", Health.OK, "Lines may be off."))
    assert "java: Lines may be off." in report_text(session(state=state))


def unsampled_command(seconds: float, cpu_seconds: float) -> RunState:
    """Return a run of 4 s without samples, in which perf stat counted 1 ms of CPU time."""
    state = make_state()
    started = state.info.started
    state.apply(
        PipelineStats(started + 4, 0, 0, 0, 0, 0.0, "cpu-clock", 99, "fp", sampled_seconds=4)
    )
    state.apply(CounterReading(started + 3, 1.0, "program", "task-clock", 1.0, "msec"))
    state.apply(CommandExit(started + 2 + seconds, started + 2, 0, cpu_seconds, 0.0, cpus=2))
    return state


def test_the_time_in_which_perf_waits_for_a_command_does_not_count_as_sampled() -> None:
    state = unsampled_command(seconds=0.25, cpu_seconds=0.002)

    text = report_text(session(state=state))
    assert "no perf samples in 250 ms: the command used too little CPU time" in text


def test_a_busy_command_that_perf_could_not_follow_is_not_called_idle() -> None:
    state = unsampled_command(seconds=2.0, cpu_seconds=2.0)

    assert "was used" not in make_report(session(state=state), Scope(10)).profile.no_samples


def test_common_stack_issues_are_explained() -> None:
    state = make_state()
    common = StackIssue(StackIssueKind.TRUNCATED, "x", 60, "x is odd", "fix x")
    rare = StackIssue(StackIssueKind.TRUNCATED, "y", 4, "y is odd", "fix y")
    stats = PipelineStats(
        state.info.started, 100, 0, 64, 0, 0.0, "cycles", 99, "fp", (common, rare)
    )
    state.apply(stats)
    text = report_text(session(state=state))
    assert "incomplete stacks (60 samples): x is odd; fix x" in text and "y is odd" not in text


def test_what_perf_has_lost_is_not_called_samples() -> None:
    state = make_state()
    stack = state.table.stack_id([state.table.frame_id("main", "/bin/x")])
    state.apply(SampleBatch((StackSample(state.info.started, 1, 1, "x", "cycles", 1, stack),)))
    loss = StackIssue(StackIssueKind.LOST, "perf", 5657, "full", "fix it")
    state.apply(PipelineStats(state.info.started, 100, 5657, 0, 0, 0, "cycles", 99, "fp", (loss,)))
    assert "lost records (5,657): full; fix it" in report_text(session(state=state))


@pytest.mark.parametrize(("named_percent", "is_shown"), [(0, True), (100, False)])
def test_an_interpreters_missing_symbols_matter_only_without_its_functions(
    named_percent: int, is_shown: bool
) -> None:
    state = make_state()
    issue = StackIssue(StackIssueKind.UNSYMBOLIZED_LEAF, "php8.2", 60, "php is stripped", "fix it")
    state.apply(PipelineStats(state.info.started, 100, 0, 0, 60, 0.0, "cycles", 99, "fp", (issue,)))
    report = make_report(session(state=state), Scope(10))
    report = replace(report, profile=replace(report.profile, runtime_sampled_percent=named_percent))
    assert ("php is stripped" in format_report(report, 100)) is is_shown


@pytest.mark.parametrize(("culprit", "is_shown"), [("libz.so.1", True), ("php8.2", False)])
def test_truncated_stacks_do_not_matter_in_an_interpreter_whose_functions_are_named(
    culprit: str, is_shown: bool
) -> None:
    state = hostile_state()  # It has samples.
    now = state.info.started
    issue = StackIssue(StackIssueKind.TRUNCATED, "php8.2", 60, "no frame pointers", "fix it")
    state.apply(PipelineStats(now, 100, 0, 60, 0, 0.0, "cycles", 99, "fp", (issue,)))
    state.apply(CollectorStatus(now, "perf_record", Health.DEGRADED, "Cut.", truncated_in=culprit))
    report = make_report(session(state=state), Scope(10))
    report = replace(report, profile=replace(report.profile, runtime_sampled_percent=100))
    assert ("perf_record: Cut." in format_report(report, 100)) is is_shown


def test_a_collectors_problem_is_printed_with_its_fix() -> None:
    state = make_state()
    now = state.info.started
    state.apply(CollectorStatus(now, "requests", Health.UNAVAILABLE, "No root.", "use sudo"))
    assert "requests: No root; use sudo." in report_text(session(state=state))


def test_every_trace_that_fails_for_one_reason_is_named() -> None:
    state = filled()
    for view in "locks", "block_io":
        state.apply(CollectorStatus(1061.0, view, Health.UNAVAILABLE, "No root.", "use sudo"))
    assert "locks, disk: No root; use sudo." in report_text(session(state=state))


def test_a_trace_that_fails_with_perf_is_named() -> None:
    state = filled()
    for name in "perf_record", "block_io":
        state.apply(CollectorStatus(1061.0, name, Health.UNAVAILABLE, "No perf."))
    assert "perf_record: No perf.\ndisk: see above." in report_text(session(state=state))


def test_hostile_names_are_harmless_in_tables() -> None:
    text = report_text(session("--full", state=hostile_state()))
    assert "evil" in text
    assert all(character.isprintable() or character == "\n" for character in text)
    assert all(len(line) <= 100 for line in text.splitlines())


async def test_hostile_names_are_harmless_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    fake = session("--json", "--full", "-n", "1", state=hostile_state())
    fake.ended = True
    await print_reports(fake, fake.config)
    text = capsys.readouterr().out
    assert text.count("\n") == 1
    assert all(character.isprintable() for character in text.rstrip("\n"))
    (spot,) = [s for s in json.loads(text)["profile"]["hot_symbols"] if s["samples"]]
    assert spot["symbol"] == safe_text(HOSTILE)


@pytest.mark.live
async def test_the_duration_starts_with_the_first_client_data() -> None:
    complete = filled()
    state = make_state(has_cluster=True)
    fake = session("--once", "--duration", "0.1", state=state)
    running = asyncio.create_task(print_reports(fake, fake.config))
    assert complete.pipeline is not None and complete.throughput.last is not None
    state.apply(complete.pipeline)
    await asyncio.sleep(0.3)
    assert not running.done()
    state.apply(complete.throughput.last)
    await running


async def test_it_ends_with_its_targets(capsys: pytest.CaptureFixture[str]) -> None:
    fake = session("--json", "--attach", "4242")
    fake.ended = True
    await print_reports(fake, fake.config)
    assert len(capsys.readouterr().out.splitlines()) == 1


@pytest.mark.live
async def test_it_ends_after_its_duration(capsys: pytest.CaptureFixture[str]) -> None:
    fake = session("--json", "--duration", "0.1")
    await print_reports(fake, fake.config)
    assert len(capsys.readouterr().out.splitlines()) == 1


@pytest.mark.live
@pytest.mark.parametrize("flag", ["--json", "--batch"])
async def test_once_is_one_report_over_the_time_measured(
    capsys: pytest.CaptureFixture[str], flag: str
) -> None:
    fake = FakeSession(config("--once", flag, "--duration", "0.2", "-n", "7"))
    assert await print_reports(fake, fake.config) == 0
    out = capsys.readouterr().out
    # As in a recording, samples from before the first data are included.
    if flag == "--json":
        assert json.loads(out)["profile"]["samples"] == len(fake.state.ring)
    else:
        assert out.count("samples of") == 1
        assert f"{len(fake.state.ring)} samples of" in out.replace(",", "")


@pytest.mark.live
async def test_once_does_not_wait_for_targets_that_have_exited(
    capsys: pytest.CaptureFixture[str],
) -> None:
    fake = FakeSession(config("--once", "--duration", "1e6"))
    fake.ended = True
    assert await print_reports(fake, fake.config) == 0
    assert "samples of" in capsys.readouterr().out


@pytest.mark.live
async def test_a_failed_recording_is_reported_with_exit_code_1(
    capsys: pytest.CaptureFixture[str],
) -> None:
    running = session("-n", "1")
    assert await print_reports(running, running.config) == 0
    running.recorder.problem = "The recording into x ended early: No space left on device."
    assert await print_reports(running, running.config) == 1
    assert capsys.readouterr().err == f"kvtop: {running.recorder.problem}\n"


# The requests of a server


def server_report(state: RunState) -> Any:
    return report_json(session("--attach", "1", state=state))


def test_json_has_the_requests_of_a_server() -> None:
    requests = server_report(server_state())["requests"]

    slowest = requests["routes"][0]
    assert requests["total"]["rate"] == ORDERS.count + ITEMS.count
    assert (slowest["name"], slowest["max"]) == (ORDERS.name, ORDERS.max_seconds)
    assert slowest["time_shares"] == pytest.approx({"postgres": 0.9, "CPU": 0.1})


def test_json_calls_waiting_for_a_cpu_queued() -> None:
    state = Shop(queries=0, render_seconds=0.05, run_queue_seconds=0.15).state()

    (books,) = server_report(state)["requests"]["routes"]

    assert books["time_shares"] == pytest.approx({"queued": 0.75, "CPU": 0.25})


def test_short_json_has_the_table_of_the_main_route() -> None:
    report = make_report(session("--attach", "1", state=Shop().state()), Scope(30.0))

    (table,) = parse_valid(REPORT, format_json(report, is_full=False))["requests"]["tables"]

    query, cpu = table["rows"]
    assert (table["route"], query["phase"], query["line"]) == (BOOKS, "calling", 9)
    assert query["calls"] == pytest.approx(15)
    assert query["mean"] + cpu["mean"] == pytest.approx(table["mean"])


def test_json_has_the_error_rate() -> None:
    total = server_report(Shop(errors_per_second=1).state())["requests"]["total"]

    assert total["error_share"] == total["errors"] / total["count"] == 0.25


def test_full_text_has_the_table_of_a_route_that_is_not_slow() -> None:
    shop = Shop(queries=2, render_seconds=0.01)

    text = report_text(session("--attach", "1", "--full", state=shop.state()))

    lines = [" ".join(line.split()) for line in text.splitlines()]
    first = lines.index("MEAN SLOWEST 5% SPENT ON") + 1
    assert lines[first : first + 3] == [
        f'20 ms 20 ms 2 × "{QUERY}" in db:5432, from describe (books.py:9)',
        "10 ms 10 ms on CPU in render (books.py:21)",
        "30 ms 30 ms total, with 2 calls",
    ]


def test_full_text_has_no_table_for_a_route_that_was_not_examined() -> None:
    text = report_text(session("--full", "--attach", "1", state=server_state()))

    assert re.findall(r"TIME PER REQUEST \((.*);", text) == [ORDERS.name]


def test_text_has_the_error_rate() -> None:
    text = report_text(session("--attach", "1", state=Shop(errors_per_second=1).state()))

    assert "errors 25%" in text and f"25%  {BOOKS}" in text


def test_a_server_has_no_stress_clients() -> None:
    state = server_state()

    assert server_report(state)["stress"] is None
    assert run_outcome(state, 60.0, interrupted=False).load is None


def test_a_cluster_has_no_requests_object() -> None:
    assert make_report(session(), Scope(30.0)).requests is None


def test_a_multiplexed_port_has_no_rate() -> None:
    requests = server_report(server_state([], (HTTP2_PORT,)))["requests"]

    assert (requests["total"]["rate"], requests["not_measurable"]) == (None, [HTTP2_PORT])


@pytest.mark.parametrize(("thread", "cpu"), [(IN_EPOLL, 0.0), (RUNNING, 0.5)])
def test_text_says_once_that_requests_are_not_measured(
    thread: Mapping[KernelState, int], cpu: float
) -> None:
    reason = "Requests are not measured: that needs root."
    server = Scenario().process(thread, cpu=cpu, **SERVER).cpu_samples(10, "serve shop")
    server.event(CollectorStatus(0.0, REQUEST_TRACER, Health.UNAVAILABLE, reason, "use sudo"))

    text = report_text(session("--attach", "1", state=server.state))

    assert text.lower().count("requests are not measured") == text.count("use sudo") == 1


def test_json_says_why_requests_are_not_measured() -> None:
    state = filled(has_cluster=False)
    state.apply(CollectorStatus(state.newest, REQUEST_TRACER, Health.UNAVAILABLE, "Needs root."))

    assert server_report(state)["requests"]["not_measured"] == "Needs root."


@pytest.mark.parametrize(
    "line",
    [
        r"requests: 400 req/s  p50 2 ms .*\(measured in the kernel\)",
        r" +4( +\d+ ms){3}  GET /orders  \[90% postgres, 10% CPU\]",
        r" +1( +–){3}  GET /events  \[long poll.*",
        r" +0( +–){3}  POST /pay  \[2 unanswered for up to 11 s\]",
        r"requests on port 8443 \(HTTP/2\) are not measurable.*",
    ],
)
def test_text_lists_the_requests_of_a_server(line: str) -> None:
    state = server_state([ORDERS, ITEMS, LONG_POLL, STUCK], (HTTP2_PORT,))

    assert re.search(f"^{line}$", report_text(session("--attach", "1", state=state)), re.MULTILINE)


def test_text_does_not_count_children_that_come_and_go() -> None:
    state = server_state()
    parents = tuple(state.targets.values())
    children = [Target(f"shop({pid})", pid, Role.OTHER, is_prior_child=True) for pid in (7, 8, 9)]
    state.apply(TargetsChanged(state.newest, (*parents, *children)))
    assert "with 3 child processes" in report_text(session("--attach", "1", state=state))

    state.apply(TargetsChanged(state.newest, (*parents, *children[:2])))
    assert "with its child processes" in report_text(session("--attach", "1", state=state))
