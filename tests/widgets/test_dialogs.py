"""Dialogs and the key bar, operated by keyboard and mouse."""

from __future__ import annotations

import re

import pytest

from kvtop.widgets.dialogs import AskScreen, Pattern, PromptScreen, TextScreen, compile_pattern
from kvtop.widgets.key_bar import KeyBar, hint_of
from kvtop.widgets.keys import Key
from tests.widgets.app import WidgetApp
from tests.widgets.render import screen_text, widget_text


@pytest.mark.parametrize(
    ("keys", "answer"),
    [
        (["y"], True),
        (["n"], False),
        (["escape"], False),
        (["enter"], False),
        (["tab", "enter"], True),
        (["q"], None),
    ],
)
async def test_a_confirmation_defaults_to_no(keys: list[str], answer: bool | None) -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        answers: list[bool | None] = []
        question = "Kill leader node1 (PID 123)? [red]"
        await app.push_screen(AskScreen(question, "Kill"), answers.append)
        await pilot.pause()
        assert question in screen_text(app)
        await pilot.press(*keys)
        await pilot.pause()
        assert answers == ([] if answer is None else [answer])


async def test_dismissing_affects_only_the_top_dialog_and_only_once() -> None:
    """On a busy machine, a second key may arrive before the first has closed the dialog."""
    app = WidgetApp()
    async with app.run_test() as pilot:
        answers: list[bool | None] = []
        below, above = AskScreen("Below?", ""), TextScreen("text", "Above")
        await app.push_screen(below, answers.append)
        await app.push_screen(above)
        below.dismiss(True)
        await pilot.pause()
        assert app.screen is above and not answers
        above.dismiss()
        above.dismiss()
        await pilot.pause()
        assert app.screen is below
        below.dismiss(True)
        below.dismiss(True)
        await pilot.pause()
        assert answers == [True]


async def test_an_answer_can_be_clicked() -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        answers: list[bool | None] = []
        await app.push_screen(AskScreen("Kill it?", ""), answers.append)
        await pilot.pause()
        await pilot.click("#yes")
        await pilot.pause()
        assert answers == [True]


@pytest.mark.parametrize(
    ("typed", "text", "matches"),
    [
        ("send", "SEND", True),
        ("Send", "send", False),
        ("Send", "Send", True),
        pytest.param(r"\Send", "XEND", True, id="an escape is not a capital"),
    ],
)
def test_a_pattern_is_case_sensitive_only_with_a_capital(
    typed: str, text: str, matches: bool
) -> None:
    pattern = compile_pattern(typed)

    assert pattern is not None
    assert bool(pattern.search(text)) is matches


def test_empty_input_is_no_pattern() -> None:
    assert compile_pattern("") is None


async def test_the_prompt_previews_valid_patterns_and_escape_restores_the_old_one() -> None:
    app = WidgetApp()
    async with app.run_test(size=(80, 24)) as pilot:
        previews: list[str | None] = []
        results: list[str | None] = []

        def preview(pattern: Pattern | None) -> None:
            previews.append(pattern.pattern if pattern is not None else None)

        await app.push_screen(PromptScreen("Filter", re.compile("first"), preview), results.append)
        await pilot.press("a", "b")
        await pilot.pause()
        assert previews[-1] == "ab"
        await pilot.press("(")
        await pilot.pause()
        assert "Invalid pattern" in screen_text(app) and previews[-1] == "ab"
        await pilot.press("enter")
        assert results == []
        await pilot.press("escape")
        await pilot.pause()
        assert results == [None] and previews[-1] == "first"


class KeyBarApp(WidgetApp):
    """Records the actions that clicks on its key bar run."""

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


async def test_a_click_on_a_hint_runs_its_action() -> None:
    app = KeyBarApp()
    async with app.run_test(size=(40, 5)) as pilot:
        await pilot.pause()
        assert widget_text(app.bar) == " k kill the leader  ↑ ↓ go"

        for column in (10, 20, 22, 25):
            await pilot.click(app.bar, offset=(column, 0))

        assert app.steps == [0, -1, 1, 1]


async def test_the_banner_is_at_the_right_end() -> None:
    app = KeyBarApp()
    async with app.run_test(size=(40, 5)) as pilot:
        await pilot.pause()

        app.bar.set_banner(" REC ")

        assert widget_text(app.bar).rstrip() == " k kill the leader  ↑ ↓ go".ljust(34) + " REC"


async def test_a_hint_that_no_longer_fits_is_dropped_whole() -> None:
    app = KeyBarApp()
    async with app.run_test(size=(40, 5)) as pilot:
        await pilot.resize_terminal(20, 5)
        await pilot.pause()

        assert widget_text(app.bar) == " k kill the leader"
