"""Tuning the store from the dashboard and by options, and what the screen does meanwhile."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvtop.config.settings import UsageError
from kvtop.model.events import Marker, MarkerKind
from kvtop.workload.tuning import OFF, Tuning
from tests.app.run import Run
from tests.factories.session import config, controls_of

SIZE = 80, 24


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


async def test_a_number_changes_its_setting_and_closes_the_list(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "group commit      on " in await run.press("T")
        assert "Tune the store" not in await run.press("1")
    assert controls_of(run.session).tuning == Tuning(group_commit=OFF)


async def test_enter_changes_the_selected_setting(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("T", "down", "enter")
    assert controls_of(run.session).tuning == Tuning(pipelining=OFF)


async def test_page_down_selects_the_last_setting_even_if_the_list_has_no_room(run: Run) -> None:
    async with run.app.run_test(size=(2, 2)) as run.pilot:
        await run.pilot.press("T", "pagedown", "enter")
    assert controls_of(run.session).tuning == Tuning(election_timeout=1000)


async def test_escape_changes_nothing(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("T", "escape")
    assert controls_of(run.session).tuning == Tuning()


async def test_the_value_of_an_option_is_followed_by_the_default(tmp_path: Path) -> None:
    run = Run(tmp_path, "--heartbeat", "70")
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("T", "4")
    assert controls_of(run.session).tuning == Tuning()


async def message_of_saving_after_a_change(run: Run, *keys: str) -> str:
    state = run.session.state
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        state.apply(Marker(state.newest, MarkerKind.RESUME, "node0 resumed", "node0"))
        await run.text()
        await run.press(*keys)
        return run.toasts()


async def test_a_flamegraph_saved_right_after_a_change_is_said_to_be_short(run: Run) -> None:
    message = await message_of_saving_after_a_change(run, "s")

    assert re.search(r"It covers 1.5 s and has \d{3} samples\. .* To save more, press \]", message)


@pytest.mark.parametrize("keys", [("S",), ("space", "S")], ids=["live", "paused"])
async def test_the_raw_data_saved_right_after_a_change_has_the_whole_window(
    run: Run, keys: tuple[str, ...]
) -> None:
    message = await message_of_saving_after_a_change(run, *keys)

    assert re.search(r"It covers 30 s and has [\d,]{5} samples\.$", message)


async def test_the_panes_show_the_last_seconds_right_after_a_change(run: Run) -> None:
    state = run.session.state
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        state.apply(Marker(state.newest, MarkerKind.TUNING, "group commit off"))
        text = await run.text()
        assert "last 2 s" in text and " live " in text
        assert re.search(r"─ [\d,]+ ops/s", text)
        assert run.app.shown.dashboard.perf_top.items


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--heartbeat", "500"), "--heartbeat.* 10 .* 100"),
        (("--group-commit", "maybe"), "--group-commit.*on, off"),
        (("--pipelining", "off", "--cluster", "etcd"), "--pipelining needs kvtop's own store"),
        (("--replicate", "at-once", "--attach", "1"), "only applies to a cluster"),
    ],
)
def test_a_bad_setting_is_one_clear_error(options: tuple[str, ...], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        config(*options)
