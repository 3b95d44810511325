"""The flamegraph pane that the dashboard embeds."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from textual.pilot import Pilot

from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.scope import Scope, WindowStart
from kvtop.model.profile.tree import ROOT
from kvtop.model.state.run_state import RunState
from kvtop.widgets.flamegraph.live import LiveFlamegraph
from kvtop.widgets.samples import shown_profile
from tests.app.run import Run
from tests.factories.run import START, make_state
from tests.factories.stacks import stack
from tests.widgets.app import WidgetApp
from tests.widgets.render import position_of, widget_text

TRUNK = [f"trunk{depth}" for depth in range(8)]


def add_samples(state: RunState, time: float, counts: dict[str, int]) -> None:
    samples = (
        StackSample(time, 7, 7, "app", "cpu-clock", 1, stack(state.table, *names.split()))
        for names, count in counts.items()
        for _ in range(count)
    )
    state.apply(SampleBatch(tuple(samples)))


def state_with_long_trunk() -> RunState:
    state = make_state(has_cluster=False)
    add_samples(state, START, {" ".join([*TRUNK, leaf]): 10 for leaf in ("parse", "render")})
    return state


@asynccontextmanager
async def shown(run: Run, height: int) -> AsyncIterator[tuple[LiveFlamegraph, Pilot[object]]]:
    graph = LiveFlamegraph(run.app.shown)
    async with WidgetApp(graph).run_test(size=(120, height)) as pilot:
        await pilot.pause()
        yield graph, pilot


async def test_a_short_pane_shows_where_the_time_divides(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=4) as (graph, _):
        _, first_row, last_row, _ = widget_text(graph).splitlines()

        assert "trunk7" in first_row
        assert "parse" in last_row and "render" in last_row


async def test_a_short_pane_has_no_row_for_the_root_even_with_few_samples(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    add_samples(state, START, {"serve parse": 2})

    async with shown(Run(tmp_path, state=state), height=6) as (graph, _):
        assert "serve" in widget_text(graph).splitlines()[1]


async def test_up_does_not_leave_the_first_row_of_a_short_pane(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=4) as (graph, pilot):
        graph.focus()
        await pilot.press("down", "up")

        assert graph.state.selected_row == 1


async def test_a_tall_pane_leaves_nothing_out(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=14) as (graph, _):
        assert "trunk0" in widget_text(graph).splitlines()[1]


async def test_a_zoom_brings_back_the_functions_that_were_left_out(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=4) as (graph, pilot):
        await pilot.press("down")

        graph.open_selection()

        assert [frame.symbol for frame in graph.state.tree.names(graph.state.zoom)] == TRUNK


async def test_a_search_finds_a_function_that_was_left_out(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=4) as (graph, _):
        graph.search(re.compile("trunk2"))

        assert graph.state.matched_weight() == graph.state.tree.total[ROOT]


async def test_frames_use_the_full_width_even_if_they_overflow(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=4) as (graph, pilot):
        graph.search(re.compile("trunk"))
        await pilot.pause()

        assert len(graph.state.layout.rows) > graph.size.height
        assert graph.inner_width == graph.size.width


async def test_the_selection_is_highlighted_only_with_the_focus(tmp_path: Path) -> None:
    async with shown(Run(tmp_path), height=8) as (graph, pilot):
        unselected = graph.render_line(0)
        await pilot.press("down")
        assert graph.render_line(0) != unselected

        graph.blur()
        await pilot.pause()

        assert graph.render_line(0) == unselected


async def test_a_few_new_samples_do_not_rebuild_the_graph(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with shown(run, height=8) as (graph, _):
        revision = graph.state.revision
        run.advance(60, 61)

        graph.refresh_data()

        assert graph.state.revision == revision


async def test_the_graph_follows_new_samples(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with shown(run, height=8) as (graph, _):
        revision = graph.state.revision
        run.advance(60, 65)

        graph.refresh_data()

        assert graph.state.revision > revision


async def test_the_graph_follows_a_new_window_at_once(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with shown(run, height=8) as (graph, _):
        run.app.shown.scope = Scope(since=WindowStart(run.app.shown.state.newest - 2))

        graph.refresh_data()

        assert graph.state.tree.total[ROOT] == shown_profile(run.app.shown, with_clients=True).total


async def test_a_young_window_is_followed_on_each_tick(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.app.shown.scope = Scope(since=WindowStart(run.app.shown.state.newest - 2))
    async with shown(run, height=8) as (graph, _):
        revision = graph.state.revision
        run.advance(60, 61)

        graph.refresh_data()

        assert graph.state.revision > revision


async def test_highlighting_a_hidden_function_leaves_the_graph_as_it_is(tmp_path: Path) -> None:
    state = state_with_long_trunk()
    (function,) = state.table.resolved(stack(state.table, "trunk2"))
    async with shown(Run(tmp_path, state=state), height=4) as (graph, _):
        before = graph.state.groups

        graph.highlight(function)
        graph.refresh_data()

        assert graph.state.groups == before
        assert graph.selected_function is None


async def test_the_graph_follows_the_selected_target(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with shown(run, height=8) as (graph, _):
        all_targets = graph.state.tree.total[ROOT]
        run.app.shown.label = "node0"

        graph.refresh_data()

        assert 0 < graph.state.tree.total[ROOT] < all_targets


async def test_highlighting_a_function_without_a_box_ends_the_last_highlight(
    tmp_path: Path,
) -> None:
    state = state_with_long_trunk()
    async with shown(Run(tmp_path, state=state), height=14) as (graph, _):
        for name in "parse", "never_sampled":
            graph.highlight(state.table.frame(state.table.frame_id(name, "/bin/x")))

        assert graph.selected_function is None


@pytest.mark.parametrize("height", [4, 30])
async def test_towers_keep_their_sides_when_callers_are_hidden(tmp_path: Path, height: int) -> None:
    state = make_state(has_cluster=False)
    add_samples(state, START, {"accept wrap serve render": 100, "pool query": 100})

    async with shown(Run(tmp_path, state=state), height) as (graph, _):
        assert position_of(graph.app, "render")[0] < position_of(graph.app, "query")[0]
