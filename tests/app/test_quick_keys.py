"""Regression tests for input that arrives before a repaint or while a widget is removed.

Each case was found by sending random keys.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from rich.style import Style
from textual import events
from textual.command import CommandList, CommandPalette
from textual.containers import VerticalScroll
from textual.widgets._toast import Toast

from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.model.profile.tree import ROOT
from kvtop.widgets.dialogs import TextScreen
from tests.app.run import Run
from tests.collectors.helpers import until

pytestmark = pytest.mark.live


async def test_keys_move_in_the_present_graph_while_it_has_no_room(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("f")
        screen = run.app.screen
        assert isinstance(screen, FlamegraphScreen)
        await run.pilot.resize_terminal(2, 2)
        screen.flamegraph.set_groups({"": {}})

        screen.flamegraph.state.select_child()

        assert screen.flamegraph.state.selected == ROOT


async def test_a_flamegraph_that_is_being_removed_takes_a_late_resize(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("f")
        screen = run.app.screen
        assert isinstance(screen, FlamegraphScreen)
        await run.press("escape")
        screen.remove()

        screen.arrange_panes()


async def test_the_list_of_commands_closes_only_itself(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("f", "question_mark")
        commands = run.app.screen

        commands.dismiss()
        commands.dismiss()

        assert isinstance(run.app.screen, FlamegraphScreen)


async def test_paging_in_a_list_of_commands_without_room_does_nothing(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(7, 3)) as run.pilot:
        await run.pilot.press("question_mark")
        commands = run.app.screen.query_one(CommandList)
        await until(lambda: commands.highlighted == 1)

        await run.pilot.press("pagedown")

        assert commands.highlighted == 1


async def test_keys_that_still_wait_on_exit_are_dropped(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)):
        for name in ("q", "question_mark", "down"):
            key = events.Key(name, None)
            key._set_forwarded()  # It has been through the focused pane, and waits for its action.
            run.app.post_message(key)

        await until(lambda: not run.app.is_running)

        assert run.app.screen is run.app.first


async def test_a_click_on_a_notification_that_has_just_gone_is_dropped(tmp_path: Path) -> None:
    run = Run(tmp_path)
    # Textual draws it only if it reaches beyond the top of the screen.
    async with run.app.run_test(size=(20, 3), notifications=True) as run.pilot:
        run.app.notify("Saved " * 9)
        await until(lambda: any(toast.size for toast in run.app.screen.query(Toast)))
        toast = run.app.screen.query_one(Toast)
        x, y = toast.region.x + 2, 0
        parent = toast.parent
        toast._dirty_regions.add(toast.region)
        toast._detach()  # as after its removal, until the screen is laid out again

        await run.app.on_event(events.MouseDown(None, x, y, 0, 0, 1, False, False, False, x, y))

        toast._attach(parent)


async def test_the_list_of_commands_may_be_closed_before_it_is_ready(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        run.app.action_help()

        await run.app.pop_screen()

        assert run.app.screen is run.app.first


async def test_kvtop_may_end_before_a_text_is_ready(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        run.app.push_screen(TextScreen("text", "title"))
        run.app.exit()

    assert run.app.return_code == 0


async def test_the_arrow_keys_scroll_a_text(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.app.push_screen(TextScreen("line\n" * 100, "title"))
        await run.pilot.pause()

        assert isinstance(run.app.focused, VerticalScroll)


async def test_a_click_on_a_command_that_is_no_longer_listed_is_dropped(tmp_path: Path) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("?")
        palette = run.app.screen
        commands, stale = palette.query_one(CommandList), Style.from_meta({"option": 1000})
        x, y = commands.region.offset
        click = events.Click(commands, x, y, 0, 0, 1, False, False, False, x, y, stale)

        commands.post_message(click)
        await run.pilot.pause()

        assert run.app.screen is palette


async def test_a_click_beside_the_palette_closes_it_unless_the_terminal_has_shrunk(
    tmp_path: Path,
) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("?")
        palette = run.app.screen

        palette.post_message(events.Click(palette, 138, 0, 0, 0, 1, False, False, False, 138, 0))
        await run.pilot.pause()
        assert run.app.is_running
        assert run.app.screen is palette

        await run.pilot.click(offset=(0, 39))
        await until(lambda: run.app.screen is not palette)


async def test_a_slow_palette_has_no_busy_indicator_to_hide_when_it_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_overdue = asyncio.Event()

    async def search(provider, query):
        await asyncio.sleep(3 * CommandPalette._BUSY_COUNTDOWN)
        is_overdue.set()
        await asyncio.Future()
        yield

    monkeypatch.setattr("kvtop.app.base._CommandProvider.search", search)
    run = Run(tmp_path)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("?")
        await until(lambda: run.app.screen.query_one(CommandList).option_count)
        monkeypatch.setattr(CommandPalette, "_start_no_matches_countdown", lambda *_: None)

        await run.pilot.press("f")
        await until(is_overdue.is_set)

        assert not run.app.screen._show_busy
