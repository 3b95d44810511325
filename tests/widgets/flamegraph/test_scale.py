"""Very wide and very deep profiles can still be drawn, navigated and searched."""

from __future__ import annotations

import re
from itertools import product

import pytest

from kvtop.model.profile.stacks import StackTable
from kvtop.widgets.flamegraph.widget import Flamegraph
from tests.widgets.app import WidgetApp
from tests.widgets.render import widget_text

DEPTH = 2000


@pytest.mark.live
async def test_a_hundred_thousand_stacks_can_be_zoomed_and_searched() -> None:
    table = StackTable()
    main = table.frame_id("main", "/bin/x")
    digits = [[table.frame_id(f"f{level}_{n}", "/bin/x") for n in range(10)] for level in range(5)]
    counts = {table.stack_id((main, *path)): 1 for path in product(*digits)}
    assert len(counts) == 100_000
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(122, 30)) as pilot:
        graph.set_groups({"": counts})
        graph.focus()
        await pilot.pause()
        text = widget_text(graph)
        assert "all · 100,000 samples" in text
        assert all(f"f0_{n}" in text for n in range(10))
        assert "too narrow to draw" in text
        await pilot.press("down", "down", "right")
        for _ in range(5):
            graph.open_selection()
            await pilot.press("down")
        assert "total 0.0% (1 sample)" in widget_text(graph)
        while graph.zoom_out():
            pass
        graph.search(re.compile("f4_7"))
        await pilot.pause()
        assert "matched 10.0%" in widget_text(graph)
        assert "f4_7" not in widget_text(graph), "too narrow to be drawn"
        await pilot.press("n")
        assert "f4_7  total" in widget_text(graph)


async def test_stacks_of_two_thousand_frames_can_be_scrolled_and_searched() -> None:
    table = StackTable()
    frames = [table.frame_id(f"level{n}", "/bin/x") for n in range(DEPTH)]
    other = [*frames[: DEPTH // 2], *(table.frame_id(f"other{n}", "/bin/x") for n in range(50))]
    counts = {table.stack_id(frames): 7, table.stack_id(other): 3}
    graph = Flamegraph(table)
    async with WidgetApp(graph).run_test(size=(80, 24)) as pilot:
        graph.set_groups({"": counts})
        graph.focus()
        await pilot.pause()
        await pilot.press("end")
        assert f"level{DEPTH - 1}" in widget_text(graph)
        graph.action_invert()
        await pilot.pause()
        assert "all · only 10 samples" in widget_text(graph), "the view follows the root down"
        await pilot.press("home")
        assert f"level{DEPTH - 1}" in widget_text(graph)
        graph.action_invert()
        await pilot.press("home")
        graph.search(re.compile("other49"))
        await pilot.press("n")
        assert "other49  total" in widget_text(graph)
        graph.open_selection()
        await pilot.pause()
        assert "total 30.0% (3 samples)" in widget_text(graph)
        graph.zoom_out()
        graph.action_reverse()
        await pilot.press("home")
        text = widget_text(graph)
        assert text.index(f"level{DEPTH - 1}") < text.index(f"level{DEPTH - 2}")
