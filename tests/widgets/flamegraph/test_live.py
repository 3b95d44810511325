"""The flamegraph pane that the dashboard embeds."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from textual.pilot import Pilot

from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.tree import ROOT
from kvtop.model.state.run_state import RunState
from kvtop.widgets.flamegraph.live import LiveFlamegraph
from tests.app.run import Run
from tests.factories.run import START, make_state
from tests.factories.stacks import stack
from tests.widgets.app import WidgetApp
from tests.widgets.render import widget_text

TRUNK = [f"trunk{depth}" for depth in range(8)]


def state_with_long_trunk() -> RunState:
    state = make_state(has_cluster=False)
    stacks = [stack(state.table, *TRUNK, leaf) for leaf in ("parse", "render")] * 10
    samples = (StackSample(START, 7, 7, "app", "cpu-clock", 1, stack_id) for stack_id in stacks)
    state.apply(SampleBatch(tuple(samples)))
    return state


@asynccontextmanager
async def shown(run: Run, height: int) -> AsyncIterator[tuple[LiveFlamegraph, Pilot[object]]]:
    graph = LiveFlamegraph(run.app.shown)
    async with WidgetApp(graph).run_test(size=(120, height)) as pilot:
        await pilot.pause()
        yield graph, pilot


async def test_a_short_pane_collapses_the_shared_trunk_into_the_root(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=7) as (graph, _):
        _, root, *_, last_row, _ = widget_text(graph).splitlines()

        assert "all" in root and "trunk0" in root
        assert "parse" in last_row and "render" in last_row


async def test_a_tall_pane_collapses_nothing(tmp_path: Path) -> None:
    async with shown(Run(tmp_path, state=state_with_long_trunk()), height=14) as (graph, _):
        assert "trunk0" in widget_text(graph).splitlines()[2]


async def test_frames_use_the_full_width_even_if_they_overflow(tmp_path: Path) -> None:
    async with shown(Run(tmp_path), height=4) as (graph, _):
        assert len(graph.state.layout.rows) > graph.size.height
        assert graph.state.boxes_in(0)[0].x1 == graph.size.width


async def test_the_selection_is_highlighted_only_with_the_focus(tmp_path: Path) -> None:
    async with shown(Run(tmp_path), height=8) as (graph, pilot):
        unselected = graph.render_line(1)
        await pilot.press("down")
        assert graph.render_line(1) != unselected

        graph.blur()
        await pilot.pause()

        assert graph.render_line(1) == unselected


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


async def test_the_graph_follows_the_selected_target(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with shown(run, height=8) as (graph, _):
        all_targets = graph.state.tree.total[ROOT]
        run.app.shown.label = "node0"

        graph.refresh_data()

        assert 0 < graph.state.tree.total[ROOT] < all_targets
