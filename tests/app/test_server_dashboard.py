"""The dashboard of a server whose requests are measured in the kernel."""

from __future__ import annotations

import re
from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.model.events import ServedRequests
from kvtop.model.state.run_state import RunState
from tests.app.run import Run
from tests.collectors.helpers import until
from tests.factories.run import filled
from tests.factories.server import (
    HTTP2_PORT,
    ITEMS,
    LONG_POLL,
    ORDERS,
    STUCK,
    route,
    served,
    server_state,
)
from tests.widgets.render import screen_text, widget_text

pytestmark = pytest.mark.live

SIZE = (120, 40)


def attached(directory: Path, state: RunState) -> Run:
    return Run(directory, "--attach", "1", state=state)


async def screen(directory: Path, state: RunState, *keys: str) -> str:
    run = attached(directory, state)
    async with run.app.run_test(size=SIZE) as run.pilot:
        return await run.press(*keys)


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)], ids=str)
async def test_a_route_has_its_rate_latency_and_main_cost(
    tmp_path: Path, size: tuple[int, int]
) -> None:
    run = attached(tmp_path, server_state())
    async with run.app.run_test(size=size) as run.pilot:
        await run.text()
        text = widget_text(run.app.shown.dashboard.routes)

    assert re.search(r"1 Requests.*measured in the kernel", text)
    assert re.search(r"GET /orders +4 +(\d+ ms +){2,3}━+ 90% postgres", text)
    assert re.search(r"━ postgres +━ CPU", text)


async def test_a_new_load_is_shown_without_waiting_for_the_next_refresh(tmp_path: Path) -> None:
    state = server_state([])
    run = Run(tmp_path, "--attach", "1", "--refresh", "10", state=state)
    run.session.is_live = True
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        for event in islice(served([ITEMS], start=state.requests.served.items[-1].time), 2):
            state.apply(event)

        await until(lambda: "since throughput rose" in screen_text(run.app), seconds=8)


async def test_a_long_name_leaves_room_for_the_bars(tmp_path: Path) -> None:
    run = attached(tmp_path, server_state([ORDERS, route("SELECT " + "column, " * 20, 1, 0.01)]))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        assert "90% postgres" in await run.text()


async def test_a_narrow_pane_has_the_error_rate_and_the_bars(tmp_path: Path) -> None:
    run = attached(tmp_path, server_state([ORDERS, replace(ITEMS, errors=99)]))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.text()

    assert re.search(r"p99 +errors", text) and re.search(r"GET /items/{id} .* 25% ", text)
    assert "90% postgres" in text


async def test_r_leads_with_the_finding_about_the_slow_route(tmp_path: Path) -> None:
    assert f"{ORDERS.name} takes" in await screen(tmp_path, server_state(), "r")


async def test_the_charts_show_requests_per_second_and_latency(tmp_path: Path) -> None:
    assert re.search(
        r"(?s)4 Throughput.* 400 req/s.*5 Latency", await screen(tmp_path, server_state())
    )


async def test_partial_tracing_is_disclosed(tmp_path: Path) -> None:
    assert "traced 20% of the time" in await screen(tmp_path, server_state(traced_share=0.2))


async def test_a_long_poll_has_no_latency(tmp_path: Path) -> None:
    text = await screen(tmp_path, server_state([ITEMS, LONG_POLL]))

    assert re.search(r"GET /events +1 +– +– +long poll", text)


async def test_unanswered_requests_are_counted_and_have_no_latency(tmp_path: Path) -> None:
    text = await screen(tmp_path, server_state([ITEMS, STUCK]))

    assert re.search(r"POST /pay +0 +– +– +2 unanswered for up to 11 s", text)


async def test_a_multiplexed_port_has_no_numbers_and_no_charts(tmp_path: Path) -> None:
    text = await screen(tmp_path, server_state([], (HTTP2_PORT,)))

    assert re.search(rf"{re.escape(HTTP2_PORT)} +not measurable", text)
    assert re.search(r"(?s)4 CPU.*5 Memory", text)


async def test_control_characters_in_a_route_are_escaped(tmp_path: Path) -> None:
    assert r"GET /\x1b[2J" in await screen(tmp_path, server_state([route("GET /\x1b[2J", 1, 0.1)]))


async def test_shift_p_shows_the_processes(tmp_path: Path) -> None:
    assert re.search(r"1 Processes.*P requests", await screen(tmp_path, server_state(), "P"))


async def test_shift_p_twice_returns_to_the_requests(tmp_path: Path) -> None:
    assert "1 Requests" in await screen(tmp_path, server_state(), "P", "P")


async def test_r_shows_the_waterfall_of_a_slow_request(tmp_path: Path) -> None:
    text = await screen(tmp_path, server_state(), "r")

    assert "Waterfall" in text and ORDERS.name in text


async def test_the_requests_pane_appears_with_the_first_request(tmp_path: Path) -> None:
    run = attached(tmp_path, filled(has_cluster=False))
    state = run.session.state
    state.apply(ServedRequests(state.newest, 1.0, 1.0))
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "1 Processes" in await run.text()
        for event in served(start=state.newest):
            state.apply(event)

        assert "1 Requests" in await run.text()


async def test_the_layout_stays_when_the_requests_stop(tmp_path: Path) -> None:
    run = attached(tmp_path, server_state())
    state, dashboard = run.session.state, run.app.shown.dashboard
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        before = dashboard.routes.region, dashboard.latency.region
        for event in served([], start=state.newest):
            state.apply(event)

        assert "No requests in this time window" in await run.text()
        assert (dashboard.routes.region, dashboard.latency.region) == before


async def test_a_narrow_route_screen_has_the_time_of_the_handshakes(tmp_path: Path) -> None:
    port = replace(route("port 18703 (TLS) on a long address", 10, 0.005), handshake_seconds=1.2)
    run = attached(tmp_path, server_state([port]))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        await run.text()
        text = await run.press("1", "enter")
        assert run.app.screen is not run.app.shown.dashboard

    assert "plus 120 ms per request in TLS handshakes" in text and "p50 5" in text
