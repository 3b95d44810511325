"""The flamegraph screen: snapshots, linked tables, the footer, and saving."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace
from textual.widgets import Input

from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.app.screens.function import FunctionScreen
from kvtop.model.events import (
    BLOCKED,
    ON_CPU,
    WALL_CLOCK,
    KernelState,
    Precision,
    ProcessUsage,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    ThreadInterval,
    ThreadObservations,
    WaitBatch,
)
from kvtop.model.profile.frames import UNSAMPLED_KERNEL, Frame, make_frame, managed_frame
from kvtop.model.profile.scope import WindowStart
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT
from kvtop.model.state.run_state import RunState
from kvtop.widgets.flamegraph.live import LiveFlamegraph
from kvtop.widgets.perf_top import PerfTopPane
from tests.app.run import Run
from tests.factories.run import START, make_state
from tests.factories.stacks import stack, symbols_of
from tests.formats.svg_reader import read_svg
from tests.widgets.conftest import _utc as _utc
from tests.widgets.render import widget_text

pytestmark = pytest.mark.live

PROFILE = {
    "_start main parse hash": 40,
    "_start main parse": 5,
    "_start main render hash": 20,
    "_start main render k:vfs_write": 35,
}


def advance(state: RunState, seconds: float) -> None:
    state.apply(ProcessUsage(START + seconds, "app", 7, 1.0, 1, 1, "running"))


def samples(stack_id: int, count: int, seconds: float) -> tuple[StackSample, ...]:
    return (StackSample(START + seconds, 7, 7, "app", "cpu-clock", 1, stack_id),) * count


def add_samples(state: RunState, profile: dict[str, int], seconds: float) -> None:
    for names, count in profile.items():
        state.apply(SampleBatch(samples(stack(state.table, *names.split()), count, seconds)))
    advance(state, seconds + 1)


def c_program(profile: dict[str, int] = PROFILE) -> RunState:
    state = make_state(has_cluster=False)
    add_samples(state, profile, seconds=1)
    return state


def python_without_perf_support(library: str = "libc.so.6") -> RunState:
    """Return a run in which perf saw memmove, and the sampler saw build_csv in the same thread."""
    state = make_state(has_cluster=False)

    def stack_of(*frames: Frame) -> int:
        return state.table.stack_id([state.table.intern(frame) for frame in frames])

    eval_loop = make_frame("_PyEval_EvalFrameDefault", "python3.11")
    state.apply(SampleBatch(samples(stack_of(eval_loop, make_frame("memmove", library)), 50, 1)))
    in_python = samples(stack_of(managed_frame("build_csv", "/srv/slow.py", 17)), 20, 1)
    state.apply(RuntimeSampleBatch(tuple(sample._replace(event=ON_CPU) for sample in in_python)))
    advance(state, 2)
    return state


@asynccontextmanager
async def dashboard(
    directory: Path, state: RunState, size: tuple[int, int] = (120, 40)
) -> AsyncIterator[Run]:
    run = Run(directory, "--attach", "1", state=state)
    async with run.app.run_test(size=size) as run.pilot:
        yield run


@asynccontextmanager
async def flamegraph(
    directory: Path, state: RunState, size: tuple[int, int] = (120, 40)
) -> AsyncIterator[tuple[Run, FlamegraphScreen]]:
    async with dashboard(directory, state, size) as run:
        await run.press("f")
        assert isinstance(run.app.screen, FlamegraphScreen)
        yield run, run.app.screen


def footer(text: str) -> str:
    return text.splitlines()[-1]


def saved_stacks(path: Path) -> dict[str, int]:
    table = StackTable()
    counts, _ = read_svg(path.read_text(), table)
    return {" ".join(symbols_of(table, stack_id)): count for stack_id, count in counts.items()}


# Snapshots


async def test_a_snapshot_ignores_new_samples(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        before = await run.text()

        add_samples(run.session.state, {"main later": 500}, seconds=10)

        assert await run.text() == before
        assert re.search(r"snapshot at \d\d:\d\d:\d\d", before.splitlines()[0])


async def test_a_snapshot_stays_when_the_load_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        add_samples(run.session.state, {"main later": 500}, seconds=10)
        change = WindowStart(run.session.state.newest - 2, "CPU use rose")
        monkeypatch.setattr(run.session, "latest_change", lambda: change)

        assert "all · 100 samples" in await run.text()
        assert run.app.shown.scope.since == change


async def test_perf_top_ranks_a_flat_profile_with_many_samples(tmp_path: Path) -> None:
    flat = {f"main step{number}": 2 for number in range(100)}
    async with dashboard(tmp_path, c_program(flat)) as run:
        assert re.search(r"1\.0%.*step", await run.press("2"))


async def test_a_snapshot_outlives_the_samples_in_the_ring(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        state = run.session.state
        add_samples(state, {"main later": 500}, seconds=2 * state.ring.seconds)
        state.table.compact()
        state.table.compact()

        text = await run.press("a")

        assert "all · 100 samples" in text and "_start" in text


async def test_capital_l_follows_new_samples(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        await run.press("L")
        add_samples(run.session.state, {"main later": 500}, seconds=10)

        text = await run.text()

        assert "all · 600 samples" in text and "live" in text.splitlines()[0]
        assert "L snapshot" in footer(text)


@pytest.mark.parametrize("keys", ["LL", "vvv", "vLvvL", "hjkl"])
async def test_a_snapshot_is_still_there_after_other_views(tmp_path: Path, keys: str) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        add_samples(run.session.state, {"main later": 500}, seconds=10)

        assert "all · 100 samples" in await run.press(*keys)


async def test_a_snapshot_before_the_first_sample_goes_live(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, make_state(has_cluster=False)) as (run, _):
        add_samples(run.session.state, PROFILE, seconds=1)

        assert "all · 100 samples" in await run.text()


async def test_the_source_screen_has_the_weights_of_the_snapshot(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        add_samples(run.session.state, {"main later": 500}, seconds=10)

        assert "total 60.0%, self 60.0%" in await run.press("tab", "enter")


# Tables


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)])
async def test_the_table_lists_self_and_total_by_self(
    tmp_path: Path, size: tuple[int, int]
) -> None:
    async with flamegraph(tmp_path, c_program(), size) as (_, screen):
        rows = re.findall(r"([\d.]+)% +([\d.]+)% +━* +(\w+)", widget_text(screen.functions))

        assert rows[:3] == [
            ("60.0", "60.0", "hash"),
            ("35.0", "55.0", "render"),
            ("5.0", "45.0", "parse"),
        ]


async def test_raw_symbols_stay_switched_on_in_perf_top(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        assert re.search(r"35% █\S* +35% .* vfs_write", await run.press("a", "escape"))


async def test_the_symbols_tab_of_perf_top_switches_the_table_too(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        run.app.screen.query_one(PerfTopPane).action_show_mode("symbols")

        assert re.search(r"35.0% +35.0% .* vfs_write", await run.press("f"))


async def test_the_table_can_be_sorted_by_total(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("tab", "greater_than_sign")

        assert [row.total for row in screen.functions.shown] == [60, 55, 45]


async def test_off_cpu_time_is_sorted_by_total(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        assert "▼total" in await run.press("w")


async def test_selecting_a_frame_moves_the_table_cursor(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("down", "down")

        assert screen.functions.chosen is not None
        assert screen.functions.chosen.frame.symbol == "render"


async def test_the_table_cursor_selects_the_widest_frame_of_its_function(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("tab", "down", "up")

        state = screen.flamegraph.state
        assert [frame.symbol for frame in state.tree.names(state.selected)] == [
            "main",
            "parse",
            "hash",
        ]


async def test_selecting_a_function_outside_the_zoom_zooms_out(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("down", "down", "left", "enter", "tab", "up")

        assert screen.flamegraph.state.zoom == ROOT
        assert screen.flamegraph.selected_function is not None
        assert screen.flamegraph.selected_function.symbol == "render"


async def test_callers_and_callees_follow_the_selection(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("down", "down")

        assert re.search(r"55.0% +main", widget_text(screen.callers))
        assert re.search(r"35.0% +vfs_write.*\n.*20.0% +hash", widget_text(screen.callees))


async def test_the_selected_frame_has_its_total_and_self_share(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        assert re.search(
            r"parse +total 45.0% .* self 5.0%", await run.press("down", "down", "left")
        )


async def test_the_small_pane_gives_the_shares_of_the_selected_frame(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        await run.text()
        run.app.shown.dashboard.flamegraph.focus()

        assert re.search(r"parse +total 45.0% +self 5.0%", await run.press("down", "down", "left"))


async def test_the_unsampled_kernel_says_how_to_see_its_functions(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        await run.text()
        run.app.shown.show_function(UNSAMPLED_KERNEL)

        assert "Run kvtop with sudo" in await run.text()


async def test_enter_on_a_caller_selects_it(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        assert "Callers of parse" in await run.press("tab", "tab", "enter")


async def test_enter_on_a_row_opens_the_function(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        assert "enter callers" in footer(await run.press("tab"))
        await run.press("enter")

        assert isinstance(run.app.screen, FunctionScreen)
        assert run.app.screen.frame.symbol == "hash"


async def test_a_stray_sample_is_not_shown_as_a_percentage(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program({"main stray": 1})) as (run, _):
        graph_text = await run.press("down")
        source_text = await run.press("tab", "enter")

        assert "only 1 sample" in graph_text and "%" not in graph_text
        assert "total 1 of 1" in source_text and "%" not in source_text


async def test_tables_that_do_not_fit_are_one_key_away(tmp_path: Path) -> None:
    deep = c_program({" ".join(f"level{depth}" for depth in range(30)): 100})
    async with flamegraph(tmp_path, deep, (80, 24)) as (run, _):
        assert "Top functions" not in await run.text()
        assert re.search("Top functions.*Callers of level29", await run.press("tab"))


@pytest.mark.parametrize("name", ["operator[]", "raft.(*node).run", "operator|"])
async def test_a_search_finds_a_pasted_name(tmp_path: Path, name: str) -> None:
    state = c_program({f"main {name}": 30, "main operator+": 70})
    async with flamegraph(tmp_path, state) as (run, _):
        await run.press("slash")
        run.app.screen.query_one(Input).value = name

        assert "matched 30.0%" in await run.press("enter")


async def test_a_search_counts_hidden_frames(tmp_path: Path) -> None:
    state = c_program({"main save __Pyx_call": 30, "main load": 70})
    async with flamegraph(tmp_path, state) as (run, _):
        await run.press("slash")
        run.app.screen.query_one(Input).value = "Pyx"

        assert "matched 30.0%, with hidden frames" in await run.press("enter")


async def test_a_look_at_the_tables_keeps_the_zoom(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("end", "enter", "tab", "shift+tab")

        state = screen.flamegraph.state
        assert state.tree.frame_at(state.zoom).symbol == "vfs_write"


async def test_the_graph_gets_the_focus_of_a_table_that_disappears(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, screen):
        await run.press("tab")
        await run.pilot.resize_terminal(90, 14)
        await run.text()

        assert screen.flamegraph.has_focus


# The dashboard's pane


async def test_a_row_of_perf_top_highlights_its_boxes(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        run.app.screen.query_one(PerfTopPane).focus()
        await run.press("down")

        graph = run.app.screen.query_one(LiveFlamegraph)
        assert graph.is_linked and graph.selected_function.symbol == "render"


async def test_a_box_highlights_its_row_of_perf_top(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        run.app.screen.query_one(LiveFlamegraph).focus()
        await run.press("j", "j", "h")

        perf_top = run.app.screen.query_one(PerfTopPane)
        assert perf_top.shows_cursor and perf_top.selected_function.symbol == "parse"


# Python frames from the Python sampler


async def test_without_root_there_is_one_graph_as_with_root(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, python_without_perf_support()) as (_, screen):
        assert not screen.native.display


@pytest.mark.parametrize(
    ("library", "is_named"),
    [("libsqlite3.so.0", True), ("libc.so.6", False), ("libpython3.11.so.1.0", False)],
)
async def test_the_pane_names_a_busy_library_that_polled_stacks_lack(
    tmp_path: Path, library: str, is_named: bool
) -> None:
    async with dashboard(tmp_path, python_without_perf_support(library)) as run:
        assert (
            f"100% of the time is in {library.partition('.so')[0]}," in await run.text()
        ) is is_named


async def test_python_and_perf_frames_are_shown_but_not_joined(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, python_without_perf_support()) as (run, screen):
        await run.press("a")

        python, native = widget_text(screen.flamegraph), widget_text(screen.native)
        assert "build_csv" in python and "memmove" not in python
        assert "memmove" in native and "build_csv" not in native


async def test_an_early_native_wait_does_not_stand_for_later_python_waits(tmp_path: Path) -> None:
    state = python_without_perf_support()
    native = stack(state.table, "main", "nanosleep")
    python = state.table.stack_id([state.table.intern(managed_frame("rest", "/srv/slow.py", 3))])
    state.apply(WaitBatch((StackSample(START + 2.1, 7, 7, "app", BLOCKED, 10**8, native),)))
    for second in range(3, 9):
        end = START + second
        sample = StackSample(end, 7, 7, "app", WALL_CLOCK, 10**9, python)
        state.apply(RuntimeSampleBatch((sample,)))
        wait = ThreadInterval(7, 7, end - 1, end, 1.0, KernelState.SYNC, Precision.SAMPLED)
        state.apply(ThreadObservations(end, (wait,)))
    advance(state, 9)

    async with dashboard(tmp_path, state) as run:
        text = await run.press("w", "a")

    assert "rest" in text and "nanosleep" not in text


async def test_a_refresh_may_come_before_the_screen_has_its_panes(tmp_path: Path) -> None:
    async with dashboard(tmp_path, python_without_perf_support()) as run:
        shown = run.app.shown
        shown.open_named("flamegraph")

        shown.set_scope(replace(shown.scope, all_frames=True))

        assert "memmove" in await run.press()


@pytest.mark.parametrize("keys", ["", "3"])
async def test_the_count_is_that_of_the_stacks_behind_the_names(tmp_path: Path, keys: str) -> None:
    async with dashboard(tmp_path, python_without_perf_support()) as run:
        assert set(re.findall(r"(\d+) samples", await run.press(*keys))) == {"20"}


async def test_a_function_of_the_native_graph_has_samples_on_its_screen(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, python_without_perf_support()) as (run, _):
        text = await run.press("a", "tab", "enter")

        assert "memmove" in text and "50 samples" in text


# Footer


async def test_the_footer_names_what_enter_does(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        assert "enter" not in footer(await run.text())
        assert "enter zoom" in footer(await run.press("down"))
        assert "enter callers" in footer(await run.press("enter"))


async def test_compare_is_offered_only_with_something_to_compare(tmp_path: Path) -> None:
    async with flamegraph(tmp_path, c_program(), (200, 50)) as (run, _):
        assert "d compare" not in footer(await run.text())
        assert "d compare" in footer(await run.press("b"))


# Saving


@pytest.mark.parametrize("keys", ["s", "fs", "ts", "rs"])
async def test_s_saves_the_displayed_flamegraph_from_any_screen(tmp_path: Path, keys: str) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        await run.press(*keys)

        (path,) = run.session.saved_paths
        assert saved_stacks(path) == {
            names.replace("k:", ""): count for names, count in PROFILE.items()
        }


@pytest.mark.parametrize(("keys", "has_all_frames"), [("s", False), ("as", True), ("fas", True)])
async def test_a_saved_flamegraph_opens_with_the_frames_of_the_screen(
    tmp_path: Path, keys: str, has_all_frames: bool
) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        await run.press(*keys)

        assert ("<title>_start (" in run.session.saved_paths[0].read_text()) is has_all_frames


@pytest.mark.parametrize("keys", [(), ("down", "enter", "enter")], ids=["graph", "function"])
async def test_s_saves_the_snapshot_not_the_newest_samples(
    tmp_path: Path, keys: tuple[str, ...]
) -> None:
    async with flamegraph(tmp_path, c_program()) as (run, _):
        add_samples(run.session.state, {"main later": 500}, seconds=10)

        await run.press(*keys, "s")

        assert sum(saved_stacks(run.session.saved_paths[0]).values()) == 100


async def test_a_repeated_key_does_not_stack_its_toast(tmp_path: Path) -> None:
    async with dashboard(tmp_path, c_program()) as run:
        for _ in range(3):
            await run.press("T")

        assert len(run.toasts().splitlines()) == 1


@pytest.mark.parametrize("name", ["perf.folded", "perf.svg"])
async def test_capital_s_includes_python_names(tmp_path: Path, name: str) -> None:
    async with dashboard(tmp_path, python_without_perf_support()) as run:
        await run.press("S")

        assert "build_csv" in (run.session.saved_paths[0] / name).read_text()


async def test_a_comparison_is_of_the_snapshot_and_in_points(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    add_samples(state, PROFILE, 1)
    advance(state, 2)
    run = Run(tmp_path, "--attach", "7", state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("f", "b")
        add_samples(state, {"_start main later": 900}, 3)
        advance(state, 4)

        text = await run.press("d")

    assert "(100 → 100 samples) 0.0 points" in text
