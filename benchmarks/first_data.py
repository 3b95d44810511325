"""Measures how long the dashboard takes to show its first data and its first diagnosis.

    python -m benchmarks.first_data [--rounds 5]

The targets are a program that uses a whole core, one that uses a quarter, and the cluster.
"""

from __future__ import annotations

import argparse
import re
import statistics
import sys
from collections.abc import Iterator
from itertools import pairwise

from benchmarks.tables import Line, show
from benchmarks.targets import running
from benchmarks.terminal_run import KVTOP, SAMPLES_SHOWN, TerminalRun, compile_kvtop
from kvtop.widgets.flamegraph.rows import RIGHT_EDGE

PROGRAM = """
import sys, time
while True:
    sum(range(40_000))
    time.sleep(float(sys.argv[1]))
"""
PAUSE_SECONDS = {"a program that uses a whole core": 0.0, "one that uses a quarter": 0.003}
IN_EVERY_PANE = (SAMPLES_SHOWN, r"task-clock +~?\d", RIGHT_EDGE)


def shows_diagnosis(screen: list[str]) -> bool:
    """Return whether the diagnosis pane begins with the symbol of a finding of any severity."""
    for border, first_line in pairwise(screen):
        if pane := re.search("╭[^╭]*Diagnosis", border):
            return bool(re.match("│ [●▲✕] ", first_line[pane.start() :]))
    return False


def time_start(options: list[str]) -> tuple[float, float, float]:
    """Return the seconds until the first samples, data in every pane, and the diagnosis."""
    charts = (r"CPU \d", r"RSS \d") if options else (r"[1-9][\d,]* ops/s", r"p99 \d")
    with TerminalRun([*KVTOP, *options]) as run:
        first_samples = run.wait_for(SAMPLES_SHOWN)
        every_pane = max(run.wait_for(pattern) for pattern in (*IN_EVERY_PANE, *charts))
        return first_samples, every_pane, run.wait_for_screen(shows_diagnosis)


def measure(target: str, options: list[str], rounds: int) -> Line:
    """Start kvtop ``rounds`` times, and return the medians."""
    starts = [time_start(options) for _ in range(rounds)]
    first_samples, every_pane, diagnosis = map(statistics.median, zip(*starts, strict=True))
    return {
        "target": target,
        "first_samples": f"{first_samples:.1f} s",
        "data_in_every_pane": f"{every_pane:.1f} s",
        "first_diagnosis": f"{diagnosis:.1f} s",
    }


def measure_all(rounds: int) -> Iterator[Line]:
    """Yield a row for each target."""
    for target, pause in PAUSE_SECONDS.items():
        with running([sys.executable, "-c", PROGRAM, str(pause)]) as pid:
            yield measure(target, ["--attach", str(pid)], rounds)
    yield measure("the example cluster", [], rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    compile_kvtop()
    show("From the start of kvtop", measure_all(options.rounds), as_json=False)


if __name__ == "__main__":
    main()
