"""Tests that all panes show the same time window at every second of a replay."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from math import inf

import pytest
from textual.pilot import Pilot

from corpus.case import Case, read_cases
from kvtop.analysis.outline.call_paths import is_application
from kvtop.app.app import KvtopApp
from kvtop.app.screens.timeline import TimelineScreen
from kvtop.config.settings import Config
from kvtop.diagnosis.model import Finding
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import MarkerKind, Role
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.scope import TimeRange
from kvtop.model.profile.tree import ROOT
from kvtop.session.replay import ReplaySession
from kvtop.widgets.flamegraph.snapshot import FlameSnapshot
from kvtop.widgets.perf_top import Mode
from kvtop.widgets.samples import own_time_text, shown_scope
from tests.widgets.render import widget_text

pytestmark = pytest.mark.live

CASES = read_cases()
DURATION = r"[\d.,]+ [µm]?s"


class Replay:
    """The dashboard of a recording, which moves only when it is told to."""

    def __init__(self, session: ReplaySession, app: KvtopApp, pilot: Pilot[int]) -> None:
        self.session, self.app, self._pilot = session, app, pilot
        self.dashboard = app.shown.dashboard

    async def go_to(self, time: float) -> None:
        """Play up to a time, with the refreshes of a live run on the way."""
        while self.session.now < min(time, self.session.player.end):
            self.session.seek(min(self.session.now + 1, time))
            self.app.tick()
        await self._pilot.pause()

    async def press(self, key: str) -> None:
        await self._pilot.press(key)
        self.app.tick()
        await self._pilot.pause()

    async def seconds(self) -> AsyncIterator[int]:
        for second in count(1):
            if self.session.now >= self.session.player.end:
                return
            await self.go_to(self.session.now + 1)
            yield second

    def time_of(self, kind: MarkerKind) -> float:
        markers = self.session.player.recording.load_state().markers.items
        return next(marker.time for marker in markers if marker.kind is kind)

    @property
    def finding(self) -> Finding | None:
        return next(iter(self.dashboard.diagnosis.findings), None)

    @property
    def headline(self) -> str:
        return self.finding.headline if self.finding else ""

    @property
    def header(self) -> str:
        return widget_text(self.dashboard.header)

    @property
    def functions(self) -> list[str]:
        """The rows of perf top."""
        return [row.frame.symbol for row in self.dashboard.perf_top.shown if row.frame]

    @property
    def rate(self) -> str:
        pattern = r"([\d.,]+) (?:measurable req|req|ops)/s"
        return number_in(widget_text(self.dashboard.throughput), pattern)


def number_in(text: str, pattern: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""


@asynccontextmanager
async def replay_of(case: Case) -> AsyncIterator[Replay]:
    session = ReplaySession(Config(), Recording.open(case.recording))
    await session.start()
    app = KvtopApp(session)
    async with app.run_test(size=(160, 50)) as pilot:
        yield Replay(session, app, pilot)


_SHARE_OF_FIRST_FUNCTION = r"^(?:(?! uses ).)*\) uses (\d+%) of (?:\w+'s )?CPU time"
"""A second sentence of a headline may be about another function than the finding's."""


def check_share(replay: Replay) -> None:
    """The headline's share of CPU time is that of its row in perf top."""
    finding, top = replay.finding, replay.dashboard.perf_top
    share = number_in(replay.headline, _SHARE_OF_FIRST_FUNCTION)
    if share and finding and finding.function and top.mode is Mode.FUNCTIONS:
        frame = finding.function.frame
        [row] = (row for row in top.items if row.frame and row.frame.function == frame)
        if " → " in replay.headline:
            # A path has only the samples with all of its functions. test_one_number counts those.
            assert int(share.rstrip("%")) <= round(100 * row.total_share)
        else:
            assert share in (f"{row.self_share:.0%}", f"{row.total_share:.0%}")


def check_outline(replay: Replay) -> None:
    """A row has no more than its function's total in perf top. The largest part has all of it."""
    finding, top = replay.finding, replay.dashboard.perf_top
    if not finding or not finding.outline or top.mode is not Mode.FUNCTIONS:
        return
    total, *rows = finding.outline
    if not total.text.endswith("CPU time"):
        return
    shares = {row.frame.function: row.total_share for row in top.items if row.frame}
    for row in rows:
        if row.function and is_application(row.function.frame):
            if row.function.frame not in shares:
                # perf top does not list a `main` that only calls other functions.
                assert code_origin(row.function.frame) is CodeOrigin.ENTRY_POINT
                continue
            assert row.share <= shares[row.function.frame] + 1e-9
            if row is rows[0] and "→" not in row.text:
                assert row.amount == f"{shares[row.function.frame]:.0%}"


def check_own_time(replay: Replay, own_time: str) -> None:
    """If perf top covers another time than the diagnosis does, it names that time."""
    top = replay.dashboard.perf_top
    assert top.mode is Mode.WAITS or own_time in widget_text(top)


