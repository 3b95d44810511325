"""The screen of one route, and the screens that it opens."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvtop.app.screens.function import FunctionScreen
from kvtop.model.events import (
    REQUEST_TRACER,
    CollectorStatus,
    Health,
    Hop,
    KernelState,
    ProcessUsage,
)
from kvtop.model.state.run_state import RunState
from kvtop.widgets.key_bar import KeyBar
from tests.app.run import Run
from tests.diagnosis.scenario import PID, SECONDS, Scenario, proxy
from tests.diagnosis.served import serve
from tests.factories.observed import Calling, InState, Queued
from tests.factories.server import ITEMS, LONG_POLL, ORDERS, served, server_state
from tests.factories.shop import QUERY, Shop

pytestmark = pytest.mark.live


@asynccontextmanager
async def opened(
    directory: Path, state: RunState, *keys: str, size: tuple[int, int] = (120, 40)
) -> AsyncIterator[Run]:
    """Press some keys in the Requests pane, and then enter."""
    run = Run(directory, "--attach", "1", state=state)
    async with run.app.run_test(size=size) as run.pilot:
        await run.text()
        await run.press("tab", *keys, "enter")
        yield run


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)], ids=str)
async def test_enter_shows_the_table_of_a_route(tmp_path: Path, size: tuple[int, int]) -> None:
    async with opened(tmp_path, Shop(errors_per_second=1).state(), size=size) as run:
        text = await run.text()

    assert re.search(r"GET /books ─+ 4 req/s  p50 \d+ ms  p99 \d+ ms  errors 25%", text)
    calls = f'15 × "{QUERY}" in db:5432, from describe (books.py:9)'
    assert f"149 ms 149 ms {calls}" in " ".join(re.sub("[│━]", "", text).split())
    assert re.search(r"50 ms +50 ms [ ━]+on CPU in render \(books.py:21\)", text)
    assert re.search(r"199 ms +199 ms +total, with 15 calls", text)
    assert re.search(r"enter source  esc back  f flamegraph .* r slowest", text)


async def test_the_finding_does_not_repeat_the_table_as_an_outline(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state(), size=(200, 50)) as run:
        text = await run.text()

    assert "▲ GET /books takes" in text
    assert text.count("on CPU in render") == 1


async def test_r_says_why_the_requests_of_a_server_are_not_traced(tmp_path: Path) -> None:
    server = proxy().event(ProcessUsage(SECONDS, "shop", PID, 20.0, 1 << 20, 1, "running"))
    reason = "Requests are not measured: that needs root."
    server.event(CollectorStatus(SECONDS, REQUEST_TRACER, Health.UNAVAILABLE, reason))
    run = Run(tmp_path, "--attach", "1", state=server.state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        await run.text()
        await run.press("r")
        text = await run.text()

    assert reason in text


async def test_a_long_query_leaves_room_for_its_location(tmp_path: Path) -> None:
    state = Shop(query="SELECT " + "column, " * 20).state()
    async with opened(tmp_path, state, size=(80, 24)) as run:
        words = " ".join((await run.text()).replace("│", "").split())

    assert 'column,…" in db:5432, from describe (books.py:9)' in words


async def test_a_narrow_screen_wraps_what_the_worker_does(tmp_path: Path) -> None:
    queued = Queued("GET /export/customers", Calling(Hop("db:5432", 0, QUERY), seconds=0.2))
    state = serve(Scenario(), queued, InState(KernelState.RUNNING, 0.01)).state
    async with opened(tmp_path, state, size=(80, 24)) as run:
        words = " ".join((await run.text()).replace("│", "").split())

    assert "queued behind GET /export/customers" in words
    assert f'200 ms └ the worker is waiting for "{QUERY}" in db:5432' in words


async def test_a_click_below_a_wrapped_row_selects_the_row_under_it(tmp_path: Path) -> None:
    state = Shop(query="SELECT " + "column, " * 20).state()
    async with opened(tmp_path, state, size=(80, 24)) as run:
        lines = (await run.text()).splitlines()
        y = next(y for y, line in enumerate(lines) if "books.py:21" in line and "on CPU" in line)
        await run.pilot.click(offset=(40, y))
        await run.press("enter")

        assert isinstance(run.app.top, FunctionScreen)
        assert run.app.top.frame.symbol == "render"


async def test_a_narrow_footer_keeps_its_keys_while_recording(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state(), size=(80, 24)) as run:
        await run.text()
        bar = run.app.top.query_one(KeyBar)
        bar.set_banner(" ● REC 360 kB ")

        assert "r slowest  ? help  q quit" in bar.draw(bar.size.width, 1)[0].text


async def test_control_characters_in_a_query_are_escaped(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop(query="GET \x1b[2J").state()) as run:
        assert r'"GET \x1b[2J" in db:5432' in await run.text()


async def test_the_finding_about_the_route_is_above_its_table(tmp_path: Path) -> None:
    async with opened(tmp_path, server_state()) as run:
        assert f"▲ {ORDERS.name} takes" in await run.text()


async def test_the_finding_about_another_route_is_not_shown(tmp_path: Path) -> None:
    async with opened(tmp_path, server_state(), "down") as run:
        text = await run.text()

    assert "not attributed" in text and "▲" not in text


async def test_a_long_poll_has_no_table(tmp_path: Path) -> None:
    async with opened(tmp_path, server_state([ITEMS, LONG_POLL]), "down") as run:
        assert run.app.top is run.app.shown.dashboard


async def test_the_table_follows_new_requests(tmp_path: Path) -> None:
    state = Shop().state()
    async with opened(tmp_path, state) as run:
        for event in Shop(queries=40, seconds=40).events(state.table, state.newest):
            state.apply(event)

        assert re.search(r"450 ms +450 ms +total, with 40 calls", await run.text())


async def test_the_screen_says_when_the_requests_have_stopped(tmp_path: Path) -> None:
    state = server_state()
    async with opened(tmp_path, state) as run:
        for event in served([], start=state.newest):
            state.apply(event)

        assert "This route has no requests in this time window" in await run.text()
        assert "This route has no requests in this time window" in await run.press("f")


async def test_enter_opens_the_function_of_the_selected_row(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state()) as run:
        await run.press("down", "enter")

        assert isinstance(run.app.top, FunctionScreen)
        assert run.app.top.frame.symbol == "render"


async def test_the_flamegraph_divides_the_mean_latency_among_functions(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state()) as run:
        text = await run.press("f")

    assert "Flamegraph · GET /books" in text
    assert re.search(r"all · \d+ ms", text) and not re.search(r"\d us\b", text)
    assert re.search(r"75.0% +75.0% .*describe", text) and re.search(r"25.0% .*render", text)


async def test_s_saves_the_flamegraph_of_the_route(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state()) as run:
        await run.press("f", "s")

    (path,) = run.app.saved_paths
    assert "one request to GET /books" in path.read_text() and "describe" in path.read_text()


async def test_r_shows_a_waterfall_with_functions(tmp_path: Path) -> None:
    async with opened(tmp_path, Shop().state()) as run:
        text = await run.press("r")

    assert "from describe (books.py:9)" in text and "in render (books.py:21)" in text


@pytest.mark.parametrize(("keys", "symbol"), [((), "describe"), (("down",), "render")])
async def test_enter_in_the_waterfall_opens_the_selected_function(
    tmp_path: Path, keys: tuple[str, ...], symbol: str
) -> None:
    async with opened(tmp_path, Shop().state()) as run:
        assert "enter source" in await run.press("r", "enter", *keys)
        await run.press("enter")

        assert isinstance(run.app.top, FunctionScreen)
        assert run.app.top.frame.symbol == symbol


async def test_r_leaves_out_the_requests_of_other_routes(tmp_path: Path) -> None:
    async with opened(tmp_path, server_state(), "down") as run:
        text = await run.press("r")

    assert "Slowest requests" in text and ORDERS.name not in text
