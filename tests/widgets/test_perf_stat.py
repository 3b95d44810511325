"""The rows of the perf stat pane: rates, ratios, and missing values."""

from __future__ import annotations

import re
from itertools import takewhile
from pathlib import Path

import pytest

from kvtop.collectors.perf.events import EVENTS
from kvtop.model.events import (
    CommandExit,
    CounterReading,
    Overhead,
    ProcessUsage,
    Role,
    StressStats,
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
    table = takewhile(lambda line: line.strip("│ ") and "┈" not in line, lines)
    return [" ".join(re.sub(rf"│|{CURVE}|last [\d.]+ s ", " ", line).split()) for line in table]


async def rates(state: RunState, directory: Path, scope: Scope | None = None) -> list[str]:
    """Return each row's name and its value per second."""
    _, *lines = await rows(state, directory, scope)
    return [re.match(r"[a-z -]+\S+( [kMG]?B?m?s?(?= |$))?", line)[0] for line in lines]


@pytest.mark.parametrize(
    ("counts", "ratio"),
    [
        ({"cycles": 400, "instructions": 600}, "IPC 1.50"),
        ({"cycles:u": 400, "instructions:u": 600}, "IPC:u 1.50"),
        ({"cache-references": 400, "cache-misses": 100}, "cache-miss rate 25.0 %"),
        ({"slots": 1000, "topdown-be-bound": 450}, "backend bound 45.0 %"),
    ],
)
async def test_two_events_give_their_ratio(
    tmp_path: Path, counts: dict[str, int], ratio: str
) -> None:
    """The readings are constructed, because virtual machines have no hardware counters."""
    state = state_with_targets("a")
    for event, value in counts.items():
        count(state, "a", event, value)

    _, *lines = await rows(state, tmp_path)
    assert ratio in lines and len(lines) == 3


async def test_the_smallest_pane_shows_the_hardware_counters(tmp_path: Path) -> None:
    state = state_with_targets("node0", "node1", "node2", has_cluster=True)
    for event in EVENTS:
        count(state, "node0", event, 400)
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        await run.text()
        lines = widget_text(run.app.shown.dashboard.perf_stat).splitlines()[1:6]

    names = [line.split()[1] for line in lines]
    assert names == ["cycles", "instructions", "IPC", "cache-miss", "branch-miss"]


async def test_billions_fit_into_the_column_of_a_process(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "cycles", 3_412_345_678, running=0.5)
    count(state, "b", "cycles", 999_999, running=0.5)

    assert (await rows(state, tmp_path))[1] == "cycles ~3.41 G ~3.41 G ~3.41 G ~1 M"


async def test_an_inexact_software_counter_is_marked_as_a_lower_bound(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "task-clock", 500)
    count(state, "b", "task-clock", 250, running=0.5)

    assert await rows(state, tmp_path) == [
        "per s total a b",
        "task-clock ≥750 ms ≥750 ms 500 ms ≥250 ms",
    ]


@pytest.mark.parametrize(
    ("percent", "expected"),
    [
        (100, ["task-clock 1.01 s", "page-faults ≥300"]),
        (0, ["task-clock 10 ms", "page-faults 300"]),
    ],
)
async def test_a_sum_is_a_lower_bound_if_a_busy_target_was_never_counted(
    tmp_path: Path, percent: int, expected: list[str]
) -> None:
    state = state_with_targets("master", "worker")
    for second in range(3):
        state.apply(ProcessUsage(START + second, "master", 1, 1, 0, 1, "sleeping"))
        state.apply(ProcessUsage(START + second, "worker", 2, percent, 0, 1, "running"))
        count(state, "master", "task-clock", 10, second + 1)
        count(state, "master", "page-faults", 300, second + 1)

    assert set(expected) <= set(await rates(state, tmp_path))


@pytest.mark.parametrize(("seconds", "value"), [(10, "≥100"), (40, "100")])
async def test_a_mean_is_an_estimate_while_its_window_has_an_inexact_reading(
    tmp_path: Path, seconds: int, value: str
) -> None:
    state = state_with_targets("a")
    for second in range(1, seconds + 1):
        count(state, "a", "context-switches", 100, second, running=0.5 if second == 3 else 1.0)

    assert await rates(state, tmp_path) == [f"context-switches {value}"]


@pytest.mark.parametrize(("switches", "value"), [(2380, "≥2.3 k"), (23_800, "≥23 k")])
async def test_the_mark_of_an_estimate_does_not_touch_a_long_name(
    tmp_path: Path, switches: int, value: str
) -> None:
    state = state_with_targets("a")
    count(state, "a", "context-switches", switches, running=0.5)

    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(36, 7)) as pilot:
        await pilot.pause()

        assert re.search(f"context-switches +{value}", widget_text(pane))


async def test_a_reading_counts_only_for_its_time_in_the_window(tmp_path: Path) -> None:
    state = state_with_targets("a")
    state.apply(CounterReading(START + 11, 10.0, "a", "page-faults", 9000, ""))
    for second in range(12, 21):
        count(state, "a", "page-faults", 0, second=second)

    assert await rates(state, tmp_path, Scope(since=WindowStart(START + 10))) == ["page-faults 90"]


