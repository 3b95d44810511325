"""Where the flamegraph widget draws its boxes, and how it scrolls through deep stacks."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from textual.pilot import Pilot

from kvtop.model.profile.stacks import StackTable
from kvtop.widgets.flamegraph.widget import Flamegraph
from tests.widgets.app import WidgetApp
from tests.widgets.render import widget_text

GRAPH_WIDTH = 100
BORDER_WIDTH = 2


@asynccontextmanager
async def showing(
    stacks: dict[tuple[str, ...], int],
) -> AsyncIterator[tuple[Flamegraph, Pilot[object]]]:
    table = StackTable()
    counts = {
        table.stack_id([table.frame_id(name, "/bin/x") for name in names]): weight
        for names, weight in stacks.items()
    }
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(GRAPH_WIDTH + BORDER_WIDTH, 24)) as pilot:
        graph.set_groups({"": counts}, "test")
        graph.focus()
        await pilot.pause()
        yield graph, pilot


@pytest.mark.parametrize("weights", [(60, 30, 10), (10, 30, 60)])
async def test_siblings_are_in_name_order_and_as_wide_as_their_share(
    weights: tuple[int, int, int],
) -> None:
    names = ("alpha", "beta", "gamma")
    stacks = {("main", name): weight for name, weight in zip(names, weights, strict=True)}

    async with showing(stacks) as (graph, _):
        row = next(line for line in widget_text(graph).splitlines() if "alpha" in line)

    alpha, beta, gamma = map(row.index, names)
    assert (beta - alpha, gamma - beta) == pytest.approx(weights[:2], abs=1)  # whole cells


async def test_view_scrolls_to_follow_the_selection_down_a_deep_stack() -> None:
    deep_stack = tuple(f"level{depth}" for depth in range(200))

    async with showing({deep_stack: 7}) as (graph, pilot):
        await pilot.press(*["down"] * 40)
        text = widget_text(graph)

    assert "level39 " in text
    assert "level5 " not in text


THIN_TOWER: dict[tuple[str, ...], int] = {("wide",): 96, ("thin_tower", "second", "third"): 4}


async def test_a_thin_tower_is_cut_short() -> None:
    async with showing(THIN_TOWER) as (graph, _):
        assert len(graph.state.layout.rows) == 2


async def test_a_zoom_shows_all_of_a_thin_tower() -> None:
    async with showing(THIN_TOWER) as (graph, pilot):
        await pilot.press("down", "left")
        graph.open_selection()

        assert "third" in widget_text(graph)


async def test_a_search_highlights_a_match_in_a_thin_tower() -> None:
    async with showing(THIN_TOWER) as (graph, _):
        graph.search(re.compile("third"))

        assert graph.state.select_next_match(1)


async def test_the_selection_can_climb_a_thin_tower() -> None:
    async with showing(THIN_TOWER) as (graph, pilot):
        await pilot.press("down", "left", "down", "down")

        assert graph.selected_function is not None and graph.selected_function.symbol == "third"
