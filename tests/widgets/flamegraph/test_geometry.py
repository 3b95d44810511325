"""Where the flamegraph widget draws its boxes, and how it scrolls through deep stacks."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from textual.pilot import Pilot

from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT
from kvtop.widgets.dialogs import compile_pattern
from kvtop.widgets.flamegraph.widget import Flamegraph
from tests.widgets.app import WidgetApp
from tests.widgets.render import position_of, widget_text

TERMINAL_WIDTH = 103
"""That leaves 100 cells for the boxes."""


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
    async with WidgetApp(graph).run_test(size=(TERMINAL_WIDTH, 24)) as pilot:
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


@pytest.mark.live
async def test_view_scrolls_to_follow_the_selection_down_a_deep_stack() -> None:
    deep_stack = tuple(f"level{depth}" for depth in range(200))

    async with showing({deep_stack: 7}) as (graph, pilot):
        await pilot.press("home", *["down"] * 40)
        text = widget_text(graph)

    assert "level39 " in text
    assert "level5 " not in text


THIN_TOWER: dict[tuple[str, ...], int] = {("wide",): 96, ("thin_tower", "second", "third"): 4}


async def test_a_thin_tower_is_drawn_whole() -> None:
    async with showing(THIN_TOWER) as (graph, _):
        assert len(graph.state.layout.rows) == 4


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


def footer(graph: Flamegraph) -> str:
    """Return the line that describes the selected frame, or else the heaviest stack."""
    return " ".join(widget_text(graph).splitlines()[-2].strip("│ ").split())


async def test_the_heaviest_stack_is_listed() -> None:
    stacks = {("main", "alpha"): 30, ("main", "beta", "hash"): 50, ("main", "beta"): 20}

    async with showing(stacks) as (graph, _):
        assert footer(graph) == "50.0% main › beta › hash"


async def test_the_heaviest_stack_ends_where_the_time_is() -> None:
    stacks = {("main", "hash"): 96, ("main", "hash", "interrupt"): 4}

    async with showing(stacks) as (graph, _):
        assert footer(graph) == "100.0% main › hash"


async def test_a_long_heaviest_stack_loses_its_outer_frames() -> None:
    async with showing({tuple(f"level{depth}" for depth in range(15)): 30}) as (graph, _):
        assert re.fullmatch(r"100.0% … › level\d .* › level14", footer(graph))


async def test_a_heaviest_stack_of_20_000_frames_is_listed() -> None:
    async with showing({("even", "odd") * 10_000: 30}) as (graph, _):
        graph.state.select(ROOT)
        graph.redraw()

        assert re.fullmatch(r"100.0% … › .* › even › odd", footer(graph))


@pytest.mark.parametrize("depth", [2, 30])
async def test_the_graph_has_the_whole_width(depth: int) -> None:
    async with showing({("main",) * depth: 30}) as (graph, _):
        assert graph.state.layout.rows[0][0].x1 == graph.inner_width


async def test_a_click_on_a_name_beside_a_box_zooms_to_it() -> None:
    async with showing(THIN_TOWER) as (graph, pilot):
        await pilot.click(offset=position_of(pilot.app, "second"))

        assert graph.state.tree.frame_at(graph.state.zoom).symbol == "second"


async def test_a_thin_tower_can_be_read_without_a_zoom() -> None:
    async with showing(THIN_TOWER) as (graph, _):
        assert re.search(r"second .*\n.*third ", widget_text(graph))


async def test_the_arrow_keys_skip_the_frames_that_are_too_narrow() -> None:
    narrow = {(f"tiny{number}",): 1 for number in range(26)}

    async with showing({("wide",): 970, ("small", "hash"): 4, **narrow}) as (graph, pilot):
        await pilot.press("j", "l")

        assert footer(graph).startswith("wide total 97.0%")


@pytest.mark.parametrize("key", ["down", "pagedown", "end"])
async def test_the_keys_do_not_descend_to_a_frame_that_is_too_narrow(key: str) -> None:
    async with showing({("wide",): 999, ("wide", "tiny"): 1}) as (graph, pilot):
        await pilot.press("down", key)

        assert graph.state.tree.frame_at(graph.state.selected).symbol == "wide"


@pytest.mark.parametrize(("depth", "marks"), [(20, 0), (21, 1)])
async def test_a_tower_is_marked_if_it_continues_beyond_the_pane(depth: int, marks: int) -> None:
    async with showing({tuple(f"level{n}" for n in range(depth)): 70}) as (graph, pilot):
        await pilot.press("home")

        assert widget_text(graph).count("▾") == marks


async def test_a_search_in_a_zoom_gives_both_shares() -> None:
    async with showing({("a", "hash"): 15, ("a",): 45, ("b", "hash"): 40}) as (graph, pilot):
        await pilot.press("down")
        graph.open_selection()
        graph.search(re.compile("hash"))

        assert "matched 55.0% of all, 25.0% of the zoom" in widget_text(graph)


async def test_the_view_begins_where_a_long_trunk_divides() -> None:
    trunk = ("middleware",) * 50

    async with showing({(*trunk, "parse"): 60, (*trunk, "render"): 40}) as (graph, _):
        assert re.search(r"middleware +▴[\s\S]*render", widget_text(graph))


async def test_a_caller_that_matches_has_all_of_the_zoom() -> None:
    async with showing({("main", "a"): 60, ("main", "b"): 40}) as (graph, pilot):
        await pilot.press("down", "down")
        graph.open_selection()
        graph.search(re.compile("main"))

        assert "100.0% of the zoom" in widget_text(graph)


async def test_the_selection_returns_with_the_zoom() -> None:
    async with showing({("alpha",): 60, ("beta", "hash"): 40}) as (graph, pilot):
        await pilot.press("down")
        graph.open_selection()
        graph.search(re.compile("hash"))
        await pilot.press("n")
        graph.search(None)

        graph.zoom_out()

        assert footer(graph).startswith("alpha total 60.0%")


async def test_a_name_can_be_searched_as_its_label_shows_it() -> None:
    async with showing({("etcd/mvcc.(*store).Put",): 60, ("other",): 40}) as (graph, _):
        graph.search(compile_pattern("…/mvcc.(*store).Put", graph.state.table.symbols()))

        assert graph.state.matched_weight() == 60
