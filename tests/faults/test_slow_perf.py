"""Tests a perf that is slow to start, as on an overloaded machine."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kvtop.analysis.cpu_profile import native_profile
from kvtop.collectors.perf import errors
from kvtop.model.events import Health
from kvtop.model.events.trace import TraceView
from kvtop.model.profile.frames import strip_clone_suffix
from kvtop.session import make_session
from tests.collectors.helpers import until
from tests.environment import TRACEPOINTS, needs_perf
from tests.factories.session import config
from tests.faults.helpers import put_before_perf, started, symbols_of

pytestmark = [pytest.mark.live, needs_perf]

SLOW_PERF = """
import os, sys, time
if sys.argv[1] == "record":
    end = time.process_time() + 0.3
    while time.process_time() < end:
        pass
    time.sleep(1.5)
    open(os.path.dirname(__file__) + "/begins", "a").close()
os.execv(REAL, ["perf", *sys.argv[1:]])
"""
PERF_THAT_ANSWERS_LATE = """
import os, sys, time
time.sleep(5.5)  # longer than the default timeout for short commands
os.execv(REAL, ["perf", *sys.argv[1:]])
"""
PROGRAM = "import os\nwhile True: os.getppid(), sum(range(20_000))"


async def test_a_perf_that_answers_late_is_still_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, PERF_THAT_ANSWERS_LATE, monkeypatch)

    support = await errors.probe()

    assert support.problem == ""


async def test_a_perf_that_does_not_answer_in_time_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, PERF_THAT_ANSWERS_LATE, monkeypatch)
    monkeypatch.setattr(errors, "PROBE_SECONDS", 0.1)

    support = await errors.probe()

    assert support.problem.startswith("perf did not answer within 0.1 s: ")


@pytest.mark.slow
async def test_a_command_waits_for_a_slow_perf(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, SLOW_PERF, monkeypatch)
    command = (sys.executable, "-c", PROGRAM)
    async with started(make_session(replace(config(), command=command))) as session:
        assert (tmp_path / "begins").exists(), "the program did not wait"
        await until(lambda: sum(native_profile(session.state).counts.values()) > 50)
        assert session.state.health("perf_record").health is Health.OK
        # perf has recorded all of the program's mappings, or these symbols would be missing.
        await until(
            lambda: {"getppid", "Py_RunMain"} & set(map(strip_clone_suffix, symbols_of(session)))
        )
        assert "[unknown]" not in symbols_of(session)
        if TRACEPOINTS.works:
            session.collectors.follow_tool(TraceView.SYSCALLS)
            await until(lambda: session.state.traces.reading(TraceView.SYSCALLS))
            assert session.state.health(TraceView.SYSCALLS).health is Health.OK