async def test_a_reading_from_before_the_window_is_neither_shown_nor_added(tmp_path: Path) -> None:
    state = state_with_targets("a", "b")
    count(state, "a", "page-faults", 1430, second=1)
    count(state, "b", "page-faults", 7, second=40)

    assert (await rows(state, tmp_path))[1] == "page-faults 7.0 1.44 k – 7.0"


@pytest.mark.parametrize(("is_down", "expected"), [(False, "143"), (True, "–")])
async def test_a_cluster_that_is_down_counts_nothing(
    tmp_path: Path, is_down: bool, expected: str
) -> None:
    state = state_with_targets("node0", has_cluster=True)
    count(state, "node0", "page-faults", 143)
    if is_down:
        state.apply(TargetsChanged(START + 1, ()))

    assert await rates(state, tmp_path) == [f"page-faults {expected}"]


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

    assert await rates(state, tmp_path, scope) == [f"page-faults {mean}"]


async def test_waiting_threads_come_before_page_faults_and_dirtied_pages(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "page-faults", 7)
    waiting = ThreadActivity(1, "a", cpu_seconds=0.2, run_queue_seconds=0.5, timeslices=9)
    state.apply(
        process_activity(START + 1, 1.0, "a", 1, threads=(waiting,), disk_written_bytes=1_900_000)
    )

    expected = ["run queue 500 ms", "page-faults 7.0", "pages dirtied 1.9 MB"]
    assert (await rates(state, tmp_path))[2:5] == expected


async def test_a_socket_server_is_not_said_to_make_no_reads_and_writes(tmp_path: Path) -> None:
    """The kernel counts neither send(2) nor recv(2) among a process's reads and writes."""
    state = state_with_targets("a")
    state.apply(process_activity(START + 1, 1.0, "a", 1, calls=0, total_bytes=0))

    names = [row.split()[0] for row in await rates(state, tmp_path)]
    assert names == ["user", "system", "run", "pages", "disk"]


@pytest.mark.parametrize("factor", [0.8, 1.2])
async def test_a_change_is_visible_in_a_graph_of_one_line(tmp_path: Path, factor: float) -> None:
    state = state_with_targets("a")
    for second in range(1, 61):
        count(state, "a", "page-faults", 1000 * (factor if second > 50 else 1), second)
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(58, 3)) as pilot:
        await pilot.pause()
        curve = re.findall(CURVE, widget_text(pane))

    assert len(set(curve[1:10])) == 1
    assert curve[-1] != curve[1]


async def test_spare_lines_have_a_large_graph_whose_scale_reaches_its_peak(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second in range(1, 31):
        count(state, "a", "page-faults", 2710 if second == 20 else 10, second)
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(60, 7)) as pilot:
        await pilot.pause()

        assert re.search(r"page-faults +100 .*\n.*page-faults ┈+ 0–[345] k/s", widget_text(pane))


async def test_other_counters_get_large_graphs_before_user_and_system_time(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "task-clock", 300)
    count(state, "a", "page-faults", 10)
    state.apply(process_activity(START + 1, 1.0, "a", 1, user_seconds=0.2, system_seconds=0.1))
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(60, 18)) as pilot:
        await pilot.pause()

        titles = re.findall(r"([a-z-]+) ┈", widget_text(pane))

    assert titles[:2] == ["task-clock", "page-faults"]


@pytest.mark.parametrize(
    ("task_clock", "user", "system"),
    [(276, "184 ms", "92 ms"), (300, "200 ms", "100 ms"), (900, "≥192 ms", "≥96 ms")],
    ids=["the scheduler counts more", "perf counts more", "children were not read"],
)
async def test_user_and_system_time_do_not_contradict_the_task_clock(
    tmp_path: Path, task_clock: int, user: str, system: str
) -> None:
    state = state_with_targets("a")
    count(state, "a", "task-clock", task_clock)
    state.apply(process_activity(START + 1, 1.0, "a", 1, user_seconds=0.192, system_seconds=0.096))

    assert (await rates(state, tmp_path))[1:3] == [f"user time {user}", f"system time {system}"]


async def test_a_95_column_terminal_has_small_graphs(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second in range(1, 31):
        count(state, "a", "context-switches", 3190, second)
        serve(state, 100, second)
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(95, 24)) as run.pilot:
        assert re.search(rf"context-switches 3.19 k +32 +{CURVE}{{5}}", await run.text())


