"""The dashboard: its panes, maximizing, perf top's tabs, and the keys of the Raft pane."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec.structs import replace
from textual.widget import Widget

from kvtop.analysis.time_series import counter_rate
from kvtop.app.screens.function import FunctionScreen
from kvtop.diagnosis.model import Diagnosis, Finding, Kind, Severity
from kvtop.model.events import (
    CollectorStatus,
    CommandExit,
    CounterReading,
    Health,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    ProcessUsage,
    Role,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.model.events.trace import BlockRow, Latency, TraceCoverage, TraceReading, TraceView
from kvtop.model.profile.frames import managed_frame
from kvtop.widgets.charts import ChartPane
from kvtop.widgets.dialogs import AskScreen
from tests.analysis.profiles import python
from tests.app.run import Run
from tests.diagnosis.scenario import Scenario, cpu_bound
from tests.factories.run import START, filled, make_state
from tests.factories.session import controls_of
from tests.factories.store import TracedCluster
from tests.widgets import golden
from tests.widgets.conftest import _utc as _utc
from tests.widgets.render import screen_text, widget_text

SIZE = (120, 40)
SIZES = [(80, 24), (120, 40), (200, 50)]
PANES = [
    ("0", "Diagnosis"), ("1", "Raft"), ("2", "perf top"), ("3", "Flamegraph"), ("4", "Throughput"),
    ("5", "Latency"), ("6", "perf stat"),
]  # fmt: skip


@pytest.fixture
def cluster(tmp_path: Path) -> Run:
    """A healthy cluster whose leader is node1."""
    return Run(tmp_path)


@pytest.fixture
def service(tmp_path: Path) -> Run:
    return Run(tmp_path, "--attach", "1", state=filled(has_cluster=False))


def report(run: Run, name: str, **changes: object) -> None:
    """Deliver a new status of a node, half a second after the newest event."""
    state = run.session.state
    status = replace(state.cluster.nodes[name], time=state.newest + 0.5)
    state.apply(replace(status, **changes))  # type: ignore[arg-type]


def lose_quorum(run: Run) -> None:
    report(run, "node1", state=NodeState.DOWN, role=Role.UNKNOWN, pid=None)
    report(run, "node2", state=NodeState.PAUSED)
    for _ in range(3):
        report(run, "node0", role=Role.CANDIDATE, leader=None)


def size_id(size: tuple[int, int]) -> str:
    return f"{size[0]}x{size[1]}"


# Layout


@pytest.mark.parametrize("size", SIZES, ids=size_id)
async def test_snapshot_of_a_healthy_cluster(cluster: Run, size: tuple[int, int]) -> None:
    async with cluster.app.run_test(size=size) as cluster.pilot:
        golden.check(f"dashboard-cluster-{size_id(size)}.txt", await cluster.text())


@pytest.mark.parametrize("size", SIZES, ids=size_id)
async def test_snapshot_of_a_service(service: Run, size: tuple[int, int]) -> None:
    async with service.app.run_test(size=size) as service.pilot:
        golden.check(f"dashboard-service-{size_id(size)}.txt", await service.text())


async def test_snapshot_of_a_cluster_without_quorum(cluster: Run) -> None:
    lose_quorum(cluster)
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        golden.check("dashboard-no-quorum-80x24.txt", await cluster.text())


@pytest.mark.parametrize("size", [(80, 24), (100, 30), (120, 30)], ids=size_id)
async def test_perf_top_and_perf_stat_are_shown_in_small_terminals(
    cluster: Run, size: tuple[int, int]
) -> None:
    async with cluster.app.run_test(size=size) as cluster.pilot:
        text = await cluster.text()

    assert re.search(r"(?s)2 perf top.*6 perf stat", text)
    assert "append_entries" in text and "task-clock" in text


async def test_a_target_without_requests_charts_cpu_and_memory(service: Run) -> None:
    async with service.app.run_test(size=SIZE) as service.pilot:
        assert re.search(r"(?s)4 CPU.*5 Memory", await service.text())


@pytest.mark.live
@pytest.mark.parametrize(("key", "title"), PANES)
async def test_a_number_maximizes_its_pane(cluster: Run, key: str, title: str) -> None:
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        text = await cluster.press(key)

    assert re.findall(r"╭ (\d [A-Za-z ]+?) ─", text) == [f"{key} {title}"]
    assert text.splitlines()[-2].startswith("╰")


@pytest.mark.parametrize("key", ["2", "escape"])
async def test_a_maximized_pane_is_restored(cluster: Run, key: str) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        assert "1 Raft" in await cluster.press("2", key)


async def test_a_click_on_a_title_maximizes_the_pane(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        await cluster.pilot.click(cluster.app.shown.dashboard.perf_stat, offset=(5, 0))

        assert "1 Raft" not in await cluster.text()


# Charts


def plot_and_axis(chart: Widget) -> tuple[str, str]:
    """Return a character for each cell of a chart's width, "#" or " ", and its time axis."""
    _, *lines, axis = widget_text(chart).splitlines()
    columns = zip(*(line[3 + ChartPane.SCALE_WIDTH : -2] for line in lines), strict=True)
    return "".join(" " if set(column) <= {" ", "┈"} else "#" for column in columns), axis


