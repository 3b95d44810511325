"""The threads screen."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvtop.app.screens.function import FunctionScreen
from kvtop.app.screens.threads import ThreadsScreen
from kvtop.model.events import KernelState, OnFutex, Overhead, ThreadObservations, ThreadStart
from tests.app.run import Run
from tests.diagnosis.scenario import PID, Scenario
from tests.diagnosis.stacks import app
from tests.widgets.render import widget_text

pytestmark = pytest.mark.live

SIZE = (120, 40)
TICKER, RPC_1, RPC_2, SPARE, TIMER, UNSEEN = range(PID + 1, PID + 7)
NAMES = "shop", "ticker", "rpc-1", "rpc-2", "spare", "timer", "unseen"


@pytest.fixture
def run(tmp_path: Path) -> Run:
    scenario = Scenario()
    starts = tuple(ThreadStart(0.0, PID, tid, name) for tid, name in enumerate(NAMES, PID))
    scenario.event(ThreadObservations(0.0, life_events=starts))
    scenario.traced(0, 1, KernelState.RUNNING, TICKER).cpu_samples(900, app("tick", 32), tid=TICKER)
    scenario.traced(0, 0.1, KernelState.RUNNING).cpu_samples(90, app("parse", 5))
    scenario.traced(0.1, 1, KernelState.SLEEP).waits(0.9, KernelState.SLEEP, app("apply", 17))
    for tid in RPC_1, RPC_2:
        scenario.traced(0, 1, KernelState.MUTEX, tid, waits_on=OnFutex(64), waker=TICKER)
        scenario.waits(1, KernelState.MUTEX, app("put", 8), tid=tid, on=OnFutex(64))
    for tid in SPARE, TIMER:
        scenario.traced(0, 1, KernelState.EVENTS, tid)
    scenario.event(Overhead(float(scenario.seconds), 0.0, 0.0, 0))
    return Run(tmp_path, "--attach", "1", state=scenario.state)


def threads_screen(run: Run) -> ThreadsScreen:
    assert isinstance(run.app.screen, ThreadsScreen)
    return run.app.screen


@pytest.mark.parametrize("size", [(80, 24), SIZE, (200, 50)], ids=str)
async def test_each_row_has_its_states_and_what_it_mostly_does(
    run: Run, size: tuple[int, int]
) -> None:
    async with run.app.run_test(size=size) as run.pilot:
        assert "H threads" in await run.text()
        text = await run.press("H")

    assert re.search(r"ticker +100% +█+ +CPU in tick \(shop.py:32\)", text)
    assert re.search(r"shop +10% +░+ +sleeps in apply \(shop.py:17\)", text)
    verb = "waits for " if size[0] > 80 else ""
    assert re.search(rf"▸ rpc \(2\) +0% +▒+ +{verb}ticker's lock in put", text)
    assert re.search(r"unseen +0% +\?+ +not observed", text)
    assert re.search(r"▸ idle \(2\) +0% +·+ ", text)


async def test_a_thread_that_works_a_little_is_not_drawn_as_idle(tmp_path: Path) -> None:
    scenario = Scenario().cpu_samples(90, app("parse", 5))
    for turn in range(200):
        scenario.traced(turn / 200, (turn + 0.09) / 200, KernelState.RUNNING)
        scenario.traced((turn + 0.09) / 200, (turn + 1) / 200, KernelState.EVENTS)
    scenario.event(Overhead(float(scenario.seconds), 0.0, 0.0, 0))
    run = Run(tmp_path, "--attach", "1", state=scenario.state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.press("H")

    assert re.search(r" 9% +▂+ ", text)


async def test_d_shows_the_stacks_of_all_threads(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "d stacks" in await run.press("H")
        text = await run.press("d")

    assert re.search(r"2 threads \(rpc-1 \d+, rpc-2 \d+\) of .*: each waits for a lock", text)
    assert re.search(r"tick +shop.py:32", text)


async def test_d_cuts_a_call_that_is_too_long_for_its_line(tmp_path: Path) -> None:
    scenario = Scenario()
    call = app("f" * 60)
    scenario.traced(0, 1, KernelState.MUTEX).waits(1, KernelState.MUTEX, call)
    scenario.event(Overhead(float(scenario.seconds), 0.0, 0.0, 0))
    run = Run(tmp_path, "--attach", "1", state=scenario.state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.press("H", "d")

    assert re.search(r"f{55,}.{0,5}…", text)


async def test_d_waits_for_the_first_observation(tmp_path: Path) -> None:
    run = Run(tmp_path, "--attach", "1", state=Scenario().state)
    async with run.app.run_test(size=SIZE, notifications=True) as run.pilot:
        assert "No thread has been observed yet." in await run.press("H", "d")


async def test_d_shows_only_the_selected_thread(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("H", "down", "d")

    assert "The only thread ran" in text


async def test_a_group_expands_to_its_threads(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "spare" not in await run.press("H", "end")
        assert f"spare {SPARE}" in await run.press("e")


async def test_the_selected_thread_filters_perf_top_and_the_flamegraph(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("H", "down", "down")
        screen = threads_screen(run)
        perf_top, flamegraph = widget_text(screen.perf_top), widget_text(screen.flamegraph)

    assert "parse" in perf_top and "tick" not in perf_top
    assert "parse" in flamegraph and "tick" not in flamegraph


async def test_other_screens_show_the_filter_until_escape_clears_it(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "only ticker" in await run.press("H", "down", "f")
        assert "only ticker (esc: all)" in await run.press("escape", "H")
        assert "parse" not in widget_text(run.app.shown.dashboard.perf_top)

        assert "only ticker" not in await run.press("escape")
        assert "parse" in widget_text(run.app.shown.dashboard.perf_top)


async def test_the_arrow_keys_select_a_part_of_the_time(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("H", "left", "left")

    assert run.app.shown.scope.range and (
        run.app.shown.scope.range.start,
        run.app.shown.scope.range.end,
    ) == (20, 25)
    assert re.search("all threads .*─━+─", text) and "(esc: now)" in text


async def test_dragging_selects_a_part_of_the_time(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("H")
        pane = threads_screen(run).threads
        cells = pane.cells_of("track")
        await run.pilot.mouse_down(pane, (cells.start, 3))
        await run.pilot.mouse_up(pane, (pane.content_offset.x + cells[len(cells) // 2], 3))

    assert run.app.shown.scope.range and run.app.shown.scope.range.end == pytest.approx(15, abs=1)


async def test_enter_opens_the_function_of_the_row(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("H", "down", "down", "enter")
        assert isinstance(run.app.screen, FunctionScreen) and run.app.screen.frame.symbol == "apply"


async def test_the_list_of_commands_mentions_threads(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "H" in [
            key.label for key, _ in run.app.shown.dashboard.commands() if "thread" in key.text
        ]
