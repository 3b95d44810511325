"""The flamegraph widget: keyboard and mouse navigation, search, and changing data."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from textual.color import Color
from textual.pilot import Pilot

from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.widgets.flamegraph.widget import Flamegraph
from tests.factories.stacks import nodes_of, stack
from tests.widgets.app import WidgetApp
from tests.widgets.render import position_of, screen_text, style_of, widget_text


def small_profile() -> tuple[StackTable, dict[int, int]]:
    """Return all -> main -> {alpha 60 -> leaf 20, beta 30 -> leaf 30, gamma 10}."""
    table = StackTable()
    main, alpha, beta, gamma, leaf = (
        table.frame_id(name, "/bin/x") for name in ("main", "alpha", "beta", "gamma", "leaf")
    )
    return table, {
        table.stack_id([main, alpha]): 40,
        table.stack_id([main, alpha, leaf]): 20,
        table.stack_id([main, beta, leaf]): 30,
        table.stack_id([main, gamma]): 10,
    }


class Harness:
    """A flamegraph of `small_profile`, and the application that hosts it."""

    def __init__(self) -> None:
        self.table, self.counts = small_profile()
        self.graph = Flamegraph(self.table)
        self.app = WidgetApp(self.graph)

    def load(self, counts: dict[int, int] | None = None) -> None:
        self.graph.set_groups({"": self.counts if counts is None else counts}, "test")

    @property
    def selected(self) -> str:
        state = self.graph.state
        return state.tree.frame_at(state.selected).symbol

    @property
    def zoomed(self) -> str:
        state = self.graph.state
        return state.tree.frame_at(state.zoom).symbol

    def row(self, number: int) -> str:
        return widget_text(self.graph).splitlines()[1 + number]


@asynccontextmanager
async def showing_small_profile() -> AsyncIterator[tuple[Harness, Pilot[object]]]:
    harness = Harness()
    async with harness.app.run_test(size=(103, 30)) as pilot:
        harness.load()
        harness.graph.focus()
        await pilot.pause()
        yield harness, pilot


async def test_arrows_walk_parents_children_and_siblings() -> None:
    async with showing_small_profile() as (harness, pilot):
        visited = []
        keys = ["down", "down", "down", "right", "up", "right", "left", "left", "up", "up", "up"]
        for key in keys:
            await pilot.press(key)
            visited.append(harness.selected)
        assert visited == [
            "main", "alpha", "leaf", "leaf", "beta", "gamma", "beta", "alpha", "main", "all", "all",
        ]  # fmt: skip


async def test_n_visits_the_towers_from_the_heaviest_to_the_lightest() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.load(dict(zip(harness.counts, (40, 20, 10, 30), strict=True)))
        visited = []
        for key in "nnnN":
            await pilot.press(key)
            visited.append(harness.selected)

        assert visited == ["gamma", "beta", "all", "beta"]


async def test_a_first_deep_sample_does_not_scroll_the_graph() -> None:
    async with showing_small_profile() as (harness, _):
        deep = [harness.table.frame_id(f"level{depth}", "/bin/x") for depth in range(60)]
        harness.load({})
        harness.load({harness.table.stack_id(deep): 1})

        assert harness.selected == "all"


async def test_zooming_out_undoes_one_zoom_at_a_time() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.press("down", "down", "right")
        harness.graph.open_selection()
        assert harness.zoomed == "beta"
        assert harness.row(2).index("beta") == 2 and "alpha" not in harness.row(2)
        await pilot.press("down")
        harness.graph.open_selection()
        assert harness.zoomed == "leaf"
        assert harness.graph.zoom_out() and harness.zoomed == "beta"
        assert harness.graph.zoom_out() and not harness.graph.zoom_out()
        assert harness.zoomed == "all" and "alpha" in harness.row(2)


async def test_the_footer_describes_the_hovered_frame() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.hover(harness.graph, offset=(96, 3))
        assert "gamma  total" in widget_text(harness.graph)
        await pilot.hover(harness.graph, offset=(50, 12))
        assert "gamma  total" not in widget_text(harness.graph)


async def test_a_click_zooms_in_and_another_one_zooms_out() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.double_click(harness.graph, offset=(70, 3))
        assert (harness.zoomed, harness.selected) == ("beta", "beta"), "a double click zooms once"
        await pilot.click(harness.graph, offset=(60, 3))
        assert harness.zoomed == "all"


async def test_the_footer_follows_the_frame_under_a_stationary_pointer() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.hover(harness.graph, offset=(50, 3))
        assert "alpha" in harness.row(-4)
        revision = harness.graph.state.revision
        harness.table.rename_count += 1  # Late symbols force the tree to be rebuilt.
        alpha = next(iter(harness.counts))
        harness.load(harness.counts | {alpha: 41})
        assert harness.graph.state.revision > revision
        assert "alpha" in harness.row(-4)
        harness.load({alpha: 1, list(harness.counts)[2]: 9})
        assert "beta" in harness.row(-4)


async def test_selection_and_zoom_survive_new_data() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.press("down", "down", "right")
        harness.graph.open_selection()
        await pilot.press("down")
        new = harness.table.stack_id(
            [harness.table.frame_id("main", "/bin/x"), harness.table.frame_id("aaa", "/bin/x")]
        )
        harness.load({**harness.counts, new: 500})
        await pilot.pause()
        assert (harness.zoomed, harness.selected) == ("beta", "leaf")
        harness.graph.zoom_out()
        assert "aaa" in harness.row(2)


async def test_search_shows_the_matched_share_and_n_steps_through_matches() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.graph.search(re.compile("leaf|gamma"))
        await pilot.pause()
        assert "matched 60.0%" in widget_text(harness.graph)
        matches = []
        for key in ("n", "n", "n", "n", "N"):
            await pilot.press(key)
            matches.append(harness.selected)
        # The widest match (beta's leaf) comes first, then the others from left to right.
        assert matches == ["leaf", "gamma", "leaf", "leaf", "leaf"]
        harness.graph.search(None)
        await pilot.pause()
        assert "matched" not in widget_text(harness.graph)


async def test_inverting_puts_the_root_at_the_bottom() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.graph.action_invert()
        await pilot.pause()
        lines = widget_text(harness.graph).splitlines()
        assert "all · 100" in lines[-4]
        assert "alpha" in lines[-6]
        await pilot.press("up", "up")
        assert harness.selected == "alpha"


async def test_reversing_puts_leaf_functions_first() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.graph.action_reverse()
        await pilot.pause()
        assert "leaf functions first" in widget_text(harness.graph)
        assert harness.row(1).split("│")[1].split()[:1] == ["alpha"]
        assert "leaf" in harness.row(1) and "main" in harness.row(2)


async def test_copying_a_name_claims_only_that_it_was_sent() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.press("down")
        harness.graph.action_copy_name()
        await pilot.pause()
        assert harness.app.clipboard == "main"
        (notification,) = harness.app._notifications
        assert "OSC 52" in notification.message and "copied" not in notification.message


async def test_markup_and_control_characters_in_names_are_shown_literally() -> None:
    table = StackTable()
    names = ("[red]boo[/]", "\x1b[31mesc", "bi\u202edi")
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(120, 20)) as pilot:
        graph.set_groups({"": {table.stack_id([table.frame_id(n, "/x")]): 1 for n in names}})
        await pilot.pause()
        text = widget_text(graph)
        assert "[red]boo[/]" in text and "\\x1b[31mesc" in text and "bi\\u202edi" in text
        assert "\x1b" not in text and "\u202e" not in text


async def test_search_matches_waker_frames_but_not_group_headings() -> None:
    harness = Harness()
    waker = harness.table.intern(Frame("woken by node0", "thread 7", FrameKind.GROUP))
    woken = harness.table.stack_id([harness.table.frame_id("epoll_wait", "/bin/x"), waker])
    async with harness.app.run_test(size=(80, 24)):
        harness.graph.set_groups({"node0": {woken: 3}, "node1": {woken: 1}})
        harness.graph.search(re.compile("node0"))
        state = harness.graph.state
        matches = [state.tree.names(node) for node in nodes_of(state.tree) if state.matches(node)]
        assert [names[-1].symbol for names in matches] == ["woken by node0"] * 2
        assert state.matched_weight() == 4


async def test_frames_keep_their_width_when_a_scrollbar_becomes_necessary() -> None:
    table = StackTable()
    frames = [table.frame_id(f"level{n}", "/bin/x") for n in range(60)]
    shallow, deep = table.stack_id(frames[:18]), table.stack_id(frames)
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(80, 24)) as pilot:
        graph.set_groups({"": {shallow: 7}})
        await pilot.pause()
        width = graph.state.layout.rows[0][0].x1
        graph.set_groups({"": {shallow: 7, deep: 7}})
        await pilot.pause()
        assert graph.state.layout.rows[0][0].x1 == width


async def test_an_empty_graph_says_that_the_window_has_no_samples() -> None:
    table = StackTable()
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(80, 24)) as pilot:
        graph.set_groups({"": {}})
        await pilot.pause()
        assert "No samples in this time window" in screen_text(pilot.app)


async def test_the_footer_shows_the_source_location_of_a_compiled_function() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.graph.locate = lambda frame: "/src/main.cc:12" if frame.symbol == "main" else ""
        await pilot.press("down")
        assert "/src/main.cc:12" in widget_text(harness.graph)
        await pilot.press("down")
        assert "/src/" not in widget_text(harness.graph)


async def test_a_click_in_a_scrolled_graph_zooms_to_the_frame_under_the_pointer() -> None:
    async with showing_small_profile() as (harness, pilot):
        harness.load({stack(harness.table, *(f"level{depth}" for depth in range(60))): 1})
        await pilot.pause()
        await pilot.press("end")
        assert harness.graph.scroll_offset.y > 0

        await pilot.click(offset=position_of(harness.app, "level50"))

        assert harness.zoomed == "level50"


def brightness_of(harness: Harness, name: str) -> float:
    return Color.from_rich_color(style_of(harness.app, name).bgcolor).brightness


async def test_the_callers_of_a_zoomed_frame_fade() -> None:
    async with showing_small_profile() as (harness, pilot):
        before = brightness_of(harness, "main")

        await pilot.click(offset=position_of(harness.app, "beta"))

        assert brightness_of(harness, "main") < before


async def test_the_footer_says_that_a_function_is_called_on_other_paths_too() -> None:
    async with showing_small_profile() as (harness, pilot):
        await pilot.hover(offset=position_of(harness.app, "leaf"))

        assert "on one of 2 paths" in widget_text(harness.graph)