@pytest.mark.live
@pytest.mark.parametrize(("seconds", "filled_share"), [(6.5, 0.2), (18.5, 0.62), (150, 1)])
async def test_a_young_run_fills_only_its_part_of_the_time_axis(
    tmp_path: Path, seconds: float, filled_share: float
) -> None:
    run = Run(tmp_path, "--attach", "4242", state=filled(seconds, has_cluster=False))
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        plot, axis = plot_and_axis(run.app.shown.dashboard.cpu)

    assert "-30 s" in axis
    assert re.fullmatch(" *#+", plot)
    assert plot.count("#") == pytest.approx(filled_share * len(plot), abs=1.5)


async def test_the_charts_and_perf_stat_cover_the_time_window(service: Run) -> None:
    async with service.app.run_test(size=SIZE) as service.pilot:
        await service.text()
        dashboard = service.app.shown.dashboard
        texts = list(map(widget_text, (dashboard.cpu, dashboard.memory, dashboard.perf_stat)))

    assert all(re.search(" (-|last )30 s ", text) for text in texts)


async def test_a_small_terminal_shows_the_latencies_beside_the_throughput(cluster: Run) -> None:
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        await cluster.text()
        text = widget_text(cluster.app.shown.dashboard.throughput)

    assert re.search(r"(?s)p50 [\d.]+ ms.*\d ops/s.*p99 [\d.]+ ms", text)


