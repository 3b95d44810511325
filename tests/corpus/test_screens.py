"""What a user reads on the screens and in the report of recorded programs."""

from __future__ import annotations

from math import inf
from pathlib import Path

import pytest

from kvtop.cli.headless.data import make_report
from kvtop.cli.headless.text import format_report
from kvtop.config.settings import Config
from kvtop.profile.scope import WHOLE_RUN
from kvtop.recording.reader import Recording
from kvtop.session.replay import ReplaySession
from tests.corpus.test_one_number import RECORDINGS, dashboard


async def once(case: str) -> str:
    session = ReplaySession(Config(), Recording.open(RECORDINGS / f"{case}.kvtop"), start=inf)
    await session.start()
    report = make_report(session, WHOLE_RUN.window, await session.final_diagnosis(WHOLE_RUN))
    return " ".join(format_report(report, 200).split())


async def screen(case: str, directory: Path, *keys: str) -> str:
    async with dashboard(RECORDINGS / f"{case}.kvtop", directory) as run:
        await run.pilot.press(*keys)
        await run.app.workers.wait_for_complete()
        return await run.text()


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("journal", "ApplyEntries sleeps journal.cpp:38"),
        ("shell-script", "WALL TIME WHEN IT RAN 2.5 s 86%"),
        ("shell-script", "CPU time is from 42 samples of cpu-clock;"),
        ("java-serial", "SELF CPU TOTAL CPU SAMPLES FUNCTION"),
        ("java-serial", "[unknown] JIT-compiled code"),
    ],
)
async def test_the_report_says(case: str, text: str) -> None:
    assert text in await once(case)


async def test_java_that_is_named_needs_no_perf_map(tmp_path: Path) -> None:
    assert "Compiler.perfmap" not in await screen("ok-tomcat", tmp_path)


async def test_handlers_are_listed_under_their_port(tmp_path: Path) -> None:
    assert "└ recent_activity" in await screen("tls-transaction", tmp_path)


async def test_a_replay_shows_the_sampled_lines_of_typescript(tmp_path: Path) -> None:
    assert "6 function priceBasket()" in await screen("node-source-map", tmp_path, "enter")


async def test_a_function_of_a_followed_server_has_its_callers(tmp_path: Path) -> None:
    assert "in a server that it calls" in await screen("chain-random", tmp_path, "enter")


async def test_a_built_in_method_points_to_its_caller(tmp_path: Path) -> None:
    assert "It is built in" in await screen("tail-route", tmp_path, "enter")
