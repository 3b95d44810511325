"""The rows of the perf stat pane: rates, ratios, and missing values."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvtop.collectors.perf.events import EVENTS
from kvtop.model.events import (
    CommandExit,
    CounterReading,
    Overhead,
    Role,
    Target,
    TargetsChanged,
    ThreadActivity,
)
from kvtop.model.profile.scope import Scope, TimeRange, WindowStart
from kvtop.model.state.run_state import RunState
from kvtop.widgets.perf_stat import PerfStatPane, finished_command
from tests.app.run import Run
from tests.factories.activity import process_activity
from tests.factories.run import START, make_state
from tests.widgets.app import WidgetApp
from tests.widgets.render import position_of, widget_text

CURVE = "[▁▂▃▄▅▆▇█]"


def state_with_targets(*labels: str, has_cluster: bool = False) -> RunState:
    state = make_state(has_cluster)
    targets = tuple(Target(label, pid, Role.OTHER) for pid, label in enumerate(labels, 1))
    state.apply(TargetsChanged(START, targets))
    return state


def count(
    state: RunState, label: str, event: str, value: float, second: int = 1, running: float = 1.0
) -> None:
    state.apply(CounterReading(START + second, 1.0, label, event, value, "", running=running))
    state.apply(Overhead(START + second, 0.0, 0, 0.0))


async def rows(state: RunState, directory: Path, scope: Scope | None = None) -> list[str]:
    """Return the text of each row of the maximized pane, without its graph."""
    run = Run(directory, state=state)
    run.app.shown.scope = scope or run.app.shown.scope
    async with run.app.run_test(size=(120, 12)) as run.pilot:
        await run.press("6")
        lines = widget_text(run.app.shown.dashboard.perf_stat).splitlines()[1:-1]
    texts = (" ".join(re.sub(f"│|{CURVE}", " ", line).split()) for line in lines)
    return [text for text in texts if text and not text.startswith("graph: 0 to")]


@pytest.mark.parametrize(
    ("counts", "ratio"),
    [
        ({"cycles": 400, "instructions": 600}, "IPC 1.50"),
        ({"cycles:u": 400, "instructions:u": 600}, "IPC:u 1.50"),
        ({"cache-references": 400, "cache-misses": 100}, "cache-miss rate 25.0%"),
        ({"slots": 1000, "topdown-be-bound": 450}, "backend bound 45.0%"),
    ],
)
async def test_a_ratio_follows_its_events(
    tmp_path: Path, counts: dict[str, int], ratio: str
) -> None:
    """The readings are constructed, because virtual machines have no hardware counters."""
    state = state_with_targets("a")
    for event, value in counts.items():
        count(state, "a", event, value)

    assert (await rows(state, tmp_path))[2:] == [ratio]


async def test_the_smallest_pane_shows_the_hardware_counters(tmp_path: Path) -> None:
    state = state_with_targets("node0", "node1", "node2", has_cluster=True)
    for event in EVENTS:
        count(state, "node0", event, 400)
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        await run.text()
        lines = widget_text(run.app.shown.dashboard.perf_stat).splitlines()[1:6]

    names = [line.split()[1] for line in lines]
    assert names == ["cycles", "instructions", "IPC", "cache-misses", "branch-misses"]


async def test_billions_fit_into_the_column_of_a_process(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "cycles", 3_412_345_678, running=0.5)
    count(state, "b", "cycles", 999_999, running=0.5)

    assert (await rows(state, tmp_path))[1] == "cycles ~3.41G/s ~3.41G/s ~1M/s"


async def test_a_multiplexed_counter_is_marked_as_an_estimate(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "task-clock", 500)
    count(state, "b", "task-clock", 250, running=0.5)

    assert await rows(state, tmp_path) == [
        "all a b",
        "task-clock ~0.75 cores 0.50 cores ~0.25 cores",
    ]


@pytest.mark.parametrize(("seconds", "value"), [(10, "≥100/s"), (40, "100/s")])
async def test_a_mean_is_an_estimate_while_its_window_has_an_inexact_reading(
    tmp_path: Path, seconds: int, value: str
) -> None:
    state = state_with_targets("a")
    for second in range(1, seconds + 1):
        count(state, "a", "context-switches", 100, second, running=0.5 if second == 3 else 1.0)

    assert await rows(state, tmp_path) == [f"context-switches {value}"]


async def test_a_reading_counts_only_for_its_time_in_the_window(tmp_path: Path) -> None:
    state = state_with_targets("a")
    state.apply(CounterReading(START + 11, 10.0, "a", "page-faults", 9000, ""))
    for second in range(12, 21):
        count(state, "a", "page-faults", 0, second=second)

    assert await rows(state, tmp_path, Scope(since=WindowStart(START + 10))) == ["page-faults 90/s"]


async def test_a_reading_from_before_the_window_is_neither_shown_nor_added(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "page-faults", 1430, second=1)
    count(state, "b", "page-faults", 7, second=40)

    assert (await rows(state, tmp_path))[1] == "page-faults 7/s – 7/s"


@pytest.mark.parametrize(("is_down", "expected"), [(False, "143/s"), (True, "–")])
async def test_a_cluster_that_is_down_counts_nothing(
    tmp_path: Path, is_down: bool, expected: str
) -> None:
    state = state_with_targets("node0", has_cluster=True)
    count(state, "node0", "page-faults", 143)
    if is_down:
        state.apply(TargetsChanged(START + 1, ()))

    assert await rows(state, tmp_path) == [f"page-faults {expected}"]


@pytest.mark.parametrize(
    ("scope", "mean"),
    [(Scope(30), "200"), (Scope(1.5), "267"), (Scope(range=TimeRange(START, START + 2.5)), "180")],
)
async def test_a_rate_is_the_mean_of_the_shown_time(
    tmp_path: Path, scope: Scope, mean: str
) -> None:
    state = state_with_targets("a")
    for second in 1, 2, 3:
        count(state, "a", "page-faults", 100 * second, second)

    assert await rows(state, tmp_path, scope) == [f"page-faults {mean}/s"]


async def test_waiting_threads_come_before_page_faults_and_dirtied_pages(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "page-faults", 7)
    waiting = ThreadActivity(1, "a", cpu_seconds=0.2, run_queue_seconds=0.5, timeslices=9)
    state.apply(
        process_activity(START + 1, 1.0, "a", 1, threads=(waiting,), disk_written_bytes=1_900_000)
    )

    expected = ["run queue 0.50 threads", "page-faults 7/s", "pages dirtied 1.9 MB/s"]
    assert (await rows(state, tmp_path))[:3] == expected


async def test_a_socket_server_is_not_said_to_make_no_reads_and_writes(tmp_path: Path) -> None:
    """The kernel counts neither send(2) nor recv(2) among a process's reads and writes."""
    state = state_with_targets("a")
    state.apply(process_activity(START + 1, 1.0, "a", 1, calls=0, total_bytes=0))

    assert [row.split()[0] for row in await rows(state, tmp_path)] == ["run", "pages", "disk"]


