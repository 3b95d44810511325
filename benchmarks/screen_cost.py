"""Measures the CPU and memory usage of kvtop and its helpers, minute by minute.

    python -m benchmarks.screen_cost [--seconds 60] [--watch] [-- KVTOP OPTIONS]

The target is the example cluster, whose own usage is not counted. With ``--threads N`` or
``--tasks N`` it is a Python program with one busy thread and N idle threads or asyncio tasks.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile

from benchmarks.terminal_run import SAMPLES_SHOWN, TerminalRun, cpu_usage_text
from kvtop.util.formatting import size_text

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
WARM_UP_SECONDS = 10.0
WARM_UP_SECONDS_OF_WATCH = 30.0  # The Python sampler begins with a burst.


def measure(options: list[str], seconds: float) -> None:
    """Run kvtop, and print its usage for each minute."""
    is_watch = options[:1] == ["watch"]
    minutes = max(1, round(seconds / 60))
    with TerminalRun(options) as run:
        run.wait_for("Watching" if is_watch else SAMPLES_SHOWN)
        run.read(WARM_UP_SECONDS_OF_WATCH if is_watch else WARM_UP_SECONDS)
        for _ in range(minutes):
            before = run.cpu_seconds()
            run.read(seconds / minutes)
            usage = cpu_usage_text(before, run.cpu_seconds(), seconds / minutes)
            print(f"{run.age:5.0f} s   {usage}   RSS {size_text(run.resident_bytes())}")


def measure_attached(options: list[str], seconds: float, threads: int, tasks: int) -> None:
    """Measure kvtop attached to a program with idle threads and tasks."""
    command = [sys.executable, "-c", MOSTLY_IDLE_PROGRAM, str(threads), str(tasks)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as program:
        try:
            assert program.stdout is not None
            program.stdout.readline()
            measure([*options, "--attach", str(program.pid)], seconds)
        finally:
            program.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--threads", type=int, default=0)
    parser.add_argument("--tasks", type=int, default=0)
    parser.add_argument("--watch", action="store_true", help="measure kvtop watch")
    parser.add_argument("options", nargs="*", help="options of kvtop, after --")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as output:
        options = arguments.options
        if arguments.watch:
            options = ["watch", "--output", output, *options]
        if arguments.threads or arguments.tasks:
            measure_attached(options, arguments.seconds, arguments.threads, arguments.tasks)
        else:
            measure(options, arguments.seconds)


if __name__ == "__main__":
    main()
