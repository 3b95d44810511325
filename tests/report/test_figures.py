"""Every figure of a report against one that is worked out here from what was recorded."""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import sqrt
from pathlib import Path
from statistics import median

import pytest

from kvtop.config.layer_rules import load_rules
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.events import Role
from kvtop.profile.scope import Scope, TimeRange
from kvtop.profile.stacks import StackTable
from kvtop.report.blocks import Block, Chart, Flame, Report, Table, Text
from kvtop.report.compose import compose
from kvtop.report.source import open_material
from tests.factories import report as made
from tests.factories.recordings import write
from tests.factories.run import START, make_state, play

SECONDS = range(made.SECONDS)
NODES = ("node0", "node1", "node2")


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return made.record(tmp_path_factory.mktemp("report") / "made.kvtop")


@pytest.fixture(scope="module")
def report(path: Path) -> Report:
    return compose(open_material(str(path), load_rules(None, {})))


def blocks(report: Report, section: str) -> Iterator[Block]:
    yield from next(part.blocks for part in report.sections if part.id == section)


def table(report: Report, section: str, caption: str) -> Table:
    return next(
        block
        for block in blocks(report, section)
        if isinstance(block, Table) and block.caption.startswith(caption)
    )


def column(found: Table, name: str) -> list[str]:
    return [row[found.head.index(name)] for row in found.rows]


def row(found: Table, first: str) -> list[str]:
    return next(list(r) for r in found.rows if r[0] == first)


def cpu_seconds(name: str) -> float:
    """What /proc told: nothing of the first second, which has no reading before it."""
    return sum(made.cpu(name, s) / 100 for s in SECONDS if s > 0 and made.lives(name, s))


def samples_of(*names: str, role: Role | None = None) -> dict[str, int]:
    """Samples by the name of the stack, as `made.Stacks` has them."""
    stacks = made.Stacks(StackTable())
    words = {getattr(stacks, word): word for word in ("encode", "send", "hostile", "nameless")}
    words[stacks.broken] = "broken"
    found: dict[str, int] = {}
    for name in names:
        for second in SECONDS:
            if made.lives(name, second) and role in (None, made.role(name, second)):
                for stack, count in stacks.of(name, second).items():
                    found[words[stack]] = found.get(words[stack], 0) + count
    return found


