"""The flamegraph by key and by mouse, under moving data, at three sizes."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from textual.pilot import Pilot

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.widgets.flamegraph.widget import Flamegraph
from tests.widgets.app import WidgetApp
from tests.widgets.render import screen_text, widget_text


def small() -> tuple[StackTable, dict[int, int]]:
    """all -> main -> {alpha 60 -> leaf 20, beta 30 -> leaf 30, gamma 10}."""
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


class Bench:
    """A flamegraph over the small profile."""

    def __init__(self, app: type[WidgetApp] = WidgetApp) -> None:
        self.table, self.counts = small()
        self.graph = Flamegraph(self.table)
        self.app = app(self.graph)

    def load(self, counts: dict[int, int] | None = None) -> None:
        self.graph.set_groups({"": self.counts if counts is None else counts}, "made up")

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
async def ready(app: type[WidgetApp] = WidgetApp) -> AsyncIterator[tuple[Bench, Pilot[object]]]:
    bench = Bench(app)
    async with bench.app.run_test(size=(102, 30)) as pilot:
        bench.load()
        bench.graph.focus()
        await pilot.pause()
        yield bench, pilot


async def test_arrows_walk_parents_children_and_siblings() -> None:
    async with ready() as (bench, pilot):
        walk = []
        keys = ["down", "down", "down", "right", "up", "right", "left", "left", "up", "up", "up"]
        for key in keys:
            await pilot.press(key)
            walk.append(bench.selected)
        assert walk == [
            "main", "alpha", "leaf", "leaf", "beta", "gamma", "beta", "alpha", "main", "all", "all",
        ]  # fmt: skip


async def test_zoom_by_key_and_back() -> None:
    async with ready() as (bench, pilot):
        await pilot.press("down", "down", "right")
        bench.graph.open_selection()
        assert bench.zoomed == "beta"
        assert bench.row(2).index("beta") == 2 and "alpha" not in bench.row(2)
        await pilot.press("down")
        bench.graph.open_selection()
        assert bench.zoomed == "leaf"
        assert bench.graph.zoom_out() and bench.zoomed == "beta"
        assert bench.graph.zoom_out() and not bench.graph.zoom_out()
        assert bench.zoomed == "all" and "alpha" in bench.row(2)


async def test_zoom_by_click_and_hover() -> None:
    async with ready() as (bench, pilot):
        await pilot.hover(bench.graph, offset=(96, 3))
        assert "gamma  total" in widget_text(bench.graph)
        await pilot.hover(bench.graph, offset=(50, 12))
        assert "gamma  total" not in widget_text(bench.graph)
        await pilot.double_click(bench.graph, offset=(70, 3))
        assert (bench.zoomed, bench.selected) == ("beta", "beta"), "the second click is no way back"
        await pilot.click(bench.graph, offset=(60, 3))
        assert bench.zoomed == "all"


async def test_the_mouse_rests_while_boxes_move_and_are_built_again() -> None:
    async with ready() as (bench, pilot):
        await pilot.hover(bench.graph, offset=(50, 3))
        assert "alpha" in bench.row(-4)
        epoch = bench.graph.state.revision
        bench.table.rename_count += (
            1  # as when a symbol file was read late: all boxes are built again
        )
        alpha = next(iter(bench.counts))
        bench.load(bench.counts | {alpha: 41})
        assert bench.graph.state.revision > epoch
        assert "alpha" in bench.row(-4)
        bench.load({alpha: 1, list(bench.counts)[2]: 9})
        assert "beta" in bench.row(-4)


async def test_selection_and_zoom_follow_the_path_when_data_moves() -> None:
    async with ready() as (bench, pilot):
        await pilot.press("down", "down", "right")
        bench.graph.open_selection()
        await pilot.press("down")
        new = bench.table.stack_id(
            [bench.table.frame_id("main", "/bin/x"), bench.table.frame_id("aaa", "/bin/x")]
        )
        bench.load({**bench.counts, new: 500})
        await pilot.pause()
        assert (bench.zoomed, bench.selected) == ("beta", "leaf")
        bench.graph.zoom_out()
        assert "aaa" in bench.row(2)


async def test_search_says_the_share_and_walks_the_matches() -> None:
    async with ready() as (bench, pilot):
        bench.graph.search(re.compile("leaf|gamma"))
        await pilot.pause()
        assert "matched 60.0%" in widget_text(bench.graph)
        found = []
        for key in ("n", "n", "n", "n", "N"):
            await pilot.press(key)
            found.append(bench.selected)
        # The widest first (beta's leaf), then in the order in which they stand.
        assert found == ["leaf", "gamma", "leaf", "leaf", "leaf"]
        bench.graph.search(None)
        await pilot.pause()
        assert "matched" not in widget_text(bench.graph)


async def test_upside_down_and_callers_first() -> None:
    async with ready() as (bench, pilot):
        bench.graph.action_invert()
        await pilot.pause()
        lines = widget_text(bench.graph).splitlines()
        assert "all · 100" in lines[-4]
        assert "alpha" in lines[-6]
        await pilot.press("up", "up")
        assert bench.selected == "alpha"
        bench.graph.action_invert()
        bench.graph.action_reverse()
        await pilot.pause()
        assert "leaf functions first" in widget_text(bench.graph)
        assert bench.row(1).split("│")[1].split()[:1] == ["alpha"]
        assert "leaf" in bench.row(1) and "main" in bench.row(2)


async def test_copying_a_name_claims_only_that_it_was_sent() -> None:
    async with ready() as (bench, pilot):
        await pilot.press("down")
        bench.graph.action_copy_name()
        await pilot.pause()
        assert bench.app.clipboard == "main"
        (notification,) = bench.app._notifications
        assert "OSC 52" in notification.message and "copied" not in notification.message


async def test_hostile_names_are_text() -> None:
    table = StackTable()
    names = ("[red]boo[/]", "\x1b[31mesc", "bi\u202edi")
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(120, 20)) as pilot:
        graph.set_groups({"": {table.stack_id([table.frame_id(n, "/x")]): 1 for n in names}})
        await pilot.pause()
        text = widget_text(graph)
        assert "[red]boo[/]" in text and "\\x1b[31mesc" in text and "bi\\u202edi" in text
        assert "\x1b" not in text and "\u202e" not in text


async def test_the_search_finds_who_ended_a_wait_and_not_what_boxes_are_grouped_by() -> None:
    bench = Bench()
    waker = bench.table.intern(Frame("woken by node0", "thread 7", FrameKind.GROUP))
    stack = bench.table.stack_id([bench.table.frame_id("epoll_wait", "/bin/x"), waker])
    async with bench.app.run_test(size=(80, 24)):
        bench.graph.set_groups({"node0": {stack: 3}, "node1": {stack: 1}})
        bench.graph.search(re.compile("node0"))
        state = bench.graph.state
        found = [state.tree.names(n) for n in range(len(state.tree.depth)) if state.matches(n)]
        assert [names[-1].symbol for names in found] == ["woken by node0"] * 2
        assert state.matched_weight() == 4


async def test_boxes_stay_where_they_are_when_the_depth_outgrows_the_pane() -> None:
    table = StackTable()
    frames = [table.frame_id(f"level{n}", "/bin/x") for n in range(60)]
    low, deep = table.stack_id(frames[:3]), table.stack_id(frames)
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(80, 24)) as pilot:
        graph.set_groups({"": {low: 7}})
        await pilot.pause()
        width = graph.state.layout.rows[0][0].x1
        graph.set_groups({"": {low: 7, deep: 7}})
        await pilot.pause()
        assert graph.state.layout.rows[0][0].x1 == width


async def test_nothing_in_a_time_that_is_over_is_not_said_to_come() -> None:
    table = StackTable()
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(80, 24)) as pilot:
        graph.set_groups({"": {}})
        await pilot.pause()
        assert "No samples in this time window" in screen_text(pilot.app)


async def test_details_tell_where_a_compiled_function_begins() -> None:
    async with ready() as (bench, pilot):
        bench.graph.locate = lambda frame: "/src/main.cc:12" if frame.symbol == "main" else ""
        await pilot.press("down")
        assert "/src/main.cc:12" in widget_text(bench.graph)
        await pilot.press("down")
        assert "/src/" not in widget_text(bench.graph)