def check_load(replay: Replay) -> None:
    """The summary's rate and latencies are those in the frames of the charts."""
    pattern = rf"([\d.,]+) (?:req|ops)/s[:,] p50 ({DURATION}), p99 ({DURATION})"
    if stated := re.search(pattern, replay.headline):
        frame = widget_text(replay.dashboard.latency)
        latencies = (number_in(frame, f"{name} ({DURATION})") for name in ("p50", "p99"))
        assert stated.groups() == (replay.rate, *latencies)


def check_routes(replay: Replay) -> None:
    """A finding quotes the table's latency or its outline's. The rates add up to the chart's."""
    table, finding = replay.dashboard.routes, replay.finding
    if not table.display:
        return
    latency = number_in(replay.headline, rf"^.*? takes (?:up to )?({DURATION})")
    if latency and finding and finding.route:
        [cells] = (table.row(row) for row in table.items if row.name == finding.route)
        mean = (row.amount for row in finding.outline if row.text.startswith("mean "))
        assert latency in (cells["p50"].text, cells["p99"].text, cells["max"].text, *mean)
    if replay.rate:
        rates = (row.rate or 0.0 for row in table.items if not row.is_long_poll)
        assert float(replay.rate.replace(",", "")) == pytest.approx(sum(rates), abs=0.5)


def check_cpu(replay: Replay) -> None:
    """The chart of the CPU usage and perf stat agree."""
    dashboard = replay.dashboard
    cores = number_in(widget_text(dashboard.perf_stat), r"perf stat ─+ ([\d.]+) cores")
    percent = number_in(widget_text(dashboard.cpu), r"CPU (\d+)%") if dashboard.cpu.display else ""
    if cores and percent:
        assert round(100 * float(cores)) == int(percent)


TYPICAL_CASES = "n-plus-one", "redis-rounds", "new-hot-function", "demo-hotspot-ends"
"""Replaying every second of all the others takes about ten minutes."""


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=name, marks=() if name in TYPICAL_CASES else pytest.mark.slow)
        for name, case in CASES.items()
        if not case.whole_machine
    ],
)
async def test_all_panes_give_one_number_for_one_thing_at_every_second(case: Case) -> None:
    async with replay_of(case) as replay:
        async for _ in replay.seconds():
            if own_time := own_time_text(replay.dashboard.viewer):
                check_own_time(replay, own_time)
            else:
                check_share(replay)
                check_outline(replay)
            for check in (check_load, check_routes, check_cpu):
                check(replay)


async def test_a_flamegraph_with_numbers_has_the_samples_of_perf_top_at_every_second() -> None:
    async with replay_of(CASES["new-hot-function"]) as replay:
        dashboard = replay.dashboard
        dashboard.action_maximize_pane(3)
        async for _ in replay.seconds():
            table = replay.session.cpu_functions(shown_scope(dashboard.viewer))

            assert dashboard.flamegraph.state.tree.total[ROOT] == table.profile.total


async def test_a_kill_does_not_wipe_the_profile() -> None:
    async with replay_of(CASES["demo-kill-two"]) as replay:
        await replay.go_to(inf)
        top, graph = map(widget_text, (replay.dashboard.perf_top, replay.dashboard.flamegraph))

        assert "last 4 s, since the kill" in replay.header
        own_time = number_in(
            top, r"(last [5-9] s)  100 samples  without clients  including time before"
        )
        assert own_time and own_time in graph


async def test_a_pause_keeps_the_profile_that_reaches_back() -> None:
    async with replay_of(CASES["demo-kill-two"]) as replay:
        await replay.go_to(inf)
        replay.app.shown.toggle_pause()

        threads = FlameSnapshot(replay.dashboard.viewer).cpu.counts_by_thread
        of_nodes = (counts for thread, counts in threads.items() if thread.role is not Role.CLIENT)
        assert sum(sum(counts.values()) for counts in of_nodes) == 100


async def test_a_range_that_the_user_chose_is_not_lengthened() -> None:
    async with replay_of(CASES["demo-kill"]) as replay:
        killed_at = replay.time_of(MarkerKind.KILL)
        await replay.go_to(killed_at + 3)
        viewer = replay.dashboard.viewer
        viewer.set_scope(viewer.scope.limited_to(TimeRange(killed_at + 1, killed_at + 2)))

        assert shown_scope(viewer) == viewer.scope


async def test_a_hotspot_leads_perf_top_and_the_headline_after_five_seconds() -> None:
    async with replay_of(CASES["demo-hotspot-ends"]) as replay:
        await replay.go_to(replay.time_of(MarkerKind.HOTSPOT) + 5)

        share = f"{replay.dashboard.perf_top.shown[0].self_share:.0%}"
        assert replay.functions[0] == "audit_checksum"
        assert re.match(rf"audit_checksum \S+ uses {share} of", replay.headline)
        assert "since the hotspot" in replay.header