async def test_a_short_command_fills_the_time_axis(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    state.apply(TargetsChanged(START, (Target("app", 7, Role.OTHER),)))
    state.apply(CommandExit(START + 2.5, START + 2, 0, 0.4, 0.0, 2))
    state.apply(CounterReading(START + 2.51, 0.51, "app", "task-clock", 400, "msec"))
    state.apply(TargetsChanged(START + 2.6, ()))
    run = Run(tmp_path, "--attach", "7", state=state)
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        plot, axis = plot_and_axis(run.app.shown.dashboard.cpu)

    assert re.search(r"-0.5 s .* exit", axis)
    assert set(plot) == {"#"}


async def test_a_fault_is_marked_on_the_time_axis(cluster: Run) -> None:
    cluster.session.state.apply(Marker(START + 55, MarkerKind.PAUSE, "node0 paused", "node0"))
    async with cluster.app.run_test(size=(200, 50)) as cluster.pilot:
        await cluster.text()
        axis = widget_text(cluster.app.shown.dashboard.throughput).splitlines()[-1]

    assert re.search(r"(node0 paused ▲|▲ node0 paused).* now", axis)


async def test_the_throughput_is_that_since_the_last_fault(cluster: Run) -> None:
    state = cluster.session.state
    last, now = state.throughput.last, state.newest
    assert last is not None
    state.apply(Marker(now, MarkerKind.PAUSE, "node0 paused", "node0"))
    state.apply(replace(last, time=now + 1.5, interval=1, operations=0))
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        text = await cluster.text()

    assert " 0 ops/s" in text
    assert "last 2 s" in text


def test_the_last_rate_of_a_dead_node_is_not_added_to_later_ones() -> None:
    state = make_state()
    for label, second in ("node0", 1), ("node1", 1), ("node1", 2):
        state.apply(
            CounterReading(
                time=START + second, interval=1, label=label, event="cs", value=5, unit=""
            )
        )
    state.apply(NodeStatus(START + 2, "node0", None, NodeState.DOWN))

    assert counter_rate(state, "cs", START + 2) == [(START + 2, 5)]


async def test_a_paused_node_has_no_cpu_usage(cluster: Run) -> None:
    state = cluster.session.state
    state.apply(replace(state.cluster.nodes["node1"], state=NodeState.PAUSED))
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        [row] = re.findall(r"‖ +node1.*", await cluster.text())

    assert not re.search("[%▁-█]", row)


@pytest.mark.live
@pytest.mark.parametrize("name", ["trace", "lock", "mem", "sched", "annotate"])
async def test_the_help_knows_the_commands_of_perf(cluster: Run, name: str) -> None:
    async with cluster.app.run_test(size=SIZE):
        assert any(f"(perf {name})" in key.text for key, _ in cluster.app.top.commands())


async def test_a_working_disk_has_no_errors_and_a_failing_one_a_whole_count(cluster: Run) -> None:
    state, latency = cluster.session.state, Latency(900, 900, 0.2, 0.004)
    rows = tuple(BlockRow(f"sd{failed}", "write", "kv", latency, 1, failed) for failed in (0, 123))
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        cluster.app.action_trace("block_io")
        state.apply(
            TraceReading(TraceView.BLOCK_IO, TraceCoverage(state.newest, 1.0, 1.0, 900.0, 0), rows)
        )

        assert re.findall(r"failed\S* \S*", await cluster.text()) == ["failed 123"]


async def test_the_machines_panes_are_numbered_in_reading_order(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    state.info = replace(state.info, is_machine=True)
    run = Run(tmp_path, "-a", state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert re.findall(r"╭ (\d) ", await run.text()) == list("012345678")


# perf top


async def test_perf_top_switches_from_functions_to_raw_symbols(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        functions = await cluster.press("2")
        symbols = await cluster.press("right")

    assert "Persister.flush" in functions and "ext4_sync_file" not in functions
    assert re.search(r"\d+%.* ext4_sync_file +\[kernel\]", symbols)


async def perf_top_of(scenario: Scenario, directory: Path, size: tuple[int, int]) -> str:
    run = Run(directory, "--attach", "7", state=scenario.state)
    async with run.app.run_test(size=size) as run.pilot:
        await run.text()
        return widget_text(run.app.shown.dashboard.perf_top)


@pytest.mark.parametrize("size", SIZES, ids=str)
async def test_perf_top_drops_columns_before_it_cuts_a_name(
    tmp_path: Path, size: tuple[int, int]
) -> None:
    name, file = "ReplicationStream.encode", "replication_log.py"
    scenario = cpu_bound().cpu_samples(3000, managed_frame(name, f"/srv/{file}", 105))

    text = await perf_top_of(scenario, tmp_path, size)

    assert name in text and "…" not in text
    assert (f"{file}:105" in text) is (size != SIZES[0])


@pytest.mark.parametrize(("in_call", "expected"), [(1600, True), (1400, False)])
async def test_perf_top_names_the_call_with_most_of_the_self_time(
    tmp_path: Path, in_call: int, expected: bool
) -> None:
    scenario = cpu_bound().cpu_samples(3000 - in_call, python("reply"))
    scenario.cpu_samples(in_call, python("reply"), "write libc.so.6", "vfs_write [kernel.kallsyms]")

    assert ("reply → write" in await perf_top_of(scenario, tmp_path, SIZE)) is expected


@pytest.mark.live
async def test_enter_opens_the_source_of_the_hottest_function(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press("2", "enter")

        assert isinstance(cluster.app.screen, FunctionScreen)
        hottest = cluster.session.cpu_functions(cluster.app.shown.scope).functions[0]
        assert cluster.app.screen.frame == hottest.frame


@pytest.mark.live
async def test_the_function_screen_shows_the_self_time_of_perf_top(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        functions = cluster.session.cpu_functions(cluster.app.shown.scope).functions
        flush = next(row for row in functions if row.symbol == "Persister.flush")
        cluster.app.shown.show_function(flush.frame)

        assert f"self {flush.self_share:.1%}" in await cluster.text()


async def test_one_stray_sample_has_its_count_and_no_percentage(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    stack = state.table.stack_id([state.table.intern(managed_frame("tick", "/srv/app.py"))])
    state.apply(TargetsChanged(START, (Target("app", 7, Role.OTHER),)))
    state.apply(SampleBatch((StackSample(START + 1, 7, 7, "app", "cpu-clock", 1, stack),)))
    state.apply(ProcessUsage(START + 2, "app", 7, 0.0, 1, 1, "sleeping"))
    run = Run(tmp_path, "--attach", "7", state=state)
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("2")

    assert re.search(r" 1 █+ +1 .* tick", text) and "1 sample" in text
    assert "%" not in text


async def test_the_call_that_runs_a_native_event_loop_is_named_as_that(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    frame = managed_frame("Runner.run", "/usr/lib/python3.11/asyncio/runners.py")
    stack = state.table.stack_id([state.table.intern(frame)])
    state.apply(SampleBatch((StackSample(START + 1, 7, 7, "app", "cpu-clock", 1, stack),) * 50))
    run = Run(tmp_path, "--attach", "7", state=state)
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert re.search(r"100% .* the event loop", await run.press("2"))


# The Raft pane


async def test_a_lost_quorum_is_shown_without_waiting_for_the_next_refresh(tmp_path: Path) -> None:
    run = Run(tmp_path, "--refresh", "10")
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        run.app.tick = lambda: None  # type: ignore[method-assign]
        run.app._refresh_data = lambda: None  # type: ignore[method-assign]
        lose_quorum(run)

        while "NO QUORUM" not in screen_text(run.app).splitlines()[0]:
            await run.pilot.pause(0.05)


@pytest.mark.parametrize(
    ("key", "fault"),
    [
        ("x", "kill"),
        ("p", "pause"),
        ("n", "partition"),
        ("d", "slowdisk"),
        ("h", "planthotspot"),
    ],
)
async def test_one_key_injects_a_fault_into_the_leader(cluster: Run, key: str, fault: str) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press(key)

    assert cluster.session.faults == [f"{fault} node1"]


@pytest.mark.live
@pytest.mark.parametrize(
    ("key", "effect", "hint", "undo"),
    [
        ("x", {"state": NodeState.DOWN, "role": Role.UNKNOWN}, "x restart", "restart"),
        ("p", {"state": NodeState.PAUSED}, "p resume", "resume"),
        ("n", {"partitioned": True}, "n heal network", "heal"),
        ("d", {"disk_delay": 0.1}, "d restore disk", "restoredisk"),
        ("h", {"hotspot": True}, "h remove hotspot", "removehotspot"),
    ],
)
async def test_the_same_key_undoes_a_fault_after_another_node_was_elected(
    cluster: Run, key: str, effect: dict[str, object], hint: str, undo: str
) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press(key)
        report(cluster, "node1", **effect)
        report(cluster, "node2", role=Role.LEADER, term=8)
        assert hint in await cluster.text()

        await cluster.press(key)

    assert cluster.session.faults[1:] == [f"{undo} node1"]


async def test_the_footer_offers_the_hotspot_in_every_pane(cluster: Run) -> None:
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        text = await cluster.press("2")

    assert "h hotspot" in text.splitlines()[-1]


async def test_readonly_does_not_plant_a_hotspot(tmp_path: Path) -> None:
    run = Run(tmp_path, "--readonly")
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "h hotspot" not in await run.press("h")

    assert not run.session.faults


@pytest.mark.live
@pytest.mark.parametrize("size", [(50, 16), *SIZES], ids=size_id)
async def test_a_pane_has_the_same_number_at_every_size(
    cluster: Run, size: tuple[int, int]
) -> None:
    async with cluster.app.run_test(size=size) as cluster.pilot:
        text = await cluster.text()

    shown = set(re.findall(r"╭ (\d [A-Za-z]+(?: top| stat)?) ", text))
    assert {"0 Diagnosis", "2 perf top"} <= shown
    assert shown <= {f"{key} {title}" for key, title in PANES}
    assert "0-6 maximize" in text


async def test_the_maximized_raft_pane_has_a_chart_for_each_node_and_the_events(
    cluster: Run,
) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        text = await cluster.press("1")

    assert text.count("│ fsync p99 ") == text.count(" committed ") == 3
    assert "Events, newest first" in text


async def test_the_cursor_follows_the_leader(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        report(cluster, "node1", role=Role.FOLLOWER, term=8)
        report(cluster, "node0", role=Role.LEADER, term=8)

        assert "node0:  x kill" in await cluster.text()


async def test_the_cursor_stays_on_a_node_that_the_user_selected(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press("tab", "down")
        report(cluster, "node0", role=Role.LEADER, term=8)

        assert "node2:  x kill" in await cluster.text()


@pytest.mark.live
@pytest.mark.parametrize("pane", [key for key, _ in PANES])
async def test_the_fault_keys_work_in_every_pane(cluster: Run, pane: str) -> None:
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        await cluster.press(pane, *"hxpnd")

    faults = "planthotspot", "kill", "pause", "partition", "slowdisk"
    assert cluster.session.faults == [f"{fault} node1" for fault in faults]


@pytest.mark.live
async def test_n_selects_the_next_match_while_the_flamegraph_is_searched(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press("3", "slash", *"flush", "enter")
        await cluster.press("n")

    assert not cluster.session.faults


async def test_a_fault_key_hits_the_new_leader_while_the_raft_pane_is_hidden(cluster: Run) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press("2")
        report(cluster, "node1", role=Role.FOLLOWER, term=8)
        report(cluster, "node0", role=Role.LEADER, term=8)
        await cluster.text()
        await cluster.press("x")

    assert cluster.session.faults == ["kill node0"]


async def test_h_removes_the_hotspot_of_a_node_that_is_not_selected(cluster: Run) -> None:
    report(cluster, "node0", hotspot=True)
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        *_, bottom_of_diagnosis = widget_text(cluster.app.shown.dashboard.diagnosis).splitlines()
        assert "h remove hotspot" in bottom_of_diagnosis
        await cluster.press("h")

    assert cluster.session.faults == ["removehotspot node0"]


async def test_a_fault_key_says_that_it_needs_a_cluster(service: Run) -> None:
    async with service.app.run_test(size=SIZE) as service.pilot:
        await service.press("x")

        assert "only into a Raft cluster" in service.toasts()


@pytest.mark.parametrize(("keys", "victim"), [((), "the leader"), (("tab", "down"), "node2")])
async def test_a_healthy_demo_suggests_the_first_faults(
    cluster: Run, keys: tuple[str, ...], victim: str
) -> None:
    async with cluster.app.run_test(size=(80, 24)) as cluster.pilot:
        assert f"a hotspot, x to kill {victim}, or T to tune" in await cluster.press(*keys)


async def test_the_suggestion_takes_no_row_from_the_outline(tmp_path: Path) -> None:
    run = Run(tmp_path, state=TracedCluster().state)
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.text()

    assert "or T to tune" in text
    assert "└ AppendEntries and its reply" in text


@pytest.mark.live
@pytest.mark.parametrize(
    ("node", "advice"),
    [
        ("node1", "Try: restart node1 (press x)"),
        ("node0", "Try: restart node0 (select it in the Raft pane, and press x)"),
    ],
)
async def test_the_advice_to_restart_a_node_names_its_key(
    cluster: Run, node: str, advice: str
) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        report(cluster, node, state=NodeState.DOWN, role=Role.UNKNOWN, pid=None)

        assert advice in await cluster.text()


async def test_x_is_not_advised_if_it_would_restart_all_nodes(cluster: Run) -> None:
    controls_of(cluster.session).nodes_share_launcher = True
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        report(cluster, "node1", state=NodeState.DOWN, role=Role.UNKNOWN, pid=None)
        text = await cluster.text()

    assert "x restart all nodes" in text and "press x" not in text


async def test_x_is_not_advised_once_the_supervisor_has_ended(cluster: Run) -> None:
    state = cluster.session.state
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.text()
        state.apply(CollectorStatus(state.newest, "supervisor", Health.UNAVAILABLE, "It ended."))
        report(cluster, "node1", state=NodeState.DOWN, role=Role.UNKNOWN, pid=None)
        text = await cluster.text()

    assert "restart node1" in text and "press x" not in text


@pytest.mark.live
async def test_enter_opens_the_finding_of_a_cluster(cluster: Run) -> None:
    shown = cluster.app.shown
    hottest = cluster.session.cpu_functions(shown.scope).functions[0]
    finding = Finding("cluster-hotspot", Kind.CPU, Severity.WARNING, "Hot", function=hottest)
    cluster.session.diagnosis = lambda scope: Diagnosis((finding,))  # type: ignore[method-assign]
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        await cluster.press("h", "enter")

        assert isinstance(cluster.app.screen, FunctionScreen) and shown.label is None


@pytest.mark.live
@pytest.mark.parametrize(("answer", "faults"), [("enter", []), ("y", ["kill node1"])])
async def test_a_cluster_with_the_users_data_needs_a_confirmation(
    tmp_path: Path, answer: str, faults: list[str]
) -> None:
    run = Run(tmp_path, "--dir", str(tmp_path))
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "Kill node1 with SIGKILL?" in await run.press("x")
        await run.press(answer)

    assert run.session.faults == faults


async def test_readonly_offers_no_fault_and_says_why(tmp_path: Path) -> None:
    run = Run(tmp_path, "--readonly")
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "x kill" not in await run.text()
        await run.press("x")

        assert not isinstance(run.app.screen, AskScreen) and "--readonly" in run.toasts()
    assert not run.session.faults


@pytest.mark.parametrize(("key", "load"), [("plus", "2,000"), ("minus", "400")])
async def test_plus_and_minus_change_the_load(cluster: Run, key: str, load: str) -> None:
    async with cluster.app.run_test(size=SIZE) as cluster.pilot:
        assert f"load {load}/s" in await cluster.press(key)


async def test_a_service_is_offered_neither_load_nor_requests(service: Run) -> None:
    async with service.app.run_test(size=(200, 50)) as service.pilot:
        footer = (await service.text()).splitlines()[-1]

    assert "load" not in footer and "requests" not in footer


@pytest.mark.parametrize(
    ("key", "reason"), [("r", "No single requests"), ("plus", "does not control the load")]
)
async def test_a_key_that_is_not_offered_says_why(service: Run, key: str, reason: str) -> None:
    async with service.app.run_test(size=SIZE) as service.pilot:
        await service.press(key)

        assert service.app.screen is service.app.shown.dashboard and reason in service.toasts()
