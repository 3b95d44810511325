"""Measure the CPU, the memory and the startup time of kvtop with its screen.

    python -m benchmarks.screen_cost [--seconds 60] [-- KVTOP OPTIONS]

kvtop runs on a 120x40 pseudo-terminal. CPU is a percentage of one core, separately for kvtop, its
perf processes and its Python sampler. The cluster and its clients are not counted.

With ``--threads N`` or ``--tasks N``, kvtop attaches to a Python program that has one busy thread
and N idle threads or asyncio tasks. ``--watch`` measures ``kvtop watch``, which has no screen.
"""

from __future__ import annotations

import argparse
import compileall
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil

import kvtop
from benchmarks.terminal import FIRST_SAMPLES, KvtopTerminal, total_cpu_seconds

DASHBOARD_SETTLE_SECONDS = 10
WATCH_SETTLE_SECONDS = 30
"""The Python sampler starts at a higher rate."""
MOSTLY_IDLE_PROGRAM = """
import asyncio, sys, threading, time

def wait(depth):
    wait(depth - 1) if depth else threading.Event().wait()

async def tasks(count):
    await asyncio.gather(*(asyncio.Event().wait() for _ in range(count)))

threading.Thread(target=asyncio.run, args=(tasks(int(sys.argv[2])),), daemon=True).start()
for _ in range(int(sys.argv[1])):
    threading.Thread(target=wait, args=(10,), daemon=True).start()
print(1, flush=True)
while True:
    sum(range(100_000))
    time.sleep(0.01)
"""


def sampler_cpu_seconds(parent: psutil.Process) -> float:
    """Return the CPU time of the Python samplers. Almost all children that exit are samplers."""
    times = parent.cpu_times()
    running = [
        child for child in parent.children() if "python.sampler" in " ".join(child.cmdline())
    ]
    return times.children_user + times.children_system + total_cpu_seconds(running)


def print_steady_state(terminal: KvtopTerminal, seconds: float) -> None:
    """Print the CPU and the memory for about each minute."""
    process, perf = terminal.process, terminal.perf_processes()

    def cpu_seconds() -> tuple[float, float, float]:
        return total_cpu_seconds([process]), total_cpu_seconds(perf), sampler_cpu_seconds(process)

    print("   at    kvtop CPU   perf CPU    sampler      total   kvtop RSS   perf RSS")
    periods = max(1, round(seconds / 60))
    for _ in range(periods):
        started_at, before = time.monotonic(), cpu_seconds()
        terminal.read(seconds / periods)
        elapsed = time.monotonic() - started_at
        shares = [(new - old) / elapsed for old, new in zip(before, cpu_seconds(), strict=True)]
        perf_rss = sum(child.memory_info().rss for child in perf)
        print(
            f"{time.monotonic() - terminal.started_at:5.0f} s",
            *(f"{share:10.1%}" for share in (*shares, sum(shares))),
            f"{process.memory_info().rss / 2**20:7.0f} MiB {perf_rss / 2**20:6.0f} MiB",
        )


def measure_dashboard(options: list[str], seconds: float) -> None:
    with KvtopTerminal(options) as terminal:
        print(f"screen drawn after     {terminal.wait_for('q quit'):6.2f} s")
        if "--attach" not in options:
            print(f"requests shown after   {terminal.wait_for('[1-9][0-9,]* ops/s'):6.2f} s")
        print(f"hot symbols after      {terminal.wait_for(FIRST_SAMPLES):6.2f} s")
        print(f"CPU of kvtop until then{total_cpu_seconds([terminal.process]):6.2f} s")
        terminal.read(DASHBOARD_SETTLE_SECONDS)
        print_steady_state(terminal, seconds)
        print(terminal.screen()[0].strip())


def measure_watch(options: list[str], seconds: float) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        KvtopTerminal(["watch", "--output", directory, *options]) as terminal,
    ):
        terminal.wait_for("Watching")
        terminal.read(WATCH_SETTLE_SECONDS)
        print_steady_state(terminal, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--threads", type=int, default=0)
    parser.add_argument("--tasks", type=int, default=0)
    parser.add_argument("--watch", action="store_true")
    parser.add_argument("options", nargs="*", help="options for kvtop, after --")
    arguments = parser.parse_args()
    # An installed kvtop has bytecode. Without it, startup takes 50% more CPU time.
    compileall.compile_dir(Path(kvtop.__file__).parent, quiet=1)
    options = list(arguments.options)
    with ExitStack() as stack:
        if arguments.threads or arguments.tasks:
            counts = (str(arguments.threads), str(arguments.tasks))
            command = [sys.executable, "-c", MOSTLY_IDLE_PROGRAM, *counts]
            program = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(program.kill)
            assert program.stdout is not None
            program.stdout.readline()
            options += ["--attach", str(program.pid)]
        measure = measure_watch if arguments.watch else measure_dashboard
        measure(options, arguments.seconds)


if __name__ == "__main__":
    main()
