"""Measures what ``kvtop --once -- COMMAND`` costs: the command's slowdown, and the added time.

    python -m benchmarks.command_overhead [--rounds 7] [--seconds 3] [python] [node] [c]

Each command does a fixed amount of work, and prints when that began and ended. Runs with and
without kvtop alternate. "Before" and "after" are the times from kvtop's launch to the work, and
from the work to kvtop's exit, minus the same times of the command alone. All values are medians.
"""

from __future__ import annotations

import argparse
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.tables import Line, show

KVTOP = sys.executable, "-m", "kvtop", "--once", "--"
CALIBRATION_UNITS = 200
"""A unit of work takes about a millisecond in each language."""
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"
}
"""An installed kvtop has cached bytecode. Compiling it in every run would double the start-up."""

PYTHON_PROGRAM = """
import sys, time
def unit():
    return len({str(number): number for number in range(10_000)})
began = time.monotonic()
for _ in range(int(sys.argv[1])):
    unit()
print("work", began, time.monotonic())
"""
NODE_PROGRAM = """
const now = () => Number(process.hrtime.bigint()) / 1e9;
function unit() {
  const names = new Map();
  for (let number = 0; number < 10000; number++) names.set('n' + number, number);
  return names.size;
}
const began = now();
for (let left = Number(process.argv[2]); left > 0; left--) unit();
console.log('work', began, now());
"""
C_PROGRAM = r"""
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}
__attribute__((noinline)) void unit(void) {
    char name[16];
    for (int number = 0; number < 20000; number++) snprintf(name, sizeof name, "n%d", number);
}
int main(int count, char **arguments) {
    double began = now();
    for (int left = atoi(arguments[1]); left > 0; left--) unit();
    printf("work %f %f\n", began, now());
}
"""
LANGUAGES = "python", "node", "c"


class Timing(NamedTuple):
    """The phases of one run, and the CPU time of all its processes, in seconds."""

    before: float
    work: float
    after: float
    cpu: float


def build(language: str, directory: Path) -> list[str]:
    """Write a language's program, and return its command without the number of units."""
    if language == "python":
        (directory / "work.py").write_text(PYTHON_PROGRAM)
        return [sys.executable, str(directory / "work.py")]
    if language == "node":
        (directory / "work.js").write_text(NODE_PROGRAM)
        return ["node", str(directory / "work.js")]
    (directory / "work.c").write_text(C_PROGRAM)
    subprocess.run(["cc", "-O1", "-g", "-o", "work", "work.c"], cwd=directory, check=True)
    return [str(directory / "work")]


def children_cpu_seconds() -> float:
    """Return the CPU time of all child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def time_run(command: Sequence[str]) -> Timing:
    """Run a command that prints the times of its work."""
    launched_at, cpu_before = time.monotonic(), children_cpu_seconds()
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
        env=ENVIRONMENT,
    )
    exited_at = time.monotonic()
    match = re.search(r"^work (\S+) (\S+)$", result.stdout, re.MULTILINE)
    if match is None:
        sys.exit(f"The command did not finish its work:\n{result.stderr}")
    began_at, ended_at = map(float, match.groups())
    cpu = children_cpu_seconds() - cpu_before
    return Timing(began_at - launched_at, ended_at - began_at, exited_at - ended_at, cpu)


def measure(language: str, directory: Path, seconds: float, rounds: int) -> Line:
    """Return the medians over pairs of runs, whose order alternates."""
    program = build(language, directory)
    unit_seconds = time_run([*program, str(CALIBRATION_UNITS)]).work / CALIBRATION_UNITS
    command = [*program, str(round(seconds / unit_seconds))]
    time_run([*KVTOP, *program, str(CALIBRATION_UNITS)])  # Fills the caches.
    pairs = []
    for number in range(rounds):
        if number % 2:
            profiled, alone = time_run([*KVTOP, *command]), time_run(command)
        else:
            alone, profiled = time_run(command), time_run([*KVTOP, *command])
        pairs.append((alone, profiled))
    slowdowns = [100 * (profiled.work / alone.work - 1) for alone, profiled in pairs]
    before = [profiled.before - alone.before for alone, profiled in pairs]
    after = [profiled.after - alone.after for alone, profiled in pairs]
    return {
        "command": language,
        "alone_(s)": median(alone.work for alone, _ in pairs),
        "slowdown_(%)": median(slowdowns),
        "range_(%)": f"{min(slowdowns):.1f} to {max(slowdowns):.1f}",
        "before_(s)": median(before),
        "after_(s)": median(after),
        "added_(s)": median(map(sum, zip(before, after, strict=True))),
        "added_CPU_(s)": median(profiled.cpu - alone.cpu for alone, profiled in pairs),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("languages", nargs="*", metavar="|".join(LANGUAGES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.languages) - set(LANGUAGES):
        parser.error(f"unknown language: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory() as directory:
        rows = (
            measure(language, Path(directory), options.seconds, options.rounds)
            for language in options.languages or LANGUAGES
        )
        show("Profiling a command", rows, options.json)


if __name__ == "__main__":
    main()
