"""A report waits for helpers that are slow, but not for ones that are stopped."""

from __future__ import annotations

import os
import signal
import sys
import time
from math import inf
from pathlib import Path

import pytest

from kvtop.cli.headless.loop import print_reports
from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.perf.script.source_frames import SourceFrames
from kvtop.linux.libbpf import BpfObject
from kvtop.linux.subprocesses import output_of
from kvtop.model.profile.scope import WHOLE_RUN
from tests.collectors.helpers import processes, read_line, until
from tests.emulated.emulator import PROGRAMS, line_with
from tests.environment import needs_bpf, needs_perf
from tests.faults.helpers import attached, hold_back_source_lines, put_before_perf, samples_of

pytestmark = [pytest.mark.live, needs_perf]
BUSY = "sh", "-c", "while :; do :; done"
SLOW_PERF_SCRIPT = """
import os, select, sys, time
if "script" in sys.argv[1:4]:
    end_of_input = select.poll()
    end_of_input.register(0, select.POLLHUP)
    end_of_input.poll()
    busy_until = time.monotonic() + 7  # longer than a stopped helper is waited for
    while time.monotonic() < busy_until:
        pass
os.execv(REAL, [REAL, *sys.argv[1:]])
"""


@pytest.mark.slow
async def test_the_samples_of_a_slow_perf_are_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, SLOW_PERF_SCRIPT, monkeypatch)
    with processes(BUSY) as (busy,):
        async with attached(busy.pid, options=["--call-graph", "fp"]) as session:
            record = session.collectors.perf.record
            assert record is not None
            await until(lambda: record.forwarded)

            await session.finish()

            assert samples_of(session)


@pytest.mark.slow
async def test_the_samples_of_a_stopped_perf_are_reported_as_missing() -> None:
    with processes(BUSY) as (busy,):
        async with attached(busy.pid) as session:
            record = session.collectors.perf.record
            assert record is not None
            await until(lambda: samples_of(session))
            os.kill(record.child_pids[0], signal.SIGSTOP)

            await session.finish(within=inf)

            assert "last samples are missing" in session.state.health(record.name).reason


@pytest.mark.alone  # On a crowded machine, the headline is rightly about the lack of a CPU.
async def test_lines_that_are_found_after_the_last_sample_are_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_start, wait = hold_back_source_lines(monkeypatch), SourceFrames.wait

    def start_and_wait(sources: SourceFrames, timeout: float) -> None:
        may_start.release()
        wait(sources, timeout)

    monkeypatch.setattr(SourceFrames, "wait", start_and_wait)
    program = str(tmp_path / "busy")
    await output_of(["gcc", "-g", "-o", program, str(PROGRAMS / "busy.c")], within=60)
    with processes([program]) as (busy,):
        async with attached(busy.pid) as session:
            await until(lambda: samples_of(session) > 200)
            await session.finish()

            diagnosis = await session.final_diagnosis(WHOLE_RUN)

    assert f"compute (busy.c:{line_with('busy.c', 'computes')})" in diagnosis.shown[0].headline


@pytest.mark.slow
@needs_bpf
async def test_a_slow_verifier_does_not_use_up_the_duration(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    load = Tracer.load_request_hooks

    def load_slowly(tracer: Tracer) -> BpfObject:
        monkeypatch.setattr(Tracer, "load_request_hooks", load)  # It is verified only once.
        time.sleep(6)
        return load(tracer)

    monkeypatch.setattr(Tracer, "load_request_hooks", load_slowly)
    with processes([sys.executable, str(PROGRAMS / "server.py")]) as (server,):
        address = read_line(server).decode()
        with processes([sys.executable, str(PROGRAMS / "client.py"), address, "/stock"]):
            async with attached(server.pid, options=["--once", "--duration", "3"]) as session:
                await print_reports(session, session.config)

    assert "GET /stock" in capsys.readouterr().out
