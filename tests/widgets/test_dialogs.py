"""Confirmation, help, prompt and key bar, by key and by mouse."""

from __future__ import annotations

import re

import pytest

from kvtop.widgets.dialogs import (
    YES_OR_NO,
    AskScreen,
    Pattern,
    PromptScreen,
    TextScreen,
    compile_pattern,
)
from kvtop.widgets.key_bar import KeyBar, hint_of
from kvtop.widgets.keys import Key
from tests.widgets.app import WidgetApp
from tests.widgets.render import screen_text, widget_text


@pytest.mark.parametrize(
    ("keys", "answer"),
    [
        (["y"], "y"),
        (["n"], "n"),
        (["escape"], "n"),
        (["enter"], "n"),
        (["tab", "enter"], "y"),
        (["q"], None),
    ],
)
async def test_nothing_is_killed_by_accident(keys: list[str], answer: str | None) -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        answers: list[str | None] = []
        question = "Kill leader node1 (PID 123)? [red]"
        await app.push_screen(AskScreen(question, "Kill", YES_OR_NO), answers.append)
        await pilot.pause()
        assert question in screen_text(app)
        await pilot.press(*keys)
        await pilot.pause()
        assert answers == ([answer] if answer else [])


async def test_a_screen_closes_itself_alone_and_once() -> None:
    """On a busy machine a key may come twice before the first one has done its work."""
    app = WidgetApp()
    async with app.run_test() as pilot:
        answers: list[str | None] = []
        below, above = AskScreen("Below?", "", YES_OR_NO), TextScreen("text", "Above")
        await app.push_screen(below, answers.append)
        await app.push_screen(above)
        below.dismiss("y")
        await pilot.pause()
        assert app.screen is above and not answers
        above.dismiss()
        above.dismiss()
        await pilot.pause()
        assert app.screen is below
        below.dismiss("y")
        below.dismiss("y")
        await pilot.pause()
        assert answers == ["y"]


async def test_an_answer_can_be_clicked() -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        answers: list[str | None] = []
        await app.push_screen(AskScreen("Kill it?", "", YES_OR_NO), answers.append)
        await pilot.pause()
        await pilot.click("#key-y")
        await pilot.pause()
        assert answers == ["y"]


def test_patterns_mind_the_case_when_a_capital_is_typed() -> None:
    small, large = compile_pattern("send"), compile_pattern("Send")
    assert small is not None and small.search("SEND")
    assert large is not None and not large.search("send") and large.search("Send")
    escaped = compile_pattern(r"\Send")
    assert escaped is not None and escaped.search("XEND")
    assert compile_pattern("") is None


async def test_the_prompt_is_live_and_can_be_left() -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        heard: list[str | None] = []
        results: list[str | None] = []

        def change(pattern: Pattern | None) -> None:
            heard.append(pattern.pattern if pattern is not None else None)

        await app.push_screen(PromptScreen("Filter", re.compile("first"), change), results.append)
        await pilot.press("a", "b")
        await pilot.pause()
        assert heard[-1] == "ab"
        await pilot.press("(")
        await pilot.pause()
        assert "Invalid pattern" in screen_text(app) and heard[-1] == "ab"
        await pilot.press("enter")
        assert results == []
        await pilot.press("escape")
        await pilot.pause()
        assert results == [None] and heard[-1] == "first"


class Clicks(WidgetApp):
    """Remembers what a key bar runs."""

    KEYS = (
        Key("k", "go(0)", footer="kill the leader"),
        Key("up down", "go(-1) go(1)", footer="go"),
    )

    def __init__(self) -> None:
        self.steps: list[int] = []
        self.bar = KeyBar([hint_of(key, self) for key in self.KEYS])
        super().__init__(self.bar)

    def action_go(self, step: int) -> None:
        self.steps.append(step)


async def test_key_hints_are_whole_and_clickable() -> None:
    app = Clicks()
    async with app.run_test(size=(40, 5)) as pilot:
        await pilot.pause()
        bar = app.bar
        assert widget_text(bar) == " k kill the leader  ↑ ↓ go"
        for x in (10, 20, 22, 25):
            await pilot.click(bar, offset=(x, 0))
        assert app.steps == [0, -1, 1, 1]
        bar.set_banner(" REC ")
        assert widget_text(bar).rstrip() == " k kill the leader  ↑ ↓ go".ljust(34) + " REC"
        bar.set_banner("")
        await pilot.resize_terminal(20, 5)
        await pilot.pause()
        assert widget_text(bar) == " k kill the leader"
