"""``kvtop --once``: its summary and recording, for fake sessions and real processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from math import inf
from pathlib import Path
from typing import Any

import pytest

from kvtop.analysis.cpu_profile import native_profile
from kvtop.cli.headless.loop import print_reports
from kvtop.cli.main import main
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording, RecordingError
from kvtop.model.events import ProcessActivity
from kvtop.util.formatting import size_text
from tests.collectors.helpers import KVTOP, SPIN, kvtop
from tests.environment import needs_perf
from tests.factories.run import filled
from tests.factories.session import FakeSession, config


def make_session(*argv: str) -> tuple[FakeSession, Config]:
    settings = config("--once", *argv)
    return FakeSession(settings, filled(30)), settings


@pytest.mark.parametrize(("options", "seconds"), [((), inf), (("--duration", "3"), 3)])
def test_record_is_once_without_a_default_time_limit(
    options: tuple[str, ...], seconds: float, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    started: list[Config] = []
    monkeypatch.setattr("kvtop.cli.start.run", lambda settings: started.append(settings) or 0)

    assert main(["record", "-o", str(tmp_path / "a.kvtop"), "-p", "1", *options]) == 0

    assert [(settings.once, settings.duration) for settings in started] == [(True, seconds)]


@pytest.mark.live
async def test_the_summary_adds_up(capsys: pytest.CaptureFixture[str]) -> None:
    session, settings = make_session("--json", "--full")
    session.ended = True
    stress = session.state.throughput
    await print_reports(session, settings)
    report = json.loads(capsys.readouterr().out)
    load = report["load"]
    assert load["operations"] == round(stress.operations.amount)
    assert load["rate"] == pytest.approx(load["operations"] / load["seconds"])
    p99 = sorted(value for _, value in stress.p99.since(0) if value is not None)
    assert load["p99"]["worst"] == p99[-1]
    assert p99[0] <= load["p99"]["median"] <= p99[-1]
    assert report["profile"]["samples"] == sum(native_profile(session.state).counts.values())
    totals = {(t["label"], t["event"]): t["value"] for t in report["totals"]}
    label = session.state.counters.labels[0]
    total = session.state.counters.total(label, "task-clock")
    assert totals[label, "task-clock"] == total.amount


@pytest.mark.live
async def test_the_text_ends_with_the_load_and_the_recording(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    session, settings = make_session()
    session.recorder.start(file := tmp_path / "a.kvtop")
    session.ended = True

    await print_reports(session, settings)

    text = capsys.readouterr().out
    assert f"load: {round(session.state.throughput.operations.amount):,} operations" in text
    assert f"recorded {size_text(file.stat().st_size)} in" in text
    assert str(file) in "".join(text.split())
    assert text.endswith("open the recording: kvtop FILE --full\n")


@pytest.mark.live
async def test_it_ends_when_the_time_is_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    session, settings = make_session("--duration", "0.3", "--json")
    session.recorder.start(tmp_path / "a.kvtop")
    started_at = session.now
    assert await print_reports(session, settings) == 0
    out = capsys.readouterr()
    report = json.loads(out.out)
    assert report["run"]["recording"]["file"] == str(tmp_path / "a.kvtop")
    assert session.now - started_at >= 0.3
    assert out.err == ""
    assert not Recording.open(tmp_path / "a.kvtop").warning


@pytest.mark.live
async def test_it_ends_with_its_targets(capsys: pytest.CaptureFixture[str]) -> None:
    session, settings = make_session("--duration", "100000")
    session.ended = True
    assert await print_reports(session, settings) == 0
    assert f"ran for {session.state.sampled_seconds():.1f} s" in capsys.readouterr().out


@pytest.mark.live
async def test_a_recording_that_fails_is_exit_code_1(capsys: pytest.CaptureFixture[str]) -> None:
    session, settings = make_session()
    assert session.recorder is not None
    interrupted = asyncio.create_task(print_reports(session, settings))
    await asyncio.sleep(0)
    session.recorder.problem = "The recording into x ended early: No space left on device."
    interrupted.cancel()
    with pytest.raises(asyncio.CancelledError):
        await interrupted
    assert "No space left on device." in capsys.readouterr().err
    assert await print_reports(session, settings) == 1
    assert "No space left on device." in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--record", "taken.kvtop"], "exists and is not a recording: choose another name."),
        (["--duration", "x"], "must be a number"),
        (["--container", ","], "must not be empty"),
        (["--"], "expected a command after --"),
        (["--nonsense"], "unrecognized arguments"),
        (["word"], "no running program, container or unit is called word"),
    ],
)
@pytest.mark.usefixtures("advice_for_host")
def test_bad_usage_exits_with_2(
    arguments: list[str],
    message: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("taken.kvtop").write_text("a text")
    assert main(["--once", *arguments]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.live
@needs_perf
def test_a_command_is_recorded_from_start_to_end(tmp_path: Path) -> None:
    """The file and the summary have the same samples, and the command stops with kvtop."""
    file = tmp_path / "a.kvtop"
    result = kvtop("--once", "--duration", "3", "--json", "--record", file, "--", *SPIN)
    assert result.returncode == 0, result.stderr
    report: dict[str, Any] = json.loads(result.stdout)
    recording = Recording.open(file)
    state = recording.load_state()
    assert not recording.warning
    assert not recording.skipped
    assert report["run"]["recording"]["bytes"] == file.stat().st_size
    assert recording.meta.command[:2] == ("kvtop", "--once")
    assert any(sys.executable in target for target in recording.meta.targets)
    assert recording.meta.host == report["run"]["host"]
    assert state.counters.labels
    assert len(state.ring) == report["profile"]["samples"]
    (pid,) = {origin.pid for origin in state.ring.origins} or {0}
    assert not pid or not Path(f"/proc/{pid}").exists()


def has_measurements(file: Path) -> bool:
    try:
        return any(isinstance(event, ProcessActivity) for event in Recording.open(file).events())
    except RecordingError:  # It has no header yet.
        return False


@pytest.mark.live
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_a_complete_recording(number: signal.Signals, tmp_path: Path) -> None:
    file = tmp_path / "a.kvtop"
    command = [*KVTOP, "record", "--json", "-o", str(file), "--attach", str(os.getpid())]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    deadline = time.monotonic() + 60
    while not has_measurements(file):
        assert running.poll() is None and time.monotonic() < deadline
        sum(range(100_000))
    running.send_signal(number)
    out, _ = running.communicate(timeout=30)
    assert running.returncode == (-number if number is signal.SIGINT else 128 + number)
    assert json.loads(out)["run"]["interrupted"]
    assert "Collecting samples" not in out
    recording = Recording.open(file)
    assert list(recording.events())
    assert not recording.warning
