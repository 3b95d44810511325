"""Tests a perf that is killed, is too old, or stalls in the middle of a record."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import psutil
import pytest

from kvtop.collectors.perf.errors import count_once, probe
from kvtop.model.events import Health, MarkerKind, SampleBatch
from tests.collectors.helpers import SPIN, compiled, of_kind, processes, running, until
from tests.collectors.perf.test_record import Live
from tests.environment import needs_perf
from tests.faults.helpers import attached, put_before_perf, samples_of

pytestmark = [pytest.mark.live, needs_perf]

OLD_PERF = """
import sys
if sys.argv[1:] == ["--version"]:
    print("perf version 4.19.37")
elif sys.argv[1] == "stat":
    print("1.5,msec,task-clock:u,1,100.00,,", file=sys.stderr)
else:
    sys.exit("Error: unknown option `no-such'")
"""

PERF_WITHOUT_STAT = """
import os, sys
if sys.argv[1] == "stat":
    sys.exit("perf stat was run")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

STALLING_PERF = """
import os, signal, subprocess, sys, time
if sys.argv[1] != "record":
    os.execv(REAL, ["perf", *sys.argv[1:]])
record = subprocess.Popen([REAL, *sys.argv[1:]], stdout=subprocess.PIPE)
while chunk := os.read(record.stdout.fileno(), 1 << 16):
    for part in chunk[:1], chunk[1:-1], chunk[-1:]:
        sys.stdout.buffer.write(part)
        sys.stdout.buffer.flush()
        time.sleep(0.2)
"""


def perf_pids() -> list[int]:
    family = psutil.Process().children(recursive=True)
    return [p.pid for p in family if p.is_running() and name_of(p) == "perf"]


def name_of(process: psutil.Process) -> str:
    """Return a process's name, or "" if it has exited."""
    try:
        return "" if process.status() == psutil.STATUS_ZOMBIE else process.name()
    except psutil.NoSuchProcess:
        return ""


@pytest.mark.slow
async def test_every_perf_process_is_restarted_after_a_kill() -> None:
    # Without hardware counters, only the second event needs perf stat instead of /proc.
    events = "-e", "cpu-clock,minor-faults"
    with processes(SPIN) as (program,):
        async with attached(program.pid, options=events) as session:
            state = session.state
            (label,) = state.targets
            await until(lambda: samples_of(session) > 20)
            await until(lambda: state.counters.last(label, "task-clock"))
            await until(lambda: len(perf_pids()) == 3)
            victims = perf_pids()
            assert len(victims) == 3, "perf record, perf script, perf stat"
            for pid in victims:
                os.kill(pid, signal.SIGKILL)

            def restarted() -> bool:
                now = perf_pids()
                return len(now) == 3 and not set(now) & set(victims)

            await until(restarted)
            before = state.counters.last(label, "task-clock")
            assert before is not None
            gaps = [m for m in state.markers.items if m.kind is MarkerKind.GAP]
            assert gaps, "the gap in the recording has a marker"
            last_sample_time = state.ring.last_time or 0.0
            await until(lambda: (state.ring.last_time or 0.0) > last_sample_time + 0.5)

            def counted_again() -> bool:
                last = state.counters.last(label, "task-clock")
                return last is not None and last.time > before.time

            await until(counted_again)
            await until(lambda: state.health("perf_record").health is Health.OK)
            await until(lambda: state.health("perf_stat").health is Health.OK)


async def test_an_old_perf_is_reported_as_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, OLD_PERF, monkeypatch)
    support = await probe()
    assert not support.works and support.version == "4.19.37"
    async with attached(os.getpid()) as session:
        for name in ("perf_record", "perf_stat"):
            status = session.state.health(name)
            assert status.health is Health.UNAVAILABLE
            assert "perf 4.19.37 is too old" in status.reason and "5.12" in status.reason


@needs_perf
async def test_the_probe_knows_of_hardware_counters_without_perf_stat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, unsupported = await count_once("cycles:u")
    put_before_perf(tmp_path, PERF_WITHOUT_STAT, monkeypatch)

    support = await probe()

    assert support.works
    assert support.hardware == (not unsupported)


async def test_a_stream_that_stalls_inside_a_record_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A C program has complete stacks. In a long run, kvtop would warn about those of Python.
    command = [str(compiled(tmp_path, "spin.c"))]
    put_before_perf(tmp_path, STALLING_PERF, monkeypatch)
    with processes(command) as (program,):
        run = Live([program.pid], "fp")
        async with running(run.record, run.events.append):
            await until(
                lambda: len(run.samples) > 100 and len(of_kind(run.events, SampleBatch)) > 2
            )
            stalled = psutil.Process(run.record.child_pids[0]).children()
            assert [p.name() for p in stalled] == ["perf"], "the wrapper runs the real perf"
        assert {s.pid for s in run.samples} == {program.pid}
        times = [s.time for s in run.samples]
        assert times == sorted(times) and len(set(times)) == len(times)
        assert [(s.health, s.reason) for s in run.statuses] == [(Health.OK, "")]
        await until(lambda: not any(p.is_running() for p in stalled))
