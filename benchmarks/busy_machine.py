"""Check how many events kvtop captures on a saturated host, compared with plain ``perf record``.

    python -m benchmarks.busy_machine [--loops 8] [--rounds 2] [--seconds 5] [MODE ...]

``--loops`` busy loops run in the background. For each mode, a line shows kvtop's events as a
percentage of perf's, and the time to the first event of each. CPU samples are normalized by the
program's CPU time, and other events by its context switches.

Both use the first ``perf`` in PATH, so a wrapper script can simulate a slow one.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from kvtop.cli.main import build_parser
from kvtop.collectors.trace.syscalls import Syscalls
from kvtop.config.settings import load
from kvtop.events import Event, SampleBatch
from kvtop.events.trace import BlockRow, TraceReading, TraceView
from kvtop.linux.procfs import schedstat
from kvtop.linux.scheduling import restore_priority, yielding_cpu
from kvtop.session import make_session
from kvtop.session.local import LocalSession
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

SPIN = "print(flush=True)\nwhile True: pass"
PACED = """
import os, tempfile, threading, time
open("/proc/self/comm", "w").write("paced")
lock = threading.Lock()
def work(file):
    while True:
        with lock:
            time.sleep(0.005)
            os.pwrite(file.fileno(), b"x" * 512, 0)
            os.fdatasync(file.fileno())
with tempfile.TemporaryFile(dir="/var/tmp") as file:
    threading.Thread(target=work, args=(file,), daemon=True).start()
    print(flush=True)
    work(file)
"""
SAMPLING_MODES = "attach", "command", "cluster"
MODES = *SAMPLING_MODES, TraceView.LOCKS, TraceView.SYSCALLS, TraceView.BLOCK_IO
TIMEOUT_SECONDS = 60.0
PERF_STARTUP_SECONDS = 10.0
"""Plain perf gives no sign that it has started, so it gets a generous time."""


class Measurement(NamedTuple):
    events_per_unit: float
    """Events per second of CPU time, or per context switch."""
    startup_seconds: float


class EventCounter:
    """Collects the events of one mode from kvtop's session."""

    def __init__(self, mode: str) -> None:
        self._mode = mode
        self.first_event_at = 0.0
        self.times: list[float] = []
        self.rates: list[float] = []

    def add(self, event: Event) -> None:
        if isinstance(event, SampleBatch) and self._mode in SAMPLING_MODES:
            self.times += [sample.time for sample in event.samples]
        elif isinstance(event, TraceReading) and event.view == self._mode and event.rows:
            rate = event.coverage.event_rate
            if event.view == TraceView.BLOCK_IO:
                # This view is system-wide, so count only the requests of our program.
                rows = [row for row in event.rows if isinstance(row, BlockRow)]
                own = sum(row.requests.count for row in rows if row.comm == "paced")
                rate = own / event.coverage.seconds
            self.rates.append(rate)
        if not self.first_event_at and (self.times or self.rates):
            self.first_event_at = time.monotonic()


@contextmanager
def running(*codes: str) -> Iterator[list[int]]:
    """Run Python programs, and yield their PIDs once each has printed a line."""
    commands = [[sys.executable, "-c", code] for code in codes]
    options: dict[str, Any] = {"stdout": subprocess.PIPE, "preexec_fn": restore_priority}
    children = [subprocess.Popen(command, **options) for command in commands]
    try:
        for child in children:
            assert child.stdout is not None
            child.stdout.readline()
        yield [child.pid for child in children]
    finally:
        for child in children:
            child.kill()
            child.communicate()


def work_done(mode: str, pids: list[int]) -> float:
    """Return the CPU seconds or the context switches of these processes so far."""
    if mode in SAMPLING_MODES:
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)
    return sum(times.runs for pid in pids for times in schedstat(pid).values())


def profiled_pids(session: LocalSession) -> list[int]:
    return [target.pid for target in session.state.targets.values()]


