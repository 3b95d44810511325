"""Every view gives a function the same share of a recording's CPU time."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from math import inf
from pathlib import Path

import pytest

from corpus.replay import Report, folded_stacks, replay
from kvtop.analysis.functions.tables import listed_functions
from kvtop.analysis.profiles import profile_of
from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.cli.report_input import open_input
from kvtop.commands.diff.functions import Basis, Normalizer, function_changes
from kvtop.commands.diff.inputs import open_pair
from kvtop.commands.diff.model import Selection
from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import Scope
from kvtop.report.blocks import Table
from kvtop.report.sections.functions import function_sections
from kvtop.session.replay import ReplayCollectors
from kvtop.widgets.perf_top import PerfTopPane
from tests.app.run import Run

RECORDINGS = Path(__file__).parents[2] / "corpus" / "recordings"
CASES = "python-package", "go-inlined", "stress", "tariffs"
"""The stacks of the first come from a runtime's sampler, and the others from perf."""
ROWS = 3

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("path", [RECORDINGS / f"{name}.kvtop" for name in CASES], ids=CASES),
]

Shares = tuple[str, str, str]
"""A function's name, and its self and total percentage."""


def shares(symbol: str, self_share: float, total_share: float) -> Shares:
    return symbol, f"{self_share:.1%}", f"{total_share:.1%}"


@cache
def json_report(path: Path) -> Report:
    return replay(path)


def json_rows(path: Path, key: str = "functions") -> list[Shares]:
    rows = json_report(path)["profile"][key]
    return [
        shares(row["symbol"], row["self_percent"] / 100, row["total_percent"] / 100) for row in rows
    ]


@asynccontextmanager
async def dashboard(path: Path, directory: Path, all_frames: bool = False) -> AsyncIterator[Run]:
    player = Player(Recording.open(path))
    player.seek(inf)
    run = Run(directory, "--attach", "1", state=player.state)
    run.session.collectors = ReplayCollectors(player)
    run.app.shown.scope = Scope(600, all_frames=all_frames)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.text()
        yield run


@pytest.mark.parametrize("key", ["functions", "hot_symbols"])
async def test_perf_top_and_the_table_of_the_flamegraph(
    path: Path, tmp_path: Path, key: str
) -> None:
    expected = (await asyncio.to_thread(json_rows, path, key))[:ROWS]
    async with dashboard(path, tmp_path, all_frames=key == "hot_symbols") as run:
        top = run.app.screen.query_one(PerfTopPane)
        rows = top.items[:ROWS]
        assert [
            shares(row.frame.symbol, row.self_share, row.total_share) for row in rows if row.frame
        ] == expected
        locations = [top.row(row)["location"].text for row in rows]

        await run.press("f")

        assert isinstance(run.app.screen, FlamegraphScreen)
        table = run.app.screen.functions
        cells = [table.row(item) for item in table.items[:ROWS]]
        assert [
            (row["function"].function, row["self"].text, row["total"].text) for row in cells
        ] == expected
        if key == "functions":
            assert [row["location"].text for row in cells] == locations


async def test_the_source_view_with_a_single_sample_count(path: Path, tmp_path: Path) -> None:
    _, self_text, total_text = (await asyncio.to_thread(json_rows, path))[0]
    async with dashboard(path, tmp_path) as run:
        table = run.session.cpu_functions(run.app.shown.scope)
        run.app.shown.show_function(table.functions[0].frame)
        text = await run.text()

    assert f"total {total_text}, self {self_text}" in text
    samples = round(table.functions[0].total_share * table.profile.total)
    assert re.findall(r"([\d,]+) samples", text) == [f"{samples:,}"]


def test_the_report(path: Path) -> None:
    table = function_sections(open_input(str(path)))[0].blocks[0]

    assert isinstance(table, Table)
    assert table.rows
    expected = json_report(path)["profile"]["functions"]
    for (own, _, total, samples, symbol, _), row in zip(table.rows, expected, strict=False):
        places = len(own.removesuffix("%").partition(".")[2])
        assert (symbol, samples) == (row["symbol"], f"{row['samples']:,}")
        assert own == f"{row['self_percent']:.{places}f}%"
        assert total == f"{row['total_percent']:.{places}f}%"


def test_the_exported_flamegraph(path: Path) -> None:
    symbol, _, total_text = json_rows(path)[0]
    stacks = folded_stacks(path)

    frame = re.compile(rf";{re.escape(symbol)}( \(|;|$)")
    within = sum(weight for stack, weight in stacks if frame.search(stack))
    assert f"{within / sum(weight for _, weight in stacks):.1%}" == total_text


def test_the_comparison(path: Path) -> None:
    pair = open_pair([str(path)], [str(path)], Selection(per_run=False))

    rows = [
        shares(row.frame.symbol, row.self_time.after_share, row.total_time.after_share)
        for row in function_changes(Normalizer(pair, Basis.SHARE))
    ]
    assert json_rows(path)[0] in rows


def share_with_all(path: Path, functions: set[str]) -> float:
    """Return the share of the folded stacks that have all of these functions."""
    stacks = folded_stacks(path)
    having = (
        weight
        for stack, weight in stacks
        if functions <= {re.split(r" \(|_\[", frame)[0] for frame in stack.split(";")}
    )
    return sum(having) / sum(weight for _, weight in stacks)


def test_the_finding(path: Path) -> None:
    report = json_report(path)
    finding = (report["findings"] or [report["summary"]])[0]

    totals = {row["symbol"]: row["total_percent"] for row in report["profile"]["functions"]}
    percent = totals[finding["function"]]
    if report["command"] is None:
        named, _, share = finding["headline"].partition(" uses ")
        names = {name.partition(" (")[0] for name in named.split(" → ")}
        assert finding["function"] in names
        assert share == f"{share_with_all(path, names):.0%} of CPU time"
    else:  # Its outline is of wall time, in which threads that run together share a moment.
        seconds = {row["function"]: row["seconds"] for row in reversed(finding["outline"])}
        listed = seconds.keys() & totals.keys()
        assert len(listed) > 1
        expected = percent / sum(totals[function] for function in listed)
        share = seconds[finding["function"]] / sum(seconds[function] for function in listed)
        assert share == pytest.approx(expected, abs=0.03)


def test_self_time_adds_up_and_is_never_above_the_total(path: Path) -> None:
    profile = profile_of(Recording.open(path).load_state())

    rows = listed_functions(profile.table, profile.counts)
    assert sum(row.samples for row in rows) == profile.total
    assert all(row.self_share <= row.total_share for row in rows)
