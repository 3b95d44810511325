"""``kvtop watch``: incidents and their causes, service restarts, and bad usage."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import shlex
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from kvtop.cli.main import command_parser, main
from kvtop.commands.watch import command as watch
from kvtop.commands.watch.command import INDEX, Watch
from kvtop.commands.watch.incidents import parse_condition
from kvtop.config.settings import Config
from kvtop.formats.recording.files import RecordingFiles, recordings_in
from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import Marker, MarkerKind, OomKill
from kvtop.model.state.run_state import RunState
from kvtop.report.sections.environment import utc_text
from tests.collectors.helpers import processes, read_line
from tests.docs.pages import ROOT
from tests.environment import needs_perf, needs_tool
from tests.factories.run import START, make_state, play
from tests.factories.session import FakeSession, config


class PlayedSession(FakeSession):
    """A session whose clock advances only when the code under test sleeps."""

    time = START

    @property
    def now(self) -> float:
        return self.time

    async def finish(self, within: float = 0) -> None:
        """Advance by the second that the last readings take."""
        await self.play(1)

    async def play(self, seconds: float) -> None:
        for event in play(self.state, self.time, self.time + seconds):
            self.state.apply(event)
        self.time += seconds
        await asyncio.sleep(0)


def run_watch(
    directory: Path,
    *conditions: str,
    seconds: int = 60,
    recent_saves: Sequence[float] = (),
    state: RunState | None = None,
) -> None:
    async def go() -> None:
        await watcher.run(session, session.config)
        await session.recorder.stop()

    session = PlayedSession(config("--duration", str(seconds)), state or make_state())
    parsed = [parse_condition(text) for text in conditions]
    files = RecordingFiles(directory, 1e9, 1e9)
    watcher = Watch(files, parsed, recent_saves=deque(recent_saves, 10), sleep=session.play)
    asyncio.run(go())


@pytest.mark.live
def test_an_incident_is_saved_with_its_cause(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The synthetic run has a p99 of 27 ms every 18 seconds."""
    run_watch(tmp_path, "p99>20ms", "p99>1s", seconds=30)
    _, _, line, *more = capsys.readouterr().out.splitlines()
    assert not more
    match = re.fullmatch(r"[0-9:]{8} p99 27 ms; meanwhile: CPU .+ of CPU time  (.*)\.html", line)
    assert match is not None, line
    minute = Recording.open(tmp_path / f"{match[1]}.kvtop")
    assert 30 < minute.span[1] - minute.span[0] < 35
    report = (tmp_path / f"{match[1]}.html").read_text()
    assert "Core.append_entries (core.py) uses" in report
    text = re.sub(r"</?span[^>]*>", "", report)
    assert re.search(r"├ Node.step \(node.py\)\n.*│ ├ Core.append_entries \(core.py\)", text)
    # The line and its report show the same diagnosis.
    assert f"<p>{line.partition('; meanwhile: ')[2].rpartition('  ')[0]}</p>" in report
    assert f", from {utc_text(minute.meta.run.wall_offset + minute.span[0])}" in report
    assert main(["watch", "--list", "--output-dir", str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith(f" {line}\n")
    assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.iterdir())
    (tmp_path / f"{match[1]}.html").unlink()
    assert main(["watch", "--list", "--output-dir", str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith("  (its file was deleted)\n")
    assert len(recordings_in(tmp_path)) == 1


@pytest.mark.live
def test_an_oom_kill_is_stated_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state, kill = make_state(), OomKill(7, is_of_cgroup=True)
    state.apply(Marker(START, MarkerKind.EXIT, "shop was killed", "shop", "SIGKILL", kill))

    run_watch(tmp_path, "exit", seconds=10, state=state)

    (line,) = capsys.readouterr().out.splitlines()[2:]
    assert re.match(r"[0-9:]{8} shop was killed at its memory limit", line)
    assert line.count("killed") == 1


@pytest.mark.live
def test_a_later_run_recognizes_the_report_of_an_incident(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["kvtop", "watch"])
    run_watch(tmp_path, "p99>20ms", seconds=30)
    (report,) = tmp_path.glob("*.html")

    RecordingFiles(tmp_path, size=1, keep=0).next_incident_path(0)

    assert not report.exists()


def test_a_file_of_the_user_is_not_taken_for_the_index(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / INDEX).write_text("my notes\n")

    run_watch(tmp_path, "p99>20ms", seconds=25, recent_saves=[START] * 10)

    assert (tmp_path / INDEX).read_text() == "my notes\n"
    assert "kvtop watch did not write that file" in capsys.readouterr().out


def test_an_incident_is_in_the_index_as_soon_as_it_begins(tmp_path: Path) -> None:
    session, indexes = PlayedSession(config("--duration", "25"), make_state()), list[str]()

    async def play_and_read(seconds: float) -> None:
        if (tmp_path / INDEX).exists():
            indexes.append((tmp_path / INDEX).read_text())
        await session.play(seconds)

    async def go() -> None:
        await watcher.run(session, session.config)
        await session.recorder.stop()

    files, conditions = RecordingFiles(tmp_path, 1e9, 1e9), [parse_condition("p99>20ms")]
    watcher = Watch(files, conditions, recent_saves=deque([START] * 10, 10), sleep=play_and_read)
    asyncio.run(go())

    assert indexes[0].endswith(" p99 26 ms (not yet diagnosed)\n")


def test_incidents_over_the_hourly_limit_are_logged_but_not_saved(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_watch(tmp_path, "p99>20ms", seconds=40, recent_saves=[START] * 10)
    (line,) = capsys.readouterr().out.splitlines()[2:]
    assert line.endswith("(not saved: over 10 incidents in an hour)")
    assert not list(tmp_path.glob("incident-*"))


@pytest.mark.live
def test_debug_starts_a_log(tmp_path: Path) -> None:
    log = tmp_path / "debug.log"
    command = [sys.executable, "-m", "kvtop", "watch", "--attach-name", f"^absent-{os.getpid()}$"]
    command += ["--output-dir", str(tmp_path / "kept"), "--debug", str(log)]

    with processes(command) as (kvtop,):
        assert read_line(kvtop).endswith(b" Waiting for it.\n")

        assert f"PID {kvtop.pid}" in log.read_text()


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("--on", "p99"), "write it as 'p99>50ms'"),
        (("--on", "p99>1s", "--attach", "1", "--no-requests"), "remove that option"),
        (("--on", "p99>1s", "--all"), "choose a server"),
        (("--on", "p99>1s", "--endpoints", "127.0.0.1:1"), "needs kvtop's stress clients"),
        (("--on", "election", "--all"), "needs a cluster: kvtop watch etcd"),
        (("--on", "exit", "--all"), "needs a service in place of -a"),
        (("--keep", "7"), "must be a number with its unit, as in 12h or 7d"),
        (("--max-size", "5 elephants"), "as in 500MB or 5GB"),
        (("--max-size", "400KB"), "must be at least 10MB"),
        (("--output-dir", "/dev/null"), "Not a directory"),
        (("--attach", "1", "--output-dir", "."), "another kvtop watch is recording into"),
    ],
)
def test_bad_usage_exits_with_2(
    arguments: tuple[str, ...],
    reason: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    lock = watch._lock(tmp_path)
    assert main(["watch", *arguments]) == 2
    os.close(lock)
    error = capsys.readouterr().err
    assert reason in error and error.count("\n") == 1


def test_a_reader_of_the_directory_cannot_hold_its_lock(tmp_path: Path) -> None:
    reader = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(reader, fcntl.LOCK_EX)

    with os.fdopen(watch._lock(tmp_path), "wb") as lock:
        assert os.fstat(lock.fileno()).st_mode & 0o077 == 0
    os.close(reader)


def test_a_latency_condition_is_accepted_for_a_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "why_unavailable", lambda: None)

    assert watch._why_traffic_is_unknown(Config(attach=(1,))) == ""


def test_a_latency_condition_without_bpf_is_rejected_with_the_fix(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "why_unavailable", lambda: ("it needs root", "use sudo"))

    assert main(["watch", "--on", "p99>1s", "--attach", "1"]) == 2
    assert "it needs root; use sudo." in capsys.readouterr().err


def test_an_empty_list_points_to_the_incidents_of_systemd_units(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "spool").mkdir()
    (tmp_path / "redis-server").mkdir()
    (tmp_path / "redis-server" / "incidents.txt").touch()

    assert main(["watch", "--list", "--output-dir", str(tmp_path)]) == 0

    hints = [line for line in capsys.readouterr().out.splitlines() if "--output-dir" in line]
    directory = shlex.quote(f"{tmp_path}/redis-server")
    assert hints == [f"For those in a subdirectory: kvtop watch --list --output-dir {directory}"]


@pytest.mark.parametrize(
    "line", ["title \x1b]0;new\x07  none", f"exit  incident-{'9' * 300}"], ids=["escape", "long"]
)
def test_a_damaged_line_of_the_list_is_printed_safely(
    line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "incidents.txt").write_text(f"{line}\n")

    assert main(["watch", "--list", "--output-dir", str(tmp_path)]) == 0

    [printed] = capsys.readouterr().out.splitlines()
    assert printed.isprintable()


SYSTEMD_UNIT = ROOT / "examples" / "systemd" / "kvtop-watch@.service"


def test_the_systemd_unit_limits_memory_and_privileges() -> None:
    settings = set(re.findall(r"^(\w+)=.", SYSTEMD_UNIT.read_text(), re.MULTILINE))

    assert {"MemoryMax", "NoNewPrivileges", "CapabilityBoundingSet", "SystemCallFilter"} <= settings


@pytest.mark.live
@needs_tool("systemd-analyze")
def test_the_systemd_unit_is_valid(tmp_path: Path) -> None:
    instance = tmp_path / "kvtop-watch@redis-server.service"
    unit = SYSTEMD_UNIT.read_text()
    instance.write_text(unit.replace("/usr/local/bin/kvtop", f'"{sys.executable}"'))

    result = subprocess.run(["systemd-analyze", "verify", instance], capture_output=True, text=True)

    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.live
def test_the_systemd_unit_accepts_the_exit_code_after_sigterm(tmp_path: Path) -> None:
    (accepted,) = re.findall(r"SuccessExitStatus=(\d+)", SYSTEMD_UNIT.read_text())
    command = [
        sys.executable,
        "-m",
        "kvtop",
        "watch",
        "--output-dir",
        str(tmp_path),
        str(os.getpid()),
    ]

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        first_line = watch.stdout.readline()
        watch.terminate()
        watch.communicate()

    assert first_line.startswith("Watching")
    assert watch.returncode == int(accepted)


def test_the_systemd_unit_and_its_example_have_valid_options() -> None:
    unit = SYSTEMD_UNIT.read_text()
    (options,) = re.findall(r"ExecStart=\S+ watch (.*)", unit)
    (example,) = re.findall(r"WATCH_OPTIONS=(.+)", unit)
    options = options.replace("%i", "redis-server").replace("$WATCH_OPTIONS", example)

    arguments = command_parser("watch").parse_args(options.split())

    assert arguments.unit == "redis-server"
    assert [parse_condition(text).text for text in arguments.on] == ["p99>50ms", "exit"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_a_real_service_is_watched_across_a_restart(tmp_path: Path) -> None:
    """The service is found by name, exits and restarts; then kvtop itself is killed."""
    name = f"service-{os.getpid()}"
    program = [
        sys.executable,
        "-c",
        "import time\nwhile True: sum(range(99999)); time.sleep(0.02)",
        name,
    ]
    command = [sys.executable, "-m", "kvtop", "watch", "--attach-name", name, "--on", "exit"]
    command += ["--output-dir", str(tmp_path), "--runtime-frames", "off", "--frequency", "499"]
    service = subprocess.Popen(program)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as kvtop:
        assert kvtop.stdout is not None
        try:
            assert kvtop.stdout.readline().startswith("Watching python")
            wait_until(lambda: has_samples(tmp_path))
            first = service.pid
            service.kill()
            service.wait()
            if (line := kvtop.stdout.readline()).endswith("(not yet diagnosed)\n"):
                line = kvtop.stdout.readline()
            assert re.search(rf"\({first}\) exited; .*\.html$", line)
            service = subprocess.Popen(program)
            while not (line := kvtop.stdout.readline()).startswith("Watching python"):
                assert line.endswith("Waiting for it.\n")
            wait_until(lambda: len(recordings_in(tmp_path)) == 2 and has_samples(tmp_path))
        finally:
            kvtop.kill()
            service.kill()
            service.wait()
    assert has_samples(tmp_path)
    assert f"({first}) exited" in (tmp_path / INDEX).read_text()


def wait_until(reached: Callable[[], bool]) -> None:
    end = time.monotonic() + 60
    while not reached():
        assert time.monotonic() < end
        time.sleep(0.2)


def has_samples(directory: Path) -> bool:
    """Return whether the newest recording, which is still open, has samples."""
    try:
        return len(Recording.open(recordings_in(directory)[-1]).load_state().ring) > 5
    except IndexError, RecordingError:
        return False  # The file has only just been created.


def test_the_systemd_unit_may_read_the_kernels_log() -> None:
    assert "DeviceAllow=/dev/kmsg r" in SYSTEMD_UNIT.read_text().splitlines()


def test_a_condition_that_is_always_met_is_refused() -> None:
    with pytest.raises(ValueError, match="would always be met"):
        parse_condition("p99>-5ms")