async def measure_kvtop(mode: str, seconds: float) -> Measurement:
    """Measure with a headless kvtop session."""
    with running(*([] if mode in ("command", "cluster") else [program_source(mode)])) as pids:
        config = load(build_parser().parse_args(["--attach", str(pids[0])] if pids else []))
        if mode == "command":
            config = replace(config, command=(sys.executable, "-c", SPIN))
        session = make_session(config)
        count = EventCounter(mode)
        emit = session.emit

        def listen(event: Event) -> None:
            count.add(event)
            emit(event)

        session.emit = listen  # type: ignore[method-assign]
        began = time.monotonic()
        try:
            await session.start()
            if mode not in SAMPLING_MODES:
                session.collectors.follow_tool(TraceView(mode))
            while not count.times and len(count.rates) < 2:
                if time.monotonic() > began + TIMEOUT_SECONDS:
                    return Measurement(0.0, TIMEOUT_SECONDS)
                await asyncio.sleep(0.05)
            start, before = time.monotonic(), work_done(mode, profiled_pids(session))
            await asyncio.sleep(seconds)
            # Get the PIDs again, because a cluster's clients start after its first samples.
            end, work = time.monotonic(), work_done(mode, profiled_pids(session)) - before
            limit = end + TIMEOUT_SECONDS
            # Samples arrive late at first, while perf script loads symbols.
            while mode in SAMPLING_MODES and count.times[-1] < end and time.monotonic() < limit:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        finally:
            await session.stop()
        if count.rates:
            # The first two readings cover the start of the collector.
            captured = statistics.mean(count.rates[2:]) * (end - start)
        else:
            captured = sum(start < timestamp <= end for timestamp in count.times)
        return Measurement(captured / work, count.first_event_at - began)


def measure_perf(mode: str, seconds: float) -> Measurement:
    """Measure with plain ``perf record``."""
    with tempfile.TemporaryDirectory() as directory, workload(mode) as pids:
        data = Path(directory) / "perf.data"
        command = ["perf", "record", "-q", "-k", "CLOCK_MONOTONIC", "-o", str(data)]
        command += perf_event_options(mode, pids)
        began = time.monotonic()
        record = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        time.sleep(PERF_STARTUP_SECONDS)
        start, before = time.monotonic(), work_done(mode, pids)
        time.sleep(seconds)
        end, work = time.monotonic(), work_done(mode, pids) - before
        record.terminate()
        record.wait()
        script = ["perf", "script", "-i", str(data), "-F", "time"]
        text = subprocess.run(script, capture_output=True, text=True, check=True).stdout
    times = [float(line.strip().rstrip(":")) for line in text.splitlines()]
    return Measurement(
        sum(start < timestamp <= end for timestamp in times) / work, min(times, default=end) - began
    )


@contextmanager
def workload(mode: str) -> Iterator[list[int]]:
    """Start the workload of a mode, and yield its PIDs."""
    if mode != "cluster":
        with running(program_source(mode)) as pids:
            yield pids
        return
    with TemporaryCluster(Start()):
        children = psutil.Process().children(recursive=True)
        yield [child.pid for child in children if "kvtop.workload" in " ".join(child.cmdline())]


def program_source(mode: str) -> str:
    return SPIN if mode in SAMPLING_MODES else PACED


def perf_event_options(mode: str, pids: list[int]) -> list[str]:
    """Return the options of ``perf record`` that select the same events as kvtop does."""
    target = ["-p", ",".join(map(str, pids))]
    if mode in SAMPLING_MODES:
        return ["-F", "99", *target]
    if mode == TraceView.LOCKS:
        return ["-e", "syscalls:sys_enter_futex", "--filter", "op != 1 && op != 129", *target]
    if mode == TraceView.BLOCK_IO:
        return ["-a", "-e", "block:block_rq_issue", "--filter", 'comm == "paced"']
    command = Syscalls(pids).command(tuple(pids))
    output = command.index("-o")
    return command[command.index("-e") : output] + command[output + 2 :]


def average(measurements: list[Measurement]) -> Measurement:
    return Measurement(*map(statistics.mean, zip(*measurements, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loops", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("modes", nargs="*", default=MODES)
    options = parser.parse_args()
    with running(*[SPIN] * options.loops):
        for mode in options.modes:
            kvtop_results, perf_results = [], []
            for _ in range(options.rounds):
                with yielding_cpu():  # as kvtop's command does
                    kvtop_results.append(asyncio.run(measure_kvtop(mode, options.seconds)))
                perf_results.append(measure_perf(mode, options.seconds))
            kvtop, perf = average(kvtop_results), average(perf_results)
            ratio = kvtop.events_per_unit / perf.events_per_unit if perf.events_per_unit else 0
            print(
                f"{mode:10} {ratio:5.0%} of {perf.events_per_unit:.2f}, "
                f"first event after {kvtop.startup_seconds:.1f} s "
                f"(perf: {perf.startup_seconds:.1f} s)",
                flush=True,
            )


if __name__ == "__main__":
    main()