@pytest.mark.slow
async def test_a_hotspot_is_gone_six_seconds_after_its_removal() -> None:
    async with replay_of(CASES["demo-hotspot-ends"]) as replay:
        await replay.go_to(replay.time_of(MarkerKind.HOTSPOT_REMOVED) + 6)

        assert replay.functions and "audit_checksum" not in replay.functions
        assert "audit" not in widget_text(replay.dashboard.flamegraph)
        assert replay.headline.startswith("Healthy")


async def test_a_snapshot_follows_a_replay_back_to_before_a_change() -> None:
    async with replay_of(CASES["demo-hotspot-ends"]) as replay:
        planted_at = replay.time_of(MarkerKind.HOTSPOT)
        await replay.go_to(planted_at + 3)
        replay.session.seek(planted_at - 1)

        snapshot = FlameSnapshot(replay.dashboard.viewer)

        assert snapshot.scope.range is not None and snapshot.scope.range.start < planted_at - 1


async def choose_on_timeline(replay: Replay, time: float) -> None:
    await replay.press("t")
    screen = replay.dashboard.app.screen
    assert isinstance(screen, TimelineScreen)
    screen.timeline.end = time
    await replay.press("enter")


@pytest.mark.slow
async def test_a_moment_on_the_timeline_has_the_diagnosis_that_it_had_live() -> None:
    async with replay_of(CASES["demo-hotspot-ends"]) as replay:
        slow_at = replay.time_of(MarkerKind.HOTSPOT) + 5
        await replay.go_to(slow_at)
        headlines = {replay.headline}
        await replay.go_to(slow_at + 1)  # The timeline chooses whole seconds.
        headlines.add(replay.headline)
        await replay.go_to(replay.time_of(MarkerKind.HOTSPOT_REMOVED) + 6)

        await choose_on_timeline(replay, slow_at)

        assert replay.headline in headlines and "▲ slow" in replay.header
        check_share(replay)


async def test_a_moment_that_was_never_shown_is_not_called_healthy() -> None:
    async with replay_of(CASES["demo-hotspot-ends"]) as replay:
        replay.session.seek(replay.time_of(MarkerKind.HOTSPOT_REMOVED) + 6)

        await choose_on_timeline(replay, replay.time_of(MarkerKind.HOTSPOT) + 5)

        assert "esc: now" in replay.header and "healthy" not in replay.header


LATE_REPORT = pytest.mark.xfail(
    reason="at 72,000 req/s, the tracer falls behind, and the rate is unknown for a fourth second",
    strict=True,
    raises=ValueError,
)


@pytest.mark.parametrize("number", [0, pytest.param(1, marks=LATE_REPORT)])
async def test_the_rate_is_that_of_the_load_generator_after_three_seconds(number: int) -> None:
    case = CASES["redis-rounds"]
    load = json.loads(case.clocks.read_text())["rounds"][number]
    async with replay_of(case) as replay:
        await replay.go_to(load["began"] + 3)

        assert float(replay.rate.replace(",", "")) == pytest.approx(load["per_second"], rel=0.1)


async def test_the_rate_is_zero_three_seconds_after_the_load() -> None:
    case = CASES["redis-rounds"]
    async with replay_of(case) as replay:
        await replay.go_to(json.loads(case.clocks.read_text())["rounds"][0]["ended"] + 3)

        assert replay.rate == "0"


async def test_a_new_hot_function_has_the_profile_to_itself_after_five_seconds() -> None:
    case = CASES["new-hot-function"]
    async with replay_of(case) as replay:
        await replay.go_to(json.loads(case.clocks.read_text())["phases_began"][1] + 5)

        assert replay.functions[0] == "render" and "parse" not in replay.functions
        assert replay.headline.startswith("render")


async def test_perf_top_is_sorted_at_every_second() -> None:
    async with replay_of(CASES["demo"]) as replay:
        async for _ in replay.seconds():
            shares = [row.self_share for row in replay.dashboard.perf_top.shown]

            assert shares == sorted(shares, reverse=True)


async def test_phases_move_neither_the_window_nor_the_rows_once_they_have_repeated() -> None:
    case = CASES["phases"]
    async with replay_of(case) as replay:
        await replay.go_to(json.loads(case.clocks.read_text())["phases_began"][4])
        starts, orders = set(), set()
        async for _ in replay.seconds():
            starts.add(replay.session.latest_change())
            orders.add(tuple(replay.functions[:2]))

    assert len(starts) == 1
    assert orders == {("parse", "render")}


async def test_the_diagnosed_function_is_marked_in_perf_top_and_the_flamegraph() -> None:
    async with replay_of(CASES["kvstorage"]) as replay:
        replay.session.seek(replay.session.player.end - 2)
        await replay.go_to(replay.session.now + 1)
        frame, panes = replay.finding.function.frame, replay.dashboard
        visible = replay.functions[: panes.perf_top.size.height - panes.perf_top.header_height]

        assert frame.symbol in visible and "red: diagnosed" in widget_text(panes.perf_top)
        assert panes.flamegraph.diagnosed == frame and "diagnosed" in widget_text(panes.flamegraph)
