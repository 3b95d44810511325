"""The black box: minutes of the past, held in bounded memory, are saved piece by piece."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvtop.app.saved_files import (
    SaveRequest,
    perf_data_warning,
    save_all_files,
    save_diff_file,
    save_svg_file,
)
from kvtop.events import SampleBatch, StackSample
from kvtop.profile.diff import Side
from kvtop.profile.ring import SampleFilter
from kvtop.profile.scope import Scope, TimeRange
from kvtop.profile.tree import TreeOptions, ViewOptions
from kvtop.state.run_state import RunState
from kvtop.widgets.flamegraph.comparisons import Difference, NamedSide
from tests.factories.run import START, change, filled, make_state
from tests.factories.session import FakeSession, config
from tests.widgets.conftest import _utc as _utc

MINUTES = 14
RATE = 20


def long_run(state: RunState) -> None:
    """Fourteen minutes in which every second runs a function of its own."""
    table = state.table
    for second in range(60 * MINUTES):
        frames = [("main", "app"), (f"second_{second}", "app")]
        stack = table.stack_id([table.frame_id(*frame) for frame in frames])
        state.apply(
            SampleBatch(
                tuple(
                    StackSample(START + second + n / RATE, 1, 1, "app", "cpu-clock", 1, stack)
                    for n in range(RATE)
                )
            )
        )


def request_of(state: RunState, chosen: TimeRange) -> SaveRequest:
    """What the screen saves of a range."""
    start, end = Scope().limited_to(chosen).bounds(state.ring.last_time)
    counts = state.ring.stack_counts(SampleFilter(start=start, end=end))
    shown = ViewOptions({"": counts}, TreeOptions())
    return SaveRequest(counts, chosen.end - chosen.start, chosen.last, shown=shown)


async def test_nine_minutes_ago_can_be_saved_and_eleven_cannot(tmp_path: Path) -> None:
    state = make_state()
    long_run(state)
    session = FakeSession(config(output=tmp_path), state)
    now = START + 60 * MINUTES
    path = await save_svg_file(session, request_of(state, TimeRange(now - 540, now - 537)))
    text = path.read_text()
    for second in range(290, 310):
        there = f'"second_{second}"' in text
        assert there == (300 <= second < 303)
    assert "60 samples" in text and "3 s up to" in text
    assert request_of(state, TimeRange(now - 660, now - 657)).counts == {}


async def test_perf_data_is_asked_for_from_the_beginning_of_the_range(tmp_path: Path) -> None:
    state = filled(60)
    session = FakeSession(config(output=tmp_path), state)
    request = request_of(state, TimeRange(START + 10, START + 15))
    directory = await save_all_files(session, request)
    until_now = 5 + max(0.0, time.monotonic() - START - 15)
    assert float((directory / "perf.data").read_text()) == pytest.approx(until_now, abs=60)
    lines = (directory / "perf.folded").read_text().splitlines()
    assert (
        sum(int(line.rpartition(" ")[2]) for line in lines) == sum(request.counts.values()) == 1000
    )


@pytest.mark.parametrize(
    ("since", "remark"),
    [
        (None, ""),
        (START + 9, ""),
        (START + 11.5, ""),
        (START + 14, "perf.data starts at 22:13:34; perf.svg covers the whole window."),
        (START + 40, "perf.data starts at 22:14:00, after the end of the window."),
    ],
)
def test_what_the_raw_samples_do_not_reach_is_said(since: float | None, remark: str) -> None:
    state = filled(60)
    session = FakeSession(config(), state)
    session.collectors.oldest_raw_sample_time = since
    request = request_of(state, TimeRange(START + 10, START + 15))
    assert perf_data_warning(session, request) == remark
    assert "were not written" in perf_data_warning(session, replace(request, unit="ms"))


def test_at_the_beginning_of_a_run_nothing_is_missing() -> None:
    state = filled(10)
    session = FakeSession(config(), state)
    session.collectors.oldest_raw_sample_time = START + 0.5
    counts = state.ring.stack_counts()
    assert perf_data_warning(session, SaveRequest(counts, 30.0, START + 10)) == ""


def two_sides(state: RunState) -> Difference:
    change(state, START, 1, 0, 10)
    one = Side(state.ring.stack_counts(), 1.0)
    change(state, START + 5, 1, 2, 7)
    two = Side(state.ring.stack_counts(SampleFilter(start=START + 5)), 1.0)
    named = NamedSide(one, "baseline <1>"), NamedSide(two, "now", "the leader changed meanwhile")
    return Difference(*named, "time", "last 30 s", "one → two", TreeOptions(inverted=True))


async def test_a_diff_is_an_svg_of_both_sides(tmp_path: Path) -> None:
    state = make_state()
    shown = two_sides(state)
    path = await save_diff_file(FakeSession(config(output=tmp_path), state), shown)
    text = path.read_text()
    assert path.name.endswith(".diff.svg")
    for words in (
        *("append_entries", "_find", "baseline &lt;1&gt; → now", "the leader changed meanwhile"),
        *("last 30 s", "10 samples of 1 s", "red: more after than before", '"rates":true'),
    ):
        assert words in text
    assert '"callers":true' in text