async def test_a_finished_command_has_totals(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second in 1, 2, 3:
        count(state, "a", "task-clock", 500, second)
    state.apply(CommandExit(START + 3, START, 0, 1.4, 0.1, 2, disk_written_bytes=21_000_000))
    state.apply(TargetsChanged(START + 3, ()))

    assert (await rows(state, tmp_path))[:5] == [
        "per s total",
        "task-clock 500 ms 1.50 s",
        "user time 467 ms 1.40 s",
        "system time 33 ms 100 ms",
        "pages dirtied 7 MB 21 MB",
    ]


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

        assert re.search(r"page-faults +65 +123 ", await run.text())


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
    pane.set_fills_screen(True)
    async with WidgetApp(pane).run_test() as pilot:
        await pilot.pause()

        await pilot.click(offset=position_of(pilot.app, "per s"))

        assert pane.sort_key is None


def serve(state: RunState, operations: int, second: int) -> None:
    stats = StressStats(START + second, 1.0, operations, 0, 0, 0, 0.001, 0.002, 0.003, 8, 0, 0)
    state.apply(stats)


async def test_a_count_per_operation_covers_only_the_time_in_which_operations_were_counted(
    tmp_path: Path,
) -> None:
    state = state_with_targets("a")
    for second in range(1, 11):
        is_counted = second in (2, 3, 8)
        count(state, "a", "page-faults", 300 if is_counted else 900, second)
        if is_counted:
            serve(state, 100, second)

    assert await rows(state, tmp_path) == ["per s per op", "page-faults 720 3.0"]
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert "per op over 3 s" in await run.text()


async def test_user_and_system_time_per_operation_add_up_too(tmp_path: Path) -> None:
    state = state_with_targets("a")
    for second, task_clock in (1, 280), (2, 320):
        count(state, "a", "task-clock", task_clock, second)
        times = {"user_seconds": 0.225, "system_seconds": 0.075}
        state.apply(process_activity(START + second, 1.0, "a", 1, **times))
    serve(state, 1, second=1)

    assert (await rows(state, tmp_path))[1:4] == [
        "task-clock 300 ms 280 ms",
        "user time 225 ms 210 ms",
        "system time 75 ms 70 ms",
    ]


async def test_there_is_no_count_per_operation_without_operations(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "page-faults", 300)
    serve(state, 0, second=1)

    assert await rows(state, tmp_path) == ["per s per op", "page-faults 300"]


async def test_memory_is_not_shown_as_a_rate(tmp_path: Path) -> None:
    state = state_with_targets("a")
    state.apply(ProcessUsage(START + 1, "a", 1, 0.0, 64_000_000, 1, "running"))

    assert "memory: 64 MB in use" in await rows(state, tmp_path)


async def test_a_long_name_is_shown_whole(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "L1-dcache-load-misses:u", 300)

    assert (await rows(state, tmp_path))[1] == "L1-dcache-load-misses:u 300 300"


async def test_a_counter_has_a_row_from_the_time_that_it_first_counts(tmp_path: Path) -> None:
    state = state_with_targets("a")
    run = Run(tmp_path, state=state)
    shown = []
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        for second, migrations in (1, 0), (2, 5), (60, 0):
            count(state, "a", "page-faults", 100, second)
            count(state, "a", "cpu-migrations", migrations, second)
            shown.append("cpu-migrations" in await run.text())

    assert shown == [False, True, True]


async def test_an_idle_program_keeps_its_row_of_cpu_time(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "task-clock", 0)
    state.apply(ProcessUsage(START + 1, "a", 1, 0.0, 64_000_000, 1, "sleeping"))
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        assert re.search(r"task-clock +0 ", await run.text())


async def test_the_totals_of_proc_include_readings_that_are_no_longer_kept(tmp_path: Path) -> None:
    state, thread = state_with_targets("a"), ThreadActivity(1, "a", 0.3, 0.01, 1)
    cpu = {"user_seconds": 0.2, "system_seconds": 0.1}
    for second in range(1, 2001):
        count(state, "a", "task-clock", 300, second)
        state.apply(process_activity(START + second, 1.0, "a", 1, threads=(thread,), **cpu))
    assert len(state.activity.processes[1]) < 2000

    lines = await rows(state, tmp_path)

    assert lines[2:4] == ["user time 200 ms 400 s", "system time 100 ms 200 s"]
    assert "run queue 10 ms 20.0 s" in lines


@pytest.mark.parametrize("long_reading_ends", [20, 40], ids=["in the middle", "not read yet"])
async def test_a_rare_reading_of_proc_leaves_no_hole_in_a_graph(
    tmp_path: Path, long_reading_ends: int
) -> None:
    state, cpu = state_with_targets("a"), {"user_seconds": 0.2}
    for second in range(1, 36):
        count(state, "a", "task-clock", 200, second)
        if second == long_reading_ends:
            state.apply(process_activity(START + second, 10.0, "a", 1, user_seconds=2.0))
        elif not long_reading_ends - 10 < second < long_reading_ends:
            state.apply(process_activity(START + second, 1.0, "a", 1, **cpu))
    pane = PerfStatPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test(size=(70, 5)) as pilot:
        await pilot.pause()
        task_clock, user, *_ = (
            re.findall(CURVE, line) for line in widget_text(pane).splitlines()[1:]
        )

    assert len(user) > 25 and user == task_clock


async def test_the_two_columns_of_values_stand_apart(tmp_path: Path) -> None:
    state = state_with_targets("a")
    count(state, "a", "task-clock", 300)
    serve(state, 1000, second=1)
    run = Run(tmp_path, state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert re.search(r"300 ms {4,}300 µs", await run.text())
