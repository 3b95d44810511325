"""What kvtop records on a full machine, beside plain ``perf record`` of the same program, by turns.

``python -m benchmarks.busy_machine [--loops 8] [--rounds 2] [--seconds 5] [WAY ...]``: ``--loops``
programs do nothing but compute meanwhile. A line for each way: kvtop's events in percent of perf's,
and the seconds until each had its first one. Samples are counted for each second of CPU time that
the program had, other events for each time that it left a CPU, as the kernel counts both. A program
called perf that comes first in PATH is what both start.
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
from kvtop.collectors.off_cpu.collector import count_switches
from kvtop.collectors.trace.run_queue import SchedLatency
from kvtop.collectors.trace.syscalls import Syscalls
from kvtop.config.settings import load
from kvtop.events import Event, SampleBatch, WaitStats
from kvtop.events.trace import BlockRow, TraceReading, TraceView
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
SAMPLED = "attach", "command", "cluster"
TOOLS = {TraceView.SYSCALLS: Syscalls, TraceView.RUN_QUEUE: SchedLatency}
WAYS = *SAMPLED, "waits", TraceView.LOCKS, *TOOLS, TraceView.BLOCK_IO
TOO_LONG = 60.0
SETTLED = 10.0
"""Seconds until a plain perf records for certain; nothing tells."""


class Measured(NamedTuple):
    """Events for what the program did, and seconds until the first."""

    share: float
    first: float


class Count:
    """Events as kvtop's session tells them."""

    def __init__(self, way: str) -> None:
        self._way = way
        self.first = 0.0
        self.times: list[float] = []
        self.rates: list[float] = []

    def take(self, event: Event) -> None:
        """Every event of the session."""
        before = len(self.times) + len(self.rates)
        if isinstance(event, SampleBatch) and self._way in SAMPLED:
            self.times += [sample.time for sample in event.samples]
        elif isinstance(event, WaitStats) and self._way == "waits" and event.waits_with_stacks:
            self.rates.append(event.switch_rate)
        elif isinstance(event, TraceReading) and event.view == self._way and event.rows:
            rate = event.coverage.event_rate
            if event.view == TraceView.BLOCK_IO:
                # The others are the rest of the machine's.
                rows = [row for row in event.rows if isinstance(row, BlockRow)]
                own = sum(row.requests.count for row in rows if row.comm == "paced")
                rate = own / event.coverage.seconds
            self.rates.append(rate)
        if not before and (self.times or self.rates):
            self.first = time.monotonic()


@contextmanager
def running(*codes: str) -> Iterator[list[int]]:
    """Python programs that have said that they begin, by PID."""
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


def done(way: str, pids: list[int]) -> float:
    """What these processes have done so far that should show."""
    if way in SAMPLED:
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)
    return sum(count_switches(pids).values())


def pids_of(session: LocalSession) -> list[int]:
    """The processes that are profiled now."""
    return [target.pid for target in session.state.targets.values()]


async def by_kvtop(way: str, seconds: float) -> Measured:
    """A run of kvtop without a screen."""
    with running(*([] if way in ("command", "cluster") else [code_of(way)])) as pids:
        config = load(build_parser().parse_args(["--attach", str(pids[0])] if pids else []))
        if way == "command":
            config = replace(config, command=(sys.executable, "-c", SPIN))
        session = make_session(config)
        count = Count(way)
        emit = session.emit

        def listen(event: Event) -> None:
            count.take(event)
            emit(event)

        session.emit = listen  # type: ignore[method-assign]
        began = time.monotonic()
        try:
            await session.start()
            if way == "waits":
                session.collectors.follow_waits(True)
            elif way not in SAMPLED:
                session.collectors.follow_tool(TraceView(way))
            while not count.times and len(count.rates) < 2:
                if time.monotonic() > began + TOO_LONG:
                    return Measured(0.0, TOO_LONG)
                await asyncio.sleep(0.05)
            first, before = time.monotonic(), done(way, pids_of(session))
            await asyncio.sleep(seconds)
            # With the clients of a cluster: they come after its first samples.
            end, did = time.monotonic(), done(way, pids_of(session)) - before
            limit = end + TOO_LONG
            # They come late at first: perf script reads symbols.
            while way in SAMPLED and count.times[-1] < end < time.monotonic() < limit:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        finally:
            await session.stop()
        if count.rates:
            # The first are of seconds in which it began.
            shown = statistics.mean(count.rates[2:]) * (end - first)
        else:
            shown = sum(first < at <= end for at in count.times)
        return Measured(shown / did, count.first - began)


def by_perf(way: str, seconds: float) -> Measured:
    """The same by ``perf record``."""
    with tempfile.TemporaryDirectory() as directory, program(way) as pids:
        data = Path(directory) / "perf.data"
        command = ["perf", "record", "-q", "-k", "CLOCK_MONOTONIC", "-o", str(data)]
        command += events_of(way, pids)
        began = time.monotonic()
        record = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        time.sleep(SETTLED)
        first, before = time.monotonic(), done(way, pids)
        time.sleep(seconds)
        end, did = time.monotonic(), done(way, pids) - before
        record.terminate()
        record.wait()
        script = ["perf", "script", "-i", str(data), "-F", "time"]
        text = subprocess.run(script, capture_output=True, text=True, check=True).stdout
    times = [float(line.strip().rstrip(":")) for line in text.splitlines()]
    return Measured(sum(first < at <= end for at in times) / did, min(times, default=end) - began)


@contextmanager
def program(way: str) -> Iterator[list[int]]:
    """What ``perf record`` looks at."""
    if way != "cluster":
        with running(code_of(way)) as pids:
            yield pids
        return
    with TemporaryCluster(Start()):
        everyone = psutil.Process().children(recursive=True)
        yield [one.pid for one in everyone if "kvtop.workload" in " ".join(one.cmdline())]


def code_of(way: str) -> str:
    """The program to look at."""
    return SPIN if way in SAMPLED else PACED


def events_of(way: str, pids: list[int]) -> list[str]:
    """What kvtop records for it, as options of ``perf record``."""
    target = ["-p", ",".join(map(str, pids))]
    if way in SAMPLED:
        return ["-F", "99", *target]
    if way == "waits":
        return ["-e", "context-switches", "-c", "1", *target]
    if way == TraceView.LOCKS:
        return ["-e", "syscalls:sys_enter_futex", "--filter", "op != 1 && op != 129", *target]
    if way == TraceView.BLOCK_IO:
        return ["-a", "-e", "block:block_rq_issue", "--filter", 'comm == "paced"']
    command = TOOLS[TraceView(way)](pids).command(tuple(pids))
    output = command.index("-o")
    return command[command.index("-e") : output] + command[output + 2 :]


def main() -> None:
    """Measure, and print a line for each way."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loops", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("ways", nargs="*", default=WAYS)
    options = parser.parse_args()
    with running(*[SPIN] * options.loops):
        for way in options.ways:
            mine, plain = [], []
            for _ in range(options.rounds):
                with yielding_cpu():  # as kvtop's command does
                    mine.append(asyncio.run(by_kvtop(way, options.seconds)))
                plain.append(by_perf(way, options.seconds))
            shares = [statistics.mean(one.share for one in some) for some in (mine, plain)]
            firsts = [statistics.mean(one.first for one in some) for some in (mine, plain)]
            print(
                f"{way:10} {shares[0] / shares[1] if shares[1] else 0:5.0%} of {shares[1]:.2f}, "
                f"the first after {firsts[0]:.1f} s (perf: {firsts[1]:.1f} s)",
                flush=True,
            )


if __name__ == "__main__":
    main()
