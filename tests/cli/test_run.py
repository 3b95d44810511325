"""``kvtop run``: its summary and recording, for fake sessions and real processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from kvtop.cli.main import main
from kvtop.cli.run import recording_fields, sample_and_summarize, summary, summary_lines
from kvtop.config.settings import Config
from kvtop.recording.reader import Recording
from tests.collectors.helpers import KVTOP, SPIN, kvtop
from tests.factories.run import filled
from tests.factories.session import FakeSession, config


def make_session(*argv: str) -> tuple[FakeSession, Config]:
    settings = config(*argv)
    return FakeSession(settings, filled(30)), settings


def test_the_summary_adds_up() -> None:
    session, _ = make_session()
    stress = session.state.stress
    report = json.loads(json.dumps(summary(session, 30.0, False)))
    report["run"] |= recording_fields(None, "")
    load = report["load"]
    assert load["operations"] == round(stress.operations.amount)
    assert load["rate"] == pytest.approx(load["operations"] / load["seconds"])
    p99 = sorted(value for _, value in stress.p99.since(0) if value is not None)
    assert load["p99"]["worst"] == p99[-1]
    assert p99[0] <= load["p99"]["median"] <= p99[-1]
    assert report["profile"]["samples"] == sum(session.recent_stacks(30).values())
    totals = {(t["label"], t["event"]): t["value"] for t in report["totals"]}
    label = session.state.counters.labels[0]
    total = session.state.counters.total(label, "task-clock")
    assert totals[label, "task-clock"] == total.amount
    assert any(f"{load['operations']:,} operations" in line for line in summary_lines(report))
    report["run"]["recording"] = {"file": "a.kvtop", "bytes": 2315}
    assert summary_lines(report)[-1] == "recorded 2.3 kB in a.kvtop"


async def test_it_ends_when_the_time_is_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    session, settings = make_session("--duration", "0.3", "--json")
    session.recorder.start(tmp_path / "a.kvtop")
    assert await sample_and_summarize(session, settings) == 0
    out = capsys.readouterr()
    report = json.loads(out.out)
    assert report["run"]["recording"]["file"] == str(tmp_path / "a.kvtop")
    assert report["run"]["seconds"] >= 0.3
    assert out.err == ""
    assert not Recording.open(tmp_path / "a.kvtop").warning


async def test_it_ends_with_its_targets(capsys: pytest.CaptureFixture[str]) -> None:
    session, settings = make_session()
    session.ended = True
    assert await sample_and_summarize(session, settings) == 0
    assert "ran for 0.0 s" in capsys.readouterr().out


async def test_a_recording_that_fails_is_exit_code_1(capsys: pytest.CaptureFixture[str]) -> None:
    session, settings = make_session()
    assert session.recorder is not None
    interrupted = asyncio.create_task(sample_and_summarize(session, settings))
    await asyncio.sleep(0)
    session.recorder.problem = "The recording into x ended early: No space left on device."
    interrupted.cancel()
    with pytest.raises(asyncio.CancelledError):
        await interrupted
    assert "No space left on device." in capsys.readouterr().err
    assert await sample_and_summarize(session, settings) == 1
    assert "No space left on device." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--record", "taken.kvtop"], "exists and is not a recording: choose another name."),
        (["--duration", "x"], "must be a number"),
        (["--"], "expected a command after --"),
        (["--theme", "dark"], "unrecognized arguments"),
        (["word"], "must be PIDs"),
    ],
)
def test_bad_usage_exits_with_2(
    arguments: list[str],
    message: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("taken.kvtop").write_text("a text")
    assert main(["run", *arguments]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.e2e
def test_a_command_is_recorded_from_start_to_end(tmp_path: Path) -> None:
    """The file and the summary have the same samples, and the command stops with kvtop."""
    file = tmp_path / "a.kvtop"
    result = kvtop("run", "--duration", "3", "--json", "--record", file, "--", *SPIN)
    assert result.returncode == 0, result.stderr
    report: dict[str, Any] = json.loads(result.stdout)
    recording = Recording.open(file)
    state = recording.load_state()
    assert not recording.warning
    assert not recording.skipped
    assert report["run"]["recording"]["bytes"] == file.stat().st_size
    assert recording.meta.command[:2] == ("kvtop", "run")
    assert any(sys.executable in target for target in recording.meta.targets)
    assert recording.meta.host == report["run"]["host"]
    assert state.counters.labels
    assert len(state.ring) == report["profile"]["samples"]
    (pid,) = {origin.pid for origin in state.ring.origins} or {0}
    assert not pid or not Path(f"/proc/{pid}").exists()


@pytest.mark.e2e
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_a_complete_recording(number: signal.Signals, tmp_path: Path) -> None:
    file = tmp_path / "a.kvtop"
    command = [*KVTOP, "run", "--json", "--record", str(file), "--attach", str(os.getpid())]
    running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not (file.exists() and file.stat().st_size > 3000):
        assert running.poll() is None
        sum(range(100_000))
    running.send_signal(number)
    out, _ = running.communicate(timeout=30)
    assert running.returncode == 128 + number
    assert json.loads(out)["run"]["interrupted"]
    recording = Recording.open(file)
    assert list(recording.events())
    assert not recording.warning
