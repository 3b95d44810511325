"""Saving a time window from the retained samples as SVG or as perf's files."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.app.saved_files import (
    SaveRequest,
    perf_data_warning,
    save_all_files,
    save_diff_file,
    save_svg_file,
)
from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.diff import Side
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import Scope, TimeRange
from kvtop.model.profile.tree import TreeOptions, ViewOptions
from kvtop.model.state.run_state import RunState
from kvtop.widgets.flamegraph.comparisons import FlameDifference, NamedSide
from tests.factories.run import START, change, filled, make_state
from tests.factories.session import FakeSession, config
from tests.widgets.conftest import _utc as _utc

MINUTES = 14
SAMPLES_PER_SECOND = 20


def long_run() -> RunState:
    """Return a run of `MINUTES` in which each second has a function of its own."""
    state = make_state()
    table = state.table
    for second in range(60 * MINUTES):
        frames = [("main", "app"), (f"second_{second}", "app")]
        stack = table.stack_id([table.frame_id(*frame) for frame in frames])
        state.apply(
            SampleBatch(
                tuple(
                    StackSample(
                        START + second + n / SAMPLES_PER_SECOND, 1, 1, "app", "cpu-clock", 1, stack
                    )
                    for n in range(SAMPLES_PER_SECOND)
                )
            )
        )
    return state


def save_request(state: RunState, window: TimeRange) -> SaveRequest:
    """Return the request that the application would make for a time range."""
    start, end = Scope().limited_to(window).bounds(state.ring.last_time)
    counts = state.ring.stack_counts(SampleFilter(start=start, end=end))
    shown = ViewOptions({"": counts}, TreeOptions())
    return SaveRequest(counts, window.end - window.start, window.last, shown=shown)


async def test_a_window_from_nine_minutes_ago_is_saved_exactly(tmp_path: Path) -> None:
    state = long_run()
    session = FakeSession(config(output=tmp_path), state)
    now = START + 60 * MINUTES

    path = await save_svg_file(session, save_request(state, TimeRange(now - 540, now - 537)))

    text = path.read_text()
    assert [second for second in range(290, 310) if f'"second_{second}"' in text] == [300, 301, 302]
    assert "60 samples" in text
    assert "3 s up to" in text


def test_samples_from_eleven_minutes_ago_have_been_discarded() -> None:
    now = START + 60 * MINUTES

    assert save_request(long_run(), TimeRange(now - 660, now - 657)).counts == {}


async def test_perf_data_is_requested_from_the_start_of_the_window(tmp_path: Path) -> None:
    state = filled(60)
    session = FakeSession(config(output=tmp_path), state)
    request = save_request(state, TimeRange(START + 10, START + 15))
    directory = await save_all_files(session, request)
    # The fake perf.data contains the number of seconds that were requested.
    until_now = 5 + max(0.0, time.monotonic() - START - 15)
    assert float((directory / "perf.data").read_text()) == pytest.approx(until_now, abs=60)
    lines = (directory / "perf.folded").read_text().splitlines()
    saved_samples = sum(int(line.rpartition(" ")[2]) for line in lines)
    assert saved_samples == sum(request.counts.values()) == 1000


@pytest.mark.parametrize(
    ("oldest_raw_sample", "warning"),
    [
        (None, ""),
        (START + 9, ""),
        (START + 11.5, ""),
        (START + 14, "perf.data starts at 22:13:34; perf.svg covers the whole window."),
        (START + 40, "perf.data starts at 22:14:00, after the end of the window."),
    ],
)
def test_the_user_is_warned_if_perf_data_misses_part_of_the_window(
    oldest_raw_sample: float | None, warning: str
) -> None:
    state = filled(60)
    session = FakeSession(config(), state)
    session.collectors.oldest_raw_sample_time = oldest_raw_sample
    request = save_request(state, TimeRange(START + 10, START + 15))
    assert perf_data_warning(session, request) == warning
    off_cpu_request = replace(request, unit="ms")
    assert "were not written" in perf_data_warning(session, off_cpu_request)


def test_there_is_no_warning_if_the_run_is_shorter_than_the_window() -> None:
    state = filled(10)
    session = FakeSession(config(), state)
    session.collectors.oldest_raw_sample_time = START + 0.5
    counts = state.ring.stack_counts()
    assert perf_data_warning(session, SaveRequest(counts, 30.0, START + 10)) == ""


def comparison(state: RunState) -> FlameDifference:
    change(state, START, 1, 0, 10)
    before = Side(state.ring.stack_counts(), 1.0)
    change(state, START + 5, 1, 2, 7)
    after = Side(state.ring.stack_counts(SampleFilter(start=START + 5)), 1.0)
    named = (
        NamedSide(before, "baseline <1>"),
        NamedSide(after, "now", "the leader changed meanwhile"),
    )
    return FlameDifference(*named, "time", "last 30 s", "one → two", TreeOptions(inverted=True))


async def test_a_saved_diff_has_both_profiles_and_their_captions(tmp_path: Path) -> None:
    state = make_state()
    shown = comparison(state)
    path = await save_diff_file(FakeSession(config(output=tmp_path), state), shown)
    text = path.read_text()
    assert path.name.endswith(".diff.svg")
    for expected in (
        *("append_entries", "_find", "baseline &lt;1&gt; → now", "the leader changed meanwhile"),
        *("last 30 s", "10 samples in 1 s", "red: more than before", '"rates":true'),
    ):
        assert expected in text
    assert '"callers":true' in text
