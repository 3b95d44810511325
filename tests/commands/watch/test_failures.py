"""Tests that ``kvtop watch`` logs a failed optional step, retries, and keeps recording."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path
from queue import SimpleQueue
from typing import NoReturn

import pytest

from kvtop.cli import metrics
from kvtop.cli.main import main
from kvtop.cli.streams import lossy_output
from kvtop.commands.watch import command as watch
from kvtop.commands.watch import incident_report
from kvtop.config.settings import Config
from kvtop.config.values import ListenAddress
from kvtop.formats.recording.files import recordings_in
from kvtop.formats.recording.reader import Recording
from kvtop.util.http_fetch import fetch
from tests.commands.watch.test_command import run_watch, wait_until
from tests.fleet.clickhouse.fake_server import fake_server
from tests.fleet.prometheus.helpers import Scrape

pytestmark = pytest.mark.live


@pytest.fixture(autouse=True)
def _own_crash_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def fail(*arguments: object, **options: object) -> NoReturn:
    raise RecursionError("too deep")


def scrape(port: int) -> Scrape:
    body = fetch(f"http://127.0.0.1:{port}/metrics", 60, 1 << 20, connect_timeout=60)
    return Scrape(body.decode())


@pytest.mark.parametrize(
    ("part", "end_of_incident"),
    [
        ("kvtop.session.base.Session.final_diagnosis", ".html"),
        ("kvtop.session.recorder.Recorder.save", " (not saved)"),
        ("kvtop.commands.watch.command.write_report", ".kvtop"),
    ],
)
def test_an_incident_is_logged_although_a_step_fails(
    part: str,
    end_of_incident: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(part, fail)

    run_watch(tmp_path, "p99>1us", seconds=2)

    _, _, failure, incident = capsys.readouterr().out.splitlines()
    assert "RecursionError: too deep" in failure
    assert incident.endswith(end_of_incident)


@pytest.mark.parametrize(
    ("limit", "value", "reason"),
    [
        ("MAX_HEAP_MB", 1, "more than 1 MB of memory"),
        ("MAX_SECONDS", 0, "more than 0 s"),
    ],
)
def test_a_report_that_costs_too_much_is_given_up(
    limit: str,
    value: int,
    reason: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(incident_report, limit, value)

    run_watch(tmp_path, "p99>1us", seconds=2)

    _, _, failure, incident = capsys.readouterr().out.splitlines()
    assert reason in failure
    assert incident.endswith(".kvtop")


def test_an_allocation_that_fails_with_a_system_error_counts_as_a_lack_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    script = """
import runpy, sys
from kvtop.cli import report_input
def open_input(path):
    raise SystemError("error return without exception set")
report_input.open_input = open_input
runpy.run_module(sys.argv[1], run_name="__main__")
"""
    command = [sys.executable, "-c", script]
    monkeypatch.setattr(incident_report, "module_command", lambda module: [*command, module])

    run_watch(tmp_path, "p99>1us", seconds=2)

    assert "MB of memory" in capsys.readouterr().out


@pytest.mark.parametrize("part", ["IncidentTracker.poll", "FlightRecorder._should_rotate"])
def test_a_step_that_fails_every_second_is_logged_once(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(f"kvtop.commands.watch.command.{part}", fail)

    run_watch(tmp_path, seconds=4)

    assert capsys.readouterr().out.count("RecursionError") == 1
    first, last = Recording.open(recordings_in(tmp_path)[0]).span
    assert last - first > 4


def test_a_recording_is_complete_although_its_sources_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.session.recorder._hot_function_sources", fail)

    run_watch(tmp_path, seconds=1)

    recording = Recording.open(recordings_in(tmp_path)[0])
    assert "RecursionError" in recording.load_state().logs.items[-1].text
    assert not recording.warning


def test_a_session_that_fails_starts_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    sessions = iter([fail, lambda: 143])
    monkeypatch.setattr(watch, "run_session", lambda *_: next(sessions)())
    monkeypatch.setattr(watch, "_wait_for_targets", lambda targets: None)
    monkeypatch.setattr(watch, "_MAX_BACKOFF_SECONDS", 0)

    assert main(["watch", "--attach-name", "shop", "--output-dir", str(tmp_path)]) == 143
    assert "starts again: internal error: RecursionError" in capfd.readouterr().out


def test_a_taken_port_is_opened_once_it_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "_RETRY_SECONDS", 0.01)
    other, lines = socket.create_server(("127.0.0.1", 0)), SimpleQueue[str]()
    address = ListenAddress(*other.getsockname())

    with other, metrics.serving_metrics(Config(metrics=address), lines.put):
        assert "the port is in use" in lines.get()
        other.close()

        assert lines.get() == f"Metrics are now served on port {address.port}."
        assert scrape(address.port).total("kvtop_targets") == 0


def test_a_failing_push_shows_in_the_metrics_after_a_bad_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = socket.create_server(("127.0.0.1", 0))
    port = other.getsockname()[1]
    lines = list[str]()

    def watch_service(*arguments: object) -> int:
        other.close()
        wait_until(lambda: any("now served" in line for line in lines))
        wait_until(lambda: bool(scrape(port).total("kvtop_push_failures_total")))
        return 0

    monkeypatch.setattr(metrics, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(watch, "_say", lines.append)
    monkeypatch.setattr(watch, "_watch_service", watch_service)
    with other, fake_server(lambda request: (404, b"")) as server:
        options = ["--metrics", str(port), "--push", f"clickhouse://{server}?service=shop"]

        assert main(["watch", "--output-dir", str(tmp_path), *options]) == 0


LOG_A_MEGABYTE = """
import sys
from kvtop.cli import main, streams
from kvtop.commands.watch import command as watch
def log(*arguments):
    for _ in range(1000):
        watch._say("x" * 1000)
    return 0
watch._watch_service, streams._MAX_LOG_WAIT_SECONDS = log, 0
sys.exit(main.main(["watch", "--output-dir", sys.argv[1]]))
"""


@pytest.mark.parametrize("redirection", ["", ">&-", ">/dev/full"], ids=["stuck", "closed", "full"])
def test_a_log_that_cannot_be_written_is_no_error(redirection: str, tmp_path: Path) -> None:
    command = ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, "-c", LOG_A_MEGABYTE]

    with subprocess.Popen([*command, tmp_path], stdout=subprocess.PIPE) as process:
        assert process.wait(60) == 0


def test_a_log_says_how_many_lines_it_lost(capfd: pytest.CaptureFixture[str]) -> None:
    with lossy_output(), Path("/dev/full").open("wb") as full, os.fdopen(os.dup(1), "wb") as usual:
        os.dup2(full.fileno(), 1)
        print("one\ntwo")
        os.dup2(usual.fileno(), 1)
        print("three")

    assert capfd.readouterr().out == "2 lines of this log could not be written.\nthree\n"
