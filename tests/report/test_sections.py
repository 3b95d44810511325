"""Checks every value in a report against one computed here from the recorded events."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator
from math import sqrt
from pathlib import Path
from statistics import median

import pytest
from msgspec.structs import replace

from corpus.case import RECORDINGS
from kvtop.analysis.requests.routes import served_traffic
from kvtop.cli.report_input import open_input
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.model.events import (
    TASK_CLOCK,
    ChildActivity,
    CounterReading,
    Event,
    Overhead,
    PipelineStats,
    ProcessActivity,
    ProcessUsage,
    Role,
    StackIssue,
    StackIssueKind,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.scope import Scope, TimeRange
from kvtop.model.profile.stacks import StackTable
from kvtop.report.blocks import Block, Chart, EmbeddedSvg, Report, Table, Text
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.sections import metrics
from kvtop.util.formatting import duration_text
from tests.corpus.selection import RUNS
from tests.factories import report as factory
from tests.factories.recordings import META, write
from tests.factories.run import START, make_state, play

SECONDS = range(factory.SECONDS)
NODES = ("node0", "node1", "node2")


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return factory.record(tmp_path_factory.mktemp("report") / "run.kvtop")


@pytest.fixture(scope="module")
def report(path: Path) -> Report:
    return compose(open_input(str(path)))


def blocks(report: Report, section_id: str) -> Iterator[Block]:
    yield from next(section.blocks for section in report.sections if section.id == section_id)


def table(report: Report, section_id: str, caption: str) -> Table:
    return next(
        block
        for block in blocks(report, section_id)
        if isinstance(block, Table) and block.caption.startswith(caption)
    )


def headings(table: Table) -> list[str]:
    return [column.heading for column in table.columns]


def column(table: Table, heading: str) -> list[str]:
    return [cells[headings(table).index(heading)] for cells in table.rows]


def row(table: Table, first_cell: str) -> list[str]:
    return next(list(cells) for cells in table.rows if cells[0] == first_cell)


def cpu_seconds(name: str) -> float:
    """Sum the CPU time in /proc, except for the first second, which has no earlier reading."""
    return sum(factory.cpu(name, s) / 100 for s in SECONDS if s > 0 and factory.is_running(name, s))


def samples_of(*names: str, role: Role | None = None) -> dict[str, int]:
    """Count the samples of these processes by their name in `factory.Stacks`."""
    stacks = factory.Stacks(StackTable())
    words = {getattr(stacks, word): word for word in ("encode", "send", "hostile", "unsymbolized")}
    words[stacks.truncated] = "truncated"
    result: dict[str, int] = {}
    for name in names:
        for second in SECONDS:
            if factory.is_running(name, second) and role in (None, factory.role(name, second)):
                for stack, count in stacks.counts(name, second).items():
                    result[words[stack]] = result.get(words[stack], 0) + count
    return result


def test_client_table_has_throughput_and_latency(report: Report) -> None:
    operations = sum(factory.rate(s) for s in SECONDS)
    p99 = median(value for s in SECONDS if (value := factory.p99(s)) is not None)
    clients = next(b for b in blocks(report, "metrics") if isinstance(b, Table))
    assert row(clients, "Operations")[1] == f"{operations:,}"
    assert row(clients, "Throughput")[1] == f"{operations / factory.SECONDS:,.0f}/s"
    assert row(clients, "Throughput")[2] == "intervals range from 0 to 1,040"
    assert row(clients, "p99")[1] == f"{1e3 * p99:.0f} ms"
    assert (
        row(clients, "p99")[2]
        == f"median of the intervals; worst 250 ms at +0:{factory.KILLED + 2}"
    )
    assert row(clients, "p50")[1] == f"{1e3 * p99 / 4:.1f} ms"
    assert row(clients, "p99.9")[1] == f"{2e3 * p99:.0f} ms"
    assert row(clients, "Errors")[1:] == ["2", f"{200 / (operations + 2):.2f}% of requests"]
    reads = sum(factory.rate(s) // 2 for s in SECONDS)
    assert row(clients, "Operations")[2] == f"{reads:,} reads, {operations - reads:,} writes"


def test_the_p99_of_the_tile_is_that_of_all_requests() -> None:
    source = open_input(str(RUNS["cluster"]))
    assert source.recorded is not None
    traffic = served_traffic(source.recorded.state)
    assert traffic is not None
    [p99] = (tile for tile in metrics.tiles(source) if tile.name == "p99")
    assert p99.value == duration_text(traffic.total.p99)


def test_cpu_and_memory_come_from_proc(report: Report) -> None:
    # From the first reading of /proc to the last.
    span = factory.SECONDS - 1
    usage = table(report, "metrics", "CPU")
    for name in (*NODES, "client0"):
        seconds_run = sum(factory.is_running(name, s) for s in SECONDS) - 1
        assert row(usage, name)[1] == f"{100 * cpu_seconds(name) / seconds_run:.1f}%"
        peak = max(factory.cpu(name, s) for s in SECONDS if s > 0 and factory.is_running(name, s))
        assert row(usage, name)[2] == f"{peak:.1f}%"
        last = max(s for s in SECONDS if factory.is_running(name, s))
        # In the unit of the chart above it.
        assert row(usage, name)[3] == f"{(50 + last) * 1.048576:.0f} MB"
    cores = sum(cpu_seconds(name) for name in NODES) / span
    per_operation = cores / (sum(factory.rate(s) for s in SECONDS) / factory.SECONDS)
    tiles = {tile.name: tile.value for tile in report.tiles}
    assert tiles["CPU per operation"] == f"{1e3 * per_operation:.1f} ms"
    assert tiles["fdatasync p99"] == f"{(2 + 4 + 2) / 3:.1f} ms"


def test_counters_are_shown_per_second_and_per_operation(report: Report) -> None:
    counters = table(report, "metrics", "Counters")
    switches = 500 * sum(factory.is_running(name, s) for name in NODES for s in SECONDS)
    per_operation = switches / sum(factory.rate(s) for s in SECONDS)
    assert row(counters, "context-switches") == [
        "context-switches", "500", "500", "500", f"{per_operation:.2f}",
    ]  # fmt: skip
    assert "cycles" not in column(counters, "Counter")
    missing = table(report, "methodology", "Missing data")
    assert row(missing, "cycles")[1] == "not supported by this machine"
    assert row(missing, "python")[1] == "Python 3.2 is not supported"


def test_each_role_has_a_table_of_hot_functions(report: Report) -> None:
    all_samples = samples_of(*NODES, "client0")
    leaves = {"tcp_sendmsg": "send", "json_encode": "encode", "[unknown]": "unsymbolized"}
    # Time in the kernel and in libraries is self time of the application function.
    program = ("encode", "send")
    expected = [
        ("with libraries", all_samples, {s: all_samples[name] for s, name in leaves.items()})
    ]
    for caption, roles in (("leader", Role.LEADER), ("followers", Role.FOLLOWER), ("nodes", None)):
        counts = samples_of(*NODES, role=roles)
        self_samples = sum(counts.get(name, 0) for name in program)
        expected.append((caption, counts, {"KVServer.apply": self_samples}))
    for caption, counts, functions in expected:
        total = sum(counts.values())
        result = table(report, "functions" if caption == "nodes" else "more-functions", caption)
        assert result.caption.endswith(f": {total:,} samples")
        for symbol, samples in functions.items():
            share = samples / total
            index = column(result, "Function").index(symbol)
            assert column(result, "Self")[index] == f"{100 * share:.1f}%"
            assert column(result, "Samples")[index] == f"{samples:,}"
            error = 196 * sqrt(share * (1 - share) / total)
            assert column(result, "±")[index] == f"±{error:.1f}"
    clients = sum(samples_of("client0").values())
    assert table(report, "more-functions", f"clients: {clients:,} samples")


@pytest.mark.live
def test_findings_equal_those_of_the_live_ui(report: Report, tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    events = list(play(state, START, START + 30))
    path = write(tmp_path / "run.kvtop", events, state.table, replace(META, run=state.info))
    for event in events:
        state.apply(event)
    whole = Scope(range=TimeRange(START - 1, START + 31))
    live = new_diagnosis_updater(state).diagnosis(whole)
    reported = compose(open_input(str(path)), with_flamegraphs=False).diagnosis
    assert reported.summary is not None and live.summary is not None
    assert (reported.findings, reported.summary.text) == (live.findings, live.summary.text)
    # This recording lacks process activity, but its samples still name the function.
    assert re.search(r"uses \d+% of CPU time", report.diagnosis.findings[0].text)


@pytest.mark.parametrize(
    ("write", "graph"), [(write_html, ["Flamegraph"]), (write_markdown, [])], ids=["html", "md"]
)
def test_a_report_opens_with_its_answer_and_ends_with_counters_and_methods(
    path: Path, write: Callable[[Report], str], graph: list[str]
) -> None:
    text = write(compose(open_input(str(path)), with_flamegraphs=bool(graph)))

    expanded = re.findall(r"^(?: *<h2>|## )([\w ]+)", text.partition("<details")[0], re.MULTILINE)
    collapsed = re.findall(r"<summary>(?:<h2>)?([\w ]+)", text)
    assert expanded == ["Diagnosis", "Recommendations", *graph, "Hot functions", "Details"]
    assert collapsed[-4:] == ["Metrics", "Environment", "Methodology", "How to reproduce"]


def test_methodology_reports_stack_quality_and_lost_records(report: Report) -> None:
    counts = samples_of(*NODES, "client0")
    total = sum(counts.values())
    text = " ".join(b.text for b in blocks(report, "methodology") if isinstance(b, Text))
    assert "unsymbolized" not in text  # The table says it.
    lost = factory.LOST_PER_SECOND * factory.SECONDS
    assert f"perf lost {lost:,} records ({100 * lost / (total + lost):.2f}%)" in text
    issues = table(report, "methodology", "Stack quality")
    assert issues.rows[0][0] == f"{100 * counts['unsymbolized'] / total:.1f}%"
    assert issues.rows[0][1:3] == ("unnamed functions", "libx.so")


def test_nodes_and_events_reflect_the_killed_leader(report: Report) -> None:
    nodes = table(report, "target", "Nodes")
    assert column(nodes, "Final state") == ["unknown, down", "leader, up", "follower, up"]
    # Statuses come at 0.1 s, 1.1 s ...: 39 intervals of one second.
    observed_seconds = factory.SECONDS - 1
    led = [factory.KILLED, observed_seconds - factory.KILLED - 1, 0]
    assert column(nodes, "Time as leader") == [
        f"{100 * seconds / observed_seconds:.1f}%" for seconds in led
    ]
    assert column(nodes, "Downtime") == [f"{observed_seconds - factory.KILLED} s", "–", "–"]
    assert column(nodes, "PIDs") == ["100", "101", "102"]
    events = table(report, "target", "Events")
    assert column(events, "Event") == ["E election", "K kill", "E election"]
    before = [factory.rate(s) for s in range(factory.KILLED - 5, factory.KILLED)]
    kill = events.rows[1]
    assert tuple(kill[3:]) == (f"{sum(before) / 5:,.0f}", "0", "250 ms")


def test_charts_have_every_interval_and_every_mark(report: Report) -> None:
    charts = {block.title: block for block in blocks(report, "metrics") if isinstance(block, Chart)}
    assert set(charts) == {
        "Throughput", "Client latency", "CPU", "Memory", "fdatasync latency",
        "context-switches",
    }  # fmt: skip
    rates = charts["Throughput"].lines[0].points
    assert [value for _, value in rates] == [factory.rate(s) for s in SECONDS]
    assert [time for time, _ in rates] == pytest.approx([s + 1 for s in SECONDS])
    slow = next(line for line in charts["Client latency"].lines if line.name == "p99")
    assert [value for _, value in slow.points] == [factory.p99(s) for s in SECONDS]
    assert charts["Client latency"].log_scale
    for chart in charts.values():
        assert [mark.letter for mark in chart.marks] == ["E", "K", "E"]
        assert chart.marks[1].time == pytest.approx(factory.KILLED)


def test_there_are_on_cpu_and_off_cpu_flamegraphs(report: Report) -> None:
    (first,) = blocks(report, "flamegraph")
    assert isinstance(first, EmbeddedSvg) and first.title == "On-CPU"
    titles = [
        block.title
        for block in blocks(report, "more-flamegraphs")
        if isinstance(block, EmbeddedSvg)
    ]
    assert titles == ["Off-CPU"]


def test_environment_and_reproduction_steps_are_listed(report: Report, path: Path) -> None:
    environment = next(b for b in blocks(report, "environment") if isinstance(b, Table))
    assert row(environment, "CPU")[1] == "Example CPU 3000, 4 CPUs"
    assert row(environment, "Kernel")[1] == "Linux 6.1.0"
    assert row(environment, "Command")[1] == "kvtop --once --duration 40"
    commands = next(blocks(report, "reproduce"))
    assert f"kvtop report {shlex.quote(str(path))} -o report.html" in getattr(commands, "lines", ())


def test_the_mean_cpu_of_a_process_leaves_out_its_children_as_its_peak_does(tmp_path: Path) -> None:
    now, events = factory.STARTED, list[Event]()
    events.append(TargetsChanged(now, (Target("parent", 7, Role.OTHER),)))
    for second in range(1, 4):
        events.append(ProcessUsage(now + second, "parent", 7, 2.0, 0, 1, "running"))
        events.append(CounterReading(now + second, 1.0, "parent", TASK_CLOCK, 500.0, "msec"))
        children = ChildActivity(cpu_seconds=0.48)
        events.append(ProcessActivity(now + second, 1.0, "parent", 7, child_processes=children))
    path = write(tmp_path / "parent.kvtop", events, StackTable(), META)

    usage = table(compose(open_input(str(path))), "metrics", "CPU")

    assert row(usage, "parent")[1:3] == ["2.0%", "2.0%"]


def test_the_table_of_stack_quality_has_the_lost_share_of_the_tile(tmp_path: Path) -> None:
    issue = StackIssue(StackIssueKind.LOST, "perf", 50, "perf's buffers overflowed", "")
    stats = PipelineStats(factory.STARTED + 1, 100, 50, 0, 0, 0.1, "cpu-clock", 99, "fp", (issue,))
    path = write(tmp_path / "lost.kvtop", [stats], StackTable(), META)

    report = compose(open_input(str(path)))

    share = table(report, "methodology", "Stack quality").rows[0][0]
    assert report.tiles[-1].note == f"{share} lost"


def test_a_rounding_error_in_the_overhead_is_shown_as_zero(tmp_path: Path) -> None:
    overhead = Overhead(factory.STARTED + 1, 19.2, 0, 1.66e-14)
    path = write(tmp_path / "overhead.kvtop", [overhead], StackTable(), META)

    methodology = blocks(compose(open_input(str(path))), "methodology")

    sentence = "The median overhead was 19.2% of one core, including 0.0% for perf."
    assert Text(sentence) in methodology


def corpus_report(name: str) -> Report:
    return compose(open_input(str(RECORDINGS / f"{name}.kvtop")), with_flamegraphs=False)


def test_a_program_that_never_ran_gets_no_charts_or_tables_of_zeros() -> None:
    chart, usage = blocks(corpus_report("silent-peer"), "metrics")

    assert isinstance(chart, Chart) and chart.title == "Memory"
    assert isinstance(usage, Table) and "Peak RSS" in headings(usage)


@pytest.mark.live
def test_a_column_of_dashes_is_left_out() -> None:
    assert "Downtime" not in headings(table(corpus_report("demo"), "target", "Nodes"))


def test_the_same_functions_are_not_listed_twice(tmp_path: Path) -> None:
    file = tmp_path / "a.folded"
    file.write_text("main;checksum 300\nmain;parse 50\n")

    sections = {section.id for section in compose(open_input(str(file))).sections}

    assert "functions" in sections and "more-functions" not in sections


def test_a_single_sample_has_no_share() -> None:
    recording = Path(__file__).parents[1] / "fixtures" / "recordings" / "suspended.kvtop"
    report = compose(open_input(str(recording)), with_flamegraphs=False)

    assert table(report, "functions", "all: 1 sample").rows == []


def test_markdown_does_not_summarize_a_chart_beside_its_table(report: Report) -> None:
    text = write_markdown(report)

    assert "Peak RSS" in text and "**Memory**" not in text
