"""Measure the CPU time that perf adds to each context switch of the profiled program.

    python -m benchmarks.switch_cost [--rounds 5]

Two processes on one CPU pass a byte back and forth, which is little more than switching. They run
without perf, with perf attached (as with ``--attach``), launched by perf (as kvtop's cluster and
``kvtop -- COMMAND`` are), and with a system-wide perf.

Each line shows the median CPU time of a switch and how much of it perf added. The kernel charges
this time to the program, on top of kvtop's own overhead. Other load barely affects it. It needs
root.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from subprocess import DEVNULL, PIPE
from typing import NamedTuple

from benchmarks.cpu_clock import cpu_seconds

SWITCHES = 80_000
PERF_STARTUP_SECONDS = 0.6
COUNTERS = "task-clock,context-switches,cpu-migrations,page-faults,minor-faults,major-faults"
RECORD = ("record", "-F", "99", "-o", "/dev/null")
RECORD_FP = (*RECORD, "-g")
RECORD_DWARF = (*RECORD, "--call-graph", "dwarf,8192")
STAT = ("stat", "-o", "/dev/null", "-e", COUNTERS)


class Setup(NamedTuple):
    """The arguments of the perf that launches the workload, and of the one that starts later."""

    launcher: tuple[str, ...] = ()
    observer: tuple[str, ...] = ()
    system_wide: bool = False


BASELINE = "without perf"
SETUPS = {
    BASELINE: Setup(),
    "recorded, attached, fp": Setup(observer=RECORD_FP),
    "recorded, attached, dwarf": Setup(observer=RECORD_DWARF),
    "counted, attached": Setup(observer=STAT),
    "recorded, started, fp": Setup(launcher=RECORD_FP),
    "recorded, started, dwarf": Setup(launcher=RECORD_DWARF),
    "counted, started": Setup(launcher=STAT),
    "recorded, started, and counted, attached": Setup(launcher=RECORD_DWARF, observer=STAT),
    "recorded, machine, dwarf": Setup(observer=RECORD_DWARF, system_wide=True),
}


def ping_pong() -> None:
    """Print both PIDs, wait for a line of input, then print the CPU microseconds per switch."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    ping_read, ping_write = os.pipe()
    pong_read, pong_write = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(ping_write)
        while os.read(ping_read, 1):  # until the parent closes the pipe
            os.write(pong_write, b"x")
        os._exit(0)
    pids = (os.getpid(), child)
    print(",".join(map(str, pids)), flush=True)
    sys.stdin.readline()
    cpu_before = sum(map(cpu_seconds, pids))
    for _ in range(SWITCHES // 2):
        os.write(ping_write, b"x")
        os.read(pong_read, 1)
    cpu_used = sum(map(cpu_seconds, pids)) - cpu_before
    os.close(ping_write)
    os.waitpid(child, 0)
    print(1e6 * cpu_used / SWITCHES, flush=True)


def measure(setup: Setup) -> float:
    """Return the CPU microseconds per context switch."""
    command = [sys.executable, "-m", "benchmarks.switch_cost", "--ping-pong"]
    if setup.launcher:
        command = ["perf", *setup.launcher, "--", *command]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, text=True) as workload:
        assert workload.stdin is not None and workload.stdout is not None
        pids = workload.stdout.readline().strip()
        observer = None
        if setup.observer:
            target = ["-a"] if setup.system_wide else ["-p", pids]
            perf = ["perf", *setup.observer, *target]
            observer = subprocess.Popen(perf, stdout=DEVNULL, stderr=DEVNULL)
        time.sleep(PERF_STARTUP_SECONDS)
        print(file=workload.stdin, flush=True)
        microseconds = float(workload.stdout.readline().split()[-1])
        if observer is not None:
            observer.terminate()
            observer.wait()
    return microseconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--ping-pong", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.ping_pong:
        ping_pong()
        return
    if os.geteuid() != 0:
        parser.error("the system-wide perf needs root; run it with sudo")
    results: dict[str, list[float]] = {name: [] for name in SETUPS}
    for _ in range(options.rounds):
        for name, setup in SETUPS.items():
            results[name].append(measure(setup))
    baseline = statistics.median(results[BASELINE])
    for name, microseconds in results.items():
        median = statistics.median(microseconds)
        print(f"{name:<42}{median:6.2f} µs per switch{median - baseline:+8.2f} µs")


if __name__ == "__main__":
    main()
