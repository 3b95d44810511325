"""Compares how long two versions of kvtop take to show their first data, in alternating runs.

    python -m benchmarks.first_data CHECKOUT [--rounds 5]

The targets are a program that uses a whole core, one that uses a quarter, and the cluster.
"""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import sys
from collections import defaultdict
from itertools import pairwise

from benchmarks.terminal_run import SAMPLES_SHOWN, TerminalRun

PROGRAM = """
import sys, time
while True:
    sum(range(40_000))
    time.sleep(float(sys.argv[1]))
"""
PAUSE_SECONDS = {"a whole core": 0.0, "a quarter": 0.003}
IN_EVERY_PANE = (SAMPLES_SHOWN, r"task-clock +~?\d", "all( ›| ·|  )")


def shows_diagnosis(screen: list[str]) -> bool:
    """Return whether the diagnosis pane begins with the symbol of a finding of any severity."""
    for border, first_line in pairwise(screen):
        if pane := re.search("╭[^╭]*Diagnosis", border):
            return bool(re.match("│ [●▲✕] ", first_line[pane.start() :]))
    return False


def measure_dashboard(run: TerminalRun, has_cluster: bool) -> dict[str, float]:
    """Return the seconds until each milestone that only the dashboard has."""
    charts = (r"[1-9][\d,]* ops/s", r"p99 \d") if has_cluster else (r"CPU \d", r"RSS \d")
    every_pane = max(run.wait_for(pattern) for pattern in (*IN_EVERY_PANE, *charts))
    return {"every pane": every_pane, "diagnosis": run.wait_for_screen(shows_diagnosis)}


def compare(target: str, options: list[str], checkout: str, rounds: int) -> None:
    """Start each version ``rounds`` times, and print the median and range of each milestone."""
    seconds: dict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        with TerminalRun(options, checkout) as run:
            seconds["other, first samples"].append(run.wait_for(SAMPLES_SHOWN))
        with TerminalRun(options) as run:
            seconds["this, first samples"].append(run.wait_for(SAMPLES_SHOWN))
            for milestone, age in measure_dashboard(run, "--attach" not in options).items():
                seconds[f"this, {milestone}"].append(age)
    for milestone, ages in seconds.items():
        median = statistics.median(ages)
        print(f"{target:13}{milestone:21}{median:5.2f} s ({min(ages):.2f}-{max(ages):.2f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    for target, pause in PAUSE_SECONDS.items():
        with subprocess.Popen([sys.executable, "-c", PROGRAM, str(pause)]) as program:
            try:
                compare(target, ["--attach", str(program.pid)], options.checkout, options.rounds)
            finally:
                program.kill()
    compare("the cluster", ["--rate", "1000"], options.checkout, options.rounds)


if __name__ == "__main__":
    main()