@pytest.mark.parametrize("factor", [0.8, 1.2])
async def test_a_change_is_visible_in_a_graph_of_one_line(tmp_path: Path, factor: float) -> None:
    state = state_with_targets("a")
    for second in range(1, 61):
        count(state, "a", "page-faults", 1000 * (factor if second > 50 else 1), second)
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(48, 3)) as pilot:
        await pilot.pause()
        curve = re.findall(CURVE, widget_text(pane))

    assert len(set(curve[1:10])) == 1
    assert curve[-1] != curve[1]


async def test_the_scale_of_a_tall_graph_is_not_below_the_mean(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second in range(1, 31):
        count(state, "a", "page-faults", 2710 if second == 20 else 10, second)
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(60, 5)) as pilot:
        await pilot.pause()

        assert re.search(r"page-faults +100/s.*\n.*graph: 0 to 100/s", widget_text(pane))


async def test_a_finished_command_has_totals(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second in 1, 2, 3:
        count(state, "a", "task-clock", 500, second)
    state.apply(CommandExit(START + 3, START, 0, 1.4, 0.1, 2, disk_written_bytes=21_000_000))
    state.apply(TargetsChanged(START + 3, ()))

    assert (await rows(state, tmp_path))[:2] == ["task-clock 1.5 s", "pages dirtied 21 MB"]


async def test_the_totals_include_counts_that_arrive_after_the_exit(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "page-faults", 100)
    state.apply(process_activity(START + 1, 1.0, "a", 1))
    state.apply(CommandExit(START + 1.9, START, 0, 1.4, 0.1, 2))
    state.apply(TargetsChanged(START + 1.9, ()))
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.text()
        count(state, "a", "page-faults", 23, second=2)

        assert re.search(r"page-faults +123", await run.text())


def test_a_command_has_no_totals_while_a_target_still_runs(tmp_path: Path) -> None:
    state = state_with_targets("daemon")
    state.apply(CommandExit(START + 3, START, 0, 1.4, 0.1, 2))

    assert finished_command(Run(tmp_path, state=state).app.shown) is None


async def test_the_border_names_an_unsupported_event(tmp_path: Path) -> None:
    state = state_with_targets("a")
    state.apply(CounterReading(START + 1, 1.0, "a", "branches", None, "", supported=False))
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test() as pilot:
        await pilot.pause()

        assert "not supported: branches" in widget_text(pane)


async def test_a_click_on_a_title_does_not_sort_the_counters(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "cycles", 400)
    count(state, "b", "cycles", 600)
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    pane.fills_screen = True
    async with WidgetApp(pane).run_test() as pilot:
        await pilot.pause()

        await pilot.click(offset=position_of(pilot.app, "all"))

        assert pane.sort_key is None
