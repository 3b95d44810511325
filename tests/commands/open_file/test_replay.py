"""``kvtop FILE``: seeking, every view, and the features that need a live target."""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from corpus.case import RECORDINGS
from kvtop.app.replay_app import REPLAY_KEYS, ReplayApp
from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.app.screens.requests import RequestsScreen
from kvtop.app.screens.timeline import TimelineScreen
from kvtop.cli.loader import locate
from kvtop.cli.main import main
from kvtop.config.settings import UsageError
from kvtop.config.values import time_of_day
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import LogLine, TargetsChanged
from kvtop.model.profile.stacks import StackTable
from kvtop.session.replay import ReplaySession
from kvtop.util.formatting import clock
from tests.factories.recordings import META, write
from tests.factories.run import START, make_state, play, targets
from tests.factories.session import config
from tests.widgets import golden
from tests.widgets.conftest import _utc as _utc
from tests.widgets.render import screen_text, widget_text

pytestmark = pytest.mark.live

SIZE = (140, 45)


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two minutes of the synthetic run."""
    state = make_state()
    events = [TargetsChanged(START, targets()), *play(state, START, START + 120)]
    events.append(LogLine(START + 120, "kvtop", "info", "the end"))
    return write(tmp_path_factory.mktemp("p") / "a.kvtop", events, state.table)


async def opened(file: Path, tmp_path: Path, start: float = 60) -> ReplayApp:
    """Return the app, paused at one minute."""
    session = ReplaySession(config(output=tmp_path), Recording.open(file), start)
    await session.start()
    session.playing = False
    return ReplayApp(session)


async def shown(pilot: Pilot[int], *keys: str) -> str:
    """Press the keys and return the text on the screen."""
    await pilot.press(*keys)
    await pilot.pause()
    await pilot.pause()
    return screen_text(pilot.app)


def files(directory: Path) -> list[Path]:
    return list(directory.iterdir())


def shortened(file: Path, part: Path) -> Path:
    part.write_bytes(file.read_bytes()[:-300])
    return part


def toasts(app: ReplayApp) -> str:
    return "\n".join(n.message for n in app._notifications)


async def test_seeking_moves_forwards_and_backwards(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path)
    state = app.shown.session.state
    async with app.run_test(size=SIZE) as pilot:
        before = await shown(pilot)
        count = len(state.ring)
        assert "1:05/2:00" in await shown(pilot, "full_stop")
        assert len(state.ring) > count
        app.action_skip(-60)
        assert "0:05/2:00" in await shown(pilot)
        assert len(state.ring) < count
        app.action_skip(60)
        assert "1:05/2:00" in await shown(pilot)
        again = await shown(pilot, "comma")
        assert len(state.ring) == count
        assert [line for line in again.splitlines()[2:] if "REPLAY" not in line] == [
            line for line in before.splitlines()[2:] if "REPLAY" not in line
        ]
        app.action_edge(0)
        assert "0:00/2:00" in await shown(pilot)
        assert len(state.ring) <= 1
        app.action_edge(1)
        assert "2:00 recorded" in await shown(pilot)


async def test_playback_pauses_and_resumes(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path, start=30)
    session = app.replay
    async with app.run_test(size=SIZE) as pilot:
        assert "▶ 1x" in await shown(pilot, "space")
        for _ in range(6):
            app.action_speed(1)
        assert session.speed == 32
        for _ in range(1000):
            await pilot.pause(0.05)
            if not session.playing:
                break
        assert session.now == session.player.end
        assert "space replays" in await shown(pilot)
        await shown(pilot, "space")
        assert session.playing
        assert session.now < session.player.end
        await shown(pilot, "space")
        assert not session.playing


@pytest.mark.parametrize("case", ["stress", "demo-kill", "row-lock", "machine-leak"])
async def test_the_whole_run_has_the_headline_of_the_report(case: str, tmp_path: Path) -> None:
    file, report = RECORDINGS / f"{case}.kvtop", tmp_path / "report.md"
    assert main(["report", str(file), "--no-limits", "-o", str(report)]) == 0
    app = await opened(file, tmp_path, start=inf)
    async with app.run_test(size=SIZE) as pilot:
        text = await shown(pilot)
        diagnosis = widget_text(app.shown.dashboard.diagnosis)

    headline = app.shown.dashboard.diagnosis.findings[0].headline
    assert headline in " ".join(diagnosis.replace("│", " ").split())
    assert headline in report.read_text().replace("\\", "").replace("`", "")
    assert "whole run" in text.splitlines()[0]


async def test_the_whole_run_lists_a_command_that_has_exited(tmp_path: Path) -> None:
    app = await opened(RECORDINGS / "stress.kvtop", tmp_path, start=inf)
    async with app.run_test(size=SIZE) as pilot:
        assert re.search(r"│ stress\(9\) +exited", await shown(pilot))


@pytest.mark.parametrize("key", ["space", "comma"])
async def test_playing_or_seeking_leaves_the_whole_run(
    key: str, file: Path, tmp_path: Path
) -> None:
    app = await opened(file, tmp_path, start=inf)
    async with app.run_test(size=SIZE) as pilot:
        assert "REPLAY" in await shown(pilot, key)
        assert app.shown.scope.range is None


async def test_seeking_to_the_end_returns_to_the_whole_run(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path, start=inf)
    async with app.run_test(size=SIZE) as pilot:
        assert "whole run" in await shown(pilot, "comma", "full_stop")


@pytest.mark.slow
async def test_every_view_works_on_it(file: Path, tmp_path: Path) -> None:
    """Each view opens, follows a seek, and closes again."""
    app = await opened(file, tmp_path)
    async with app.run_test(size=SIZE) as pilot:
        for key, screen in (
            ("f", FlamegraphScreen),
            ("t", TimelineScreen),
            ("r", RequestsScreen),
            ("w", FlamegraphScreen),
        ):
            await shown(pilot, key)
            assert isinstance(app.screen, screen)
            before = len(app.shown.session.state.ring)
            await shown(pilot, "comma")
            await shown(pilot, "full_stop", "full_stop")
            assert isinstance(app.screen, screen)
            assert len(app.shown.session.state.ring) > before
            await shown(pilot, "escape")
            assert app.screen is app.shown.dashboard
        await shown(pilot, "f", "b", "full_stop")
        assert "baseline" in await shown(pilot, "d")


async def test_the_flamegraph_follows_the_playback_position(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path, start=2)
    async with app.run_test(size=SIZE) as pilot:
        await shown(pilot, "f")
        screen = app.screen
        assert isinstance(screen, FlamegraphScreen)
        few = sum(screen.counts().values())
        await shown(pilot, "full_stop")
        app.tick()
        assert "REPLAY ⏸ 0:07/2:00" in await shown(pilot)
        many = sum(screen.counts().values())
        await shown(pilot, "comma")
        app.tick()
        assert sum(screen.counts().values()) == few < many


async def test_faults_cannot_be_injected_into_a_replay(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path)
    async with app.run_test(size=SIZE) as pilot:
        await shown(pilot, "x")
        assert toasts(app) == "Faults cannot be injected into a replay."
        assert app.screen is app.shown.dashboard


async def test_a_replay_cannot_be_recorded(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path)
    async with app.run_test(size=SIZE) as pilot:
        await shown(pilot, "R")
        assert "in a file already" in toasts(app)
        assert not files(tmp_path)


async def test_a_truncated_recording_is_reported(file: Path, tmp_path: Path) -> None:
    app = await opened(shortened(file, tmp_path / "part.kvtop"), tmp_path)
    async with app.run_test(size=SIZE) as pilot:
        await shown(pilot)
        assert "The recording was cut off" in toasts(app)


async def test_help_lists_the_keys(file: Path, tmp_path: Path) -> None:
    app = await opened(file, tmp_path)
    async with app.run_test(size=(140, 100)) as pilot:
        text = await shown(pilot, "question_mark")
        assert all(key.text in text for key in REPLAY_KEYS)
        assert "Start or stop a recording" not in text, "nothing runs here"


async def test_it_starts_at_a_time_of_day(file: Path, tmp_path: Path) -> None:
    """The synthetic run began at 22:30 UTC."""

    async def opened_at(text: str) -> str:
        at = time_of_day(text)
        session = ReplaySession(config(output=tmp_path), Recording.open(file), time_of_day=at)
        await session.start()
        return session.banner

    assert "0:40/2:00 · 22:30:40" in await opened_at("22:30:40")
    assert "0:00/2:00 · 22:30:00" in await opened_at("22:30Z")
    assert "1:00/2:00 · 22:31:00" in await opened_at("2023-11-14 22:31")
    with pytest.raises(UsageError, match=r"^nothing was recorded at 23:00:00: a\.kvtop is from 22"):
        await opened_at("23:00")


def test_a_directory_opens_the_recording_that_covers_the_time(tmp_path: Path) -> None:
    made = []
    for hour in range(3):
        meta = replace(META, wall=1_700_000_000.0 + 3600 * hour)
        made.append(write(tmp_path / f"{hour}.kvtop", (), make_state().table, meta))
        os.utime(made[-1], (meta.wall + 3500,) * 2)
    (tmp_path / "3.kvtop").touch()
    for text, number in (("22:14", 0), ("23:13", 0), ("23:14", 1), ("00:30", 2), ("22:00", 0)):
        path, at, _ = locate(
            str(tmp_path), time_of_day(f"2023-11-{15 if text < '1' else 14} {text}")
        )
        assert path == str(made[number]) and at is not None and clock(at(0)) == f"{text}:00"


@pytest.mark.parametrize(("second", "expected"), [(90, ["0"]), (150, ["0", "200"])])
async def test_a_time_during_a_full_disk_opens_the_recording_that_caught_up(
    second: int, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = META.run.started + META.run.wall_offset

    def segment(created: int, last_event: int) -> Path:
        events = [LogLine(META.run.started + at, "app", "info", "") for at in (0, last_event)]
        meta = replace(META, wall=started + created)
        path = write(tmp_path / f"{created}.kvtop", events, StackTable(), meta)
        os.utime(path, (started + last_event,) * 2)
        return path

    segment(created=0, last_event=100)
    segment(created=200, last_event=300)
    reads, events = [], Recording.events
    monkeypatch.setattr(
        Recording, "events", lambda self: reads.append(self.path.stem) or events(self)
    )

    name, at, following = locate(str(tmp_path), lambda end: started + second)
    session = ReplaySession(config(), Recording.open(name), 0, at, following)
    await session.start()

    assert session.player.recording.path.stem == expected[-1]
    assert reads == expected, "no file is read twice"


@pytest.mark.parametrize("size", [(80, 24), (120, 40)])
async def test_the_screen_matches_its_snapshot(
    size: tuple[int, int], file: Path, tmp_path: Path
) -> None:
    app = await opened(file, tmp_path)
    async with app.run_test(size=size) as pilot:
        golden.check(f"replay-{size[0]}x{size[1]}.txt", await shown(pilot))
        await shown(pilot, "f")
        golden.check(f"replay-flamegraph-{size[0]}x{size[1]}.txt", screen_text(app))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nothing.kvtop"], "cannot read nothing.kvtop: No such file or directory."),
        (
            [str(Path(__file__).parents[3] / "LICENSE"), "--at", "03:12"],
            "is not a recording of kvtop.",
        ),
        (["a.kvtop", "--start", "x"], "must be seconds, M:SS or H:MM:SS"),
        (["a.kvtop", "--at", "noon"], "must be HH:MM, or YYYY-MM-DD HH:MM"),
        ([str(Path(__file__).parent)], "is a directory; name a recording in it"),
        (["-", "--at", "03:12"], "FILE"),
        (["a.kvtop", "--at", "03:12", "--only", "x"], "--only does not apply to a replay"),
        (["a.kvtop", "--once", "--end", "5"], "--end does not apply to the report"),
        (["a.kvtop", "--once", "--no-mouse"], "--no-mouse does not apply to a printed report"),
    ],
)
def test_bad_usage_exits_with_2(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    error = capsys.readouterr().err
    assert message in error
    assert len(error.splitlines()) == 1


def test_it_refuses_to_run_without_a_terminal(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(file)]) == 2
    assert "needs a terminal" in capsys.readouterr().err


@pytest.mark.parametrize(("options", "is_playing"), [([], False), (["--start", "0"], True)])
def test_a_recording_plays_only_if_a_start_is_given(
    options: list[str], is_playing: bool, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    playing = []

    async def show(session: ReplaySession, starting: Awaitable[None], app: object) -> int:
        await starting
        playing.append(session.playing)
        return 0

    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(
        "kvtop.commands.open_file.view.sys", SimpleNamespace(stdin=terminal, stderr=terminal)
    )
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("kvtop.commands.open_file.view.show", show)

    assert main([str(file), *options]) == 0
    assert playing == [is_playing]


async def test_a_postponed_analysis_ends_in_the_same_screen(tmp_path: Path) -> None:
    screens = []
    for postpones in (False, True):
        app = await opened(RECORDINGS / "n-plus-one.kvtop", tmp_path, start=inf)
        session = app.replay
        session.postpones_analysis = postpones
        if postpones:
            scope = app.shown.scope
            assert not session.diagnosis(scope).shown
            assert session.traffic(scope).total.rate and not session.traffic(scope).requests
        async with app.run_test(size=SIZE) as pilot:
            while session.postpones_analysis:
                await pilot.pause(0.05)
            screens.append(await shown(pilot))

    assert "N+1" in screens[0]
    assert screens[1] == screens[0]
