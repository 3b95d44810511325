"""The outline in the diagnosis pane: which rows it shows, and what the keys do with them."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvtop.app.screens.function import FunctionScreen
from tests.app.run import Run
from tests.diagnosis.scenario import Scenario, cpu_bound
from tests.diagnosis.stacks import app, package
from tests.widgets.render import widget_text

SMALL, LARGE = (80, 24), (200, 50)


def shop() -> Scenario:
    checkout = app("<module>"), app("checkout", 4)
    return (
        cpu_bound()
        .cpu_samples(400, *checkout, app("price", 10))
        .cpu_samples(140, *checkout, app("tax", 20))
        .cpu_samples(130, *checkout, app("ship", 30))
        .cpu_samples(210, app("<module>"), app("audit", 40))
        .cpu_samples(60, app("<module>"), app("greet", 50))
        .cpu_samples(60, app("<module>"), app("leave", 60))
    )


@asynccontextmanager
async def dashboard(
    scenario: Scenario, directory: Path, size: tuple[int, int]
) -> AsyncIterator[Run]:
    run = Run(directory, "--attach", "1", state=scenario.state)
    async with run.app.run_test(size=size) as run.pilot:
        await run.text()
        yield run


def pane_text(run: Run) -> str:
    return widget_text(run.app.shown.dashboard.diagnosis)


def rows_of(run: Run) -> list[str]:
    return re.findall(r"^│ +(\d+%  .*?) *│$", pane_text(run), re.MULTILINE)


async def test_a_large_terminal_has_the_whole_outline(tmp_path: Path) -> None:
    async with dashboard(shop(), tmp_path, LARGE) as run:
        assert rows_of(run) == [
            "100%  CPU time",
            "67%  ├ checkout (shop.py:4)",
            "40%  │ ├ price (shop.py:10)",
            "14%  │ ├ tax (shop.py:20)",
            "13%  │ └ ship (shop.py:30)",
            "21%  ├ audit (shop.py:40)",
            "12%  └ other",
        ]


async def test_a_small_terminal_has_the_largest_rows_and_no_branch_to_others(
    tmp_path: Path,
) -> None:
    async with dashboard(shop(), tmp_path, SMALL) as run:
        assert rows_of(run) == ["67%  checkout (shop.py:4)", "40%  └ price (shop.py:10)"]


async def test_the_rest_is_not_shown_in_place_of_a_smaller_row(tmp_path: Path) -> None:
    scenario = shop().cpu_samples(70, app("<module>"), app("log", 70))

    async with dashboard(scenario, tmp_path, (120, 40)) as run:
        assert rows_of(run)[-2:] == ["13%  │ └ tax (shop.py:20)", "20%  └ audit (shop.py:40)"]


@pytest.mark.live
@pytest.mark.parametrize(
    ("keys", "function"),
    [
        ("down", "checkout"),
        ("down down down", "tax"),
        ("down down down up", "price"),
        ("down " * 9, "audit"),  # "other" has no function.
    ],
)
async def test_enter_opens_the_function_of_the_selected_row(
    tmp_path: Path, keys: str, function: str
) -> None:
    async with dashboard(shop(), tmp_path, LARGE) as run:
        text = await run.press(*keys.split(), "enter")

        assert isinstance(run.app.screen, FunctionScreen)
        assert text.startswith(f"╭ {function} ")


@pytest.mark.live
async def test_enter_opens_the_headlines_function_even_if_rows_do_not_fit(tmp_path: Path) -> None:
    async with dashboard(shop(), tmp_path, SMALL) as run:
        assert (await run.press("enter")).startswith("╭ price ")


@pytest.mark.live
async def test_the_cursor_stays_on_its_function_when_the_rows_change_places(tmp_path: Path) -> None:
    scenario = shop()
    async with dashboard(scenario, tmp_path, LARGE) as run:
        await run.press("0", *["down"] * 9)
        scenario.cpu_samples(900, app("<module>"), app("audit", 40))
        await run.text()
        assert "audit" in rows_of(run)[1]

        assert (await run.press("enter")).startswith("╭ audit ")


@pytest.mark.live
async def test_enter_right_after_maximizing_opens_the_function(tmp_path: Path) -> None:
    async with dashboard(shop(), tmp_path, SMALL) as run:
        screen = run.app.shown.dashboard
        screen.action_maximize_pane(0)
        screen.diagnosis.open_selection()

        assert (await run.text()).startswith("╭ price ")


@pytest.mark.live
async def test_enter_on_the_headline_of_a_whole_outline_opens_its_function(tmp_path: Path) -> None:
    async with dashboard(shop(), tmp_path, LARGE) as run:
        assert (await run.press("enter")).startswith("╭ price ")


async def test_a_finding_about_a_function_without_source_offers_its_callers(tmp_path: Path) -> None:
    scenario = cpu_bound().cpu_samples(900, "main shop", "parse shop")

    async with dashboard(scenario, tmp_path, LARGE) as run:
        assert "enter callers" in pane_text(run)


@pytest.mark.live
async def test_the_headline_takes_over_from_a_selected_row_that_no_longer_fits(
    tmp_path: Path,
) -> None:
    async with dashboard(shop(), tmp_path, LARGE) as run:
        await run.press(*["down"] * 5)
        await run.pilot.resize_terminal(*SMALL)
        await run.text()

        assert (await run.press("down", "enter")).startswith("╭ checkout ")


async def test_a_long_chain_keeps_the_calling_line_and_its_last_function(tmp_path: Path) -> None:
    calls = [package(f"Validator.check_level_{n}", "schema/validators.py") for n in range(6)]
    scenario = cpu_bound().cpu_samples(900, app("load", 4), *calls, package("find", "schema/a.py"))

    async with dashboard(scenario, tmp_path, SMALL) as run:
        text = pane_text(run)

    assert re.search(r"load \(shop.py:4\) → .*check_level_5 → find \(schema/a.py:9\)", text)


async def test_a_hostile_name_in_an_outline_is_shown_as_text(tmp_path: Path) -> None:
    scenario = shop().cpu_samples(300, app("<module>"), app("\x1b[2J[b]evil[/]", 70))

    async with dashboard(scenario, tmp_path, LARGE) as run:
        assert "23%  ├ \\x1b[2J[b]evil[/] (shop.py:70)" in rows_of(run)