def test_throughput_and_latency(report: Report) -> None:
    done = sum(made.rate(s) for s in SECONDS)
    p99 = median(value for s in SECONDS if (value := made.p99(s)) is not None)
    clients = next(b for b in blocks(report, "figures") if isinstance(b, Table))
    assert row(clients, "Operations")[1] == f"{done:,}"
    assert row(clients, "Throughput")[1] == f"{done / made.SECONDS:,.0f}/s"
    assert row(clients, "Throughput")[2] == "0 to 1,040 in an interval"
    assert row(clients, "p99")[1] == f"{1e3 * p99:.0f} ms"
    assert row(clients, "p99")[2] == f"median; worst 250 ms at +0:{made.KILLED + 2}"
    assert row(clients, "p50")[1] == f"{1e3 * p99 / 4:.1f} ms"
    assert row(clients, "p99.9")[1] == f"{2e3 * p99:.0f} ms"
    assert row(clients, "Errors")[1:] == ["2", f"{200 / (done + 2):.2f}% of all"]
    reads = sum(made.rate(s) // 2 for s in SECONDS)
    assert row(clients, "Operations")[2] == f"{reads:,} reads, {done - reads:,} writes"


def test_cpu_and_its_cost(report: Report) -> None:
    # From the first reading of /proc to the last.
    span = made.SECONDS - 1
    usage = table(report, "figures", "CPU")
    for name in (*NODES, "client0"):
        assert row(usage, name)[1] == f"{100 * cpu_seconds(name) / span:.1f}%"
        most = max(made.cpu(name, s) for s in SECONDS if s > 0 and made.lives(name, s))
        assert row(usage, name)[2] == f"{most:.1f}%"
        last = max(s for s in SECONDS if made.lives(name, s))
        # In the unit of the chart above it.
        assert row(usage, name)[3] == f"{(50 + last) * 1.048576:.1f} MB"
    cores = sum(cpu_seconds(name) for name in NODES) / span
    each = cores / (sum(made.rate(s) for s in SECONDS) / made.SECONDS)
    tiles = {tile.name: tile.value for tile in report.tiles}
    assert tiles["CPU per operation"] == f"{1e3 * each:.1f} ms"
    assert tiles["fdatasync p99"] == f"{(2 + 4 + 2) / 3:.1f} ms"


def test_counters(report: Report) -> None:
    counters = table(report, "figures", "Counters")
    switches = 500 * sum(made.lives(name, s) for name in NODES for s in SECONDS)
    each = switches / sum(made.rate(s) for s in SECONDS)
    assert row(counters, "context-switches") == [
        "context-switches", "500", "500", "500", f"{each:.2f}",
    ]  # fmt: skip
    assert "cycles" not in column(counters, "Counter")
    missing = table(report, "method", "What is missing")
    assert row(missing, "cycles")[1] == "this machine has no such counters"
    assert row(missing, "python")[1] == "Python 3.2 is not supported"


def test_hot_spots_of_every_role(report: Report) -> None:
    everybody = samples_of(*NODES, "client0")
    beside = {"tcp_sendmsg": "send", "json_encode": "encode", "[unknown]": "nameless"}
    # What the kernel and libraries did for the program's function is its own.
    program = ("encode", "send")
    expected = [("everything", everybody, {s: everybody[name] for s, name in beside.items()})]
    for caption, roles in (("leader", Role.LEADER), ("followers", Role.FOLLOWER), ("nodes", None)):
        counts = samples_of(*NODES, role=roles)
        own = sum(counts.get(name, 0) for name in program)
        expected.append((caption, counts, {"KVServer.apply": own}))
    for caption, counts, functions in expected:
        total = sum(counts.values())
        found = table(report, "hot", caption)
        assert found.caption.endswith(f": {total:,} samples")
        for symbol, samples in functions.items():
            share = samples / total
            at = column(found, "Function").index(symbol)
            assert column(found, "Self")[at] == f"{100 * share:.1f}%"
            assert column(found, "Samples")[at] == f"{samples:,}"
            error = 196 * sqrt(share * (1 - share) / total)
            assert column(found, "±")[at] == f"±{error:.1f}"
    clients = sum(samples_of("client0").values())
    assert table(report, "hot", f"clients: {clients:,} samples")


def test_layers(report: Report) -> None:
    counts = samples_of(*NODES)
    total = sum(counts.values())
    layers = table(report, "layers", "Shares of the CPU")
    assert row(layers, "network")[1] == f"{100 * counts['send'] / total:.1f}%"
    assert row(layers, "serialisation")[1] == f"{100 * counts['encode'] / total:.1f}%"
    assert row(layers, "all")[1] == f"{total:,}"
    shares = [float(text.rstrip(" %")) for text in column(layers, "nodes")[:-1]]
    assert sum(shares) == pytest.approx(100, abs=0.3)
    # node0 is among them although it was dead when the recording ended.
    assert layers.head[1:] == ("nodes", "leader", "followers", "clients")


def test_findings_are_those_of_the_screen(report: Report, tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    events = list(play(state, START, START + 30))
    path = write(tmp_path / "run.kvtop", events, state.table)
    for event in events:
        state.apply(event)
    whole = Scope(range=TimeRange(START - 1, START + 31))
    screen = Diagnoser(state).diagnosis(whole)
    shown = compose(open_material(str(path), ()), flames=False).diagnosis
    assert shown.summary is not None and screen.summary is not None
    assert (shown.findings, shown.summary.text) == (screen.findings, screen.summary.text)
    # Older recordings do not say what the processes did: their samples still name the function.
    assert re.search(r"uses \d+% of CPU time", report.diagnosis.findings[0].text)


def test_what_answers_is_open_and_comes_first(report: Report) -> None:
    assert [part.id for part in report.sections if not part.closed] == ["flame", "figures"]
    assert [part.id for part in report.sections][:2] == ["flame", "figures"]


def test_flaws_of_the_samples(report: Report) -> None:
    counts = samples_of(*NODES, "client0")
    total = sum(counts.values())
    text = " ".join(b.text for b in blocks(report, "method") if isinstance(b, Text))
    text = text
    assert f"{100 * counts['broken'] / total:.1f}% of {total:,} samples do not reach" in text
    assert f"{100 * counts['nameless'] / total:.1f}% end in a function without a name" in text
    lost = made.LOST_PER_SECOND * made.SECONDS
    assert f"perf lost {lost:,} more ({100 * lost / (total + lost):.2f}%)" in text
    flaws = table(report, "method", "Flaws")
    assert flaws.rows[0][0] == f"{100 * counts['nameless'] / total:.1f}%"
    assert flaws.rows[0][1:3] == ("has no name", "libx.so")


def test_the_life_of_the_nodes(report: Report) -> None:
    nodes = table(report, "target", "Nodes")
    assert column(nodes, "At the end") == ["unknown, down", "leader, up", "follower, up"]
    # Statuses come at 0.1 s, 1.1 s ...: 39 stretches of a second each.
    told = made.SECONDS - 1
    led = [made.KILLED, told - made.KILLED - 1, 0]
    assert column(nodes, "Led for") == [f"{100 * seconds / told:.1f}%" for seconds in led]
    assert column(nodes, "Down") == [f"{told - made.KILLED} s", "–", "–"]
    assert column(nodes, "PIDs") == ["100", "101", "102"]
    happened = table(report, "target", "What happened")
    assert column(happened, "Event") == ["E election", "K kill", "E election"]
    before = [made.rate(s) for s in range(made.KILLED - 5, made.KILLED)]
    kill = happened.rows[1]
    assert kill[3:] == (f"{sum(before) / 5:,.0f}", "0", "250 ms")


def test_charts_have_every_interval_and_every_mark(report: Report) -> None:
    charts = {block.title: block for block in blocks(report, "figures") if isinstance(block, Chart)}
    assert set(charts) == {
        "Throughput", "Latency of the clients", "CPU", "Memory", "fdatasync of the nodes",
        "context-switches",
    }  # fmt: skip
    rates = charts["Throughput"].lines[0].points
    assert [value for _, value in rates] == [made.rate(s) for s in SECONDS]
    assert [time for time, _ in rates] == pytest.approx([s + 1 for s in SECONDS])
    slow = next(line for line in charts["Latency of the clients"].lines if line.name == "p99")
    assert [value for _, value in slow.points] == [made.p99(s) for s in SECONDS]
    assert charts["Latency of the clients"].log
    for chart in charts.values():
        assert [mark.letter for mark in chart.marks] == ["E", "K", "E"]
        assert chart.marks[1].time == pytest.approx(made.KILLED)


def test_flamegraphs(report: Report) -> None:
    (first,) = blocks(report, "flame")
    assert isinstance(first, Flame) and first.title == "The program on the CPU"
    titles = [block.title for block in blocks(report, "flames") if isinstance(block, Flame)]
    assert titles == ["Everything on the CPU", "Off the CPU"]


def test_what_ran_and_how_to_do_it_again(report: Report, path: Path) -> None:
    ran = next(b for b in blocks(report, "ran") if isinstance(b, Table))
    assert row(ran, "CPU")[1] == "Example CPU 3000, 4 CPUs"
    assert row(ran, "Kernel")[1] == "Linux 6.1.0"
    assert row(ran, "Command")[1] == "kvtop run --duration 40"
    again = next(blocks(report, "again"))
    assert f"kvtop report {path} -o report.html" in getattr(again, "lines", ())
