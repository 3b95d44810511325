"""The debug log records kvtop's own actions, but no measurements or control characters."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.config.settings import UsageError
from kvtop.model.events import CollectorStatus, Emit, Health, LogLine, Role, Target, TargetsChanged
from kvtop.session import debug_log
from kvtop.session.jobs import keep_running
from tests.collectors.helpers import SPIN, kvtop, processes
from tests.environment import needs_perf
from tests.factories.run import START, play
from tests.factories.session import FakeSession, config


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """Start a debug log and yield its path. The logging configuration is restored afterwards."""
    path = tmp_path / "new" / "debug.log"
    loggers = [logging.getLogger(name) for name in ("kvtop", "asyncio")]
    before = [(log, log.level, log.propagate, list(log.handlers)) for log in loggers]
    debug_log.start(path, ["--debug", "a b"])
    yield path
    for log, level, propagate, handlers in before:
        for handler in set(log.handlers) - set(handlers):
            handler.close()
        log.handlers[:], log.propagate = handlers, propagate
        log.setLevel(level)
    logging.raiseExceptions = True


class Broken:
    """A collector that fails once."""

    name = "broken"
    runs = 0

    async def run(self, emit: Emit) -> None:
        self.runs += 1
        if self.runs == 1:
            raise ZeroDivisionError("planted")


@pytest.mark.live
def test_a_collector_that_fails_leaves_its_traceback(file: Path) -> None:
    asyncio.run(keep_running(Broken(), FakeSession(config()).emit))
    text = file.read_text()
    assert "Traceback" in text
    assert "ZeroDivisionError: planted" in text
    assert "broken: degraded" in text


def test_measurements_and_info_lines_are_not_logged(file: Path) -> None:
    session = FakeSession(config())
    size = file.stat().st_size
    for event in play(session.state, START + 60, START + 61):
        if not isinstance(event, CollectorStatus | TargetsChanged):
            debug_log.log_event(event)
    appended = file.read_text()[size:]
    assert all(line.split()[2] in ("WARNING", "ERROR") for line in appended.splitlines())
    debug_log.log_event(LogLine(START, "node0", "info", "put secret"))
    assert "secret" not in file.read_text()


def test_control_characters_are_removed(file: Path) -> None:
    debug_log.log_event(TargetsChanged(0.0, (Target("a\x1b[2Jb\nc", 1, Role.OTHER),)))
    debug_log.log_event(CollectorStatus(0.0, "x", Health.DEGRADED, "\x9b2J\u202e"))
    text = file.read_text()
    assert not set(text) & set("\x1b\x9b\u202e")


def test_only_the_owner_can_read_the_log(file: Path) -> None:
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_full_log_is_rotated(file: Path) -> None:
    log = logging.getLogger("kvtop")
    handler = next(
        handler for handler in log.handlers if isinstance(handler, debug_log.LogFileHandler)
    )
    handler.max_bytes = 300
    for number in range(10):
        log.info("line %d %s", number, "x" * 100)
    assert file.stat().st_size <= 300
    for kept in (file, file.with_name("debug.log.1")):
        assert kept.stat().st_mode & 0o777 == 0o600


def test_an_unwritable_path_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="--debug cannot write /proc/"):
        debug_log.start(Path("/proc/none/debug.log"), [])


@pytest.mark.live
def test_without_debug_a_failure_does_not_reach_the_terminal() -> None:
    script = (
        "import logging, kvtop.session.live\n"
        "logging.getLogger('kvtop.session').error('not to be seen')"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.live
@needs_perf
@pytest.mark.alone
def test_a_real_run_logs_its_target_and_child_processes(tmp_path: Path) -> None:
    with processes(SPIN) as (busy,):
        argv = ("--attach", str(busy.pid), "--once", "--duration", "1", "--debug", "run.log")
        result = kvtop(*argv, cwd=tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
    assert "samples of" in result.stdout
    text = (tmp_path / "run.log").read_text()
    assert f"(PID {busy.pid})" in text
    assert "started: perf record" in text
    assert "(perf) ended: " in text
    assert text.rstrip().endswith("ended")
