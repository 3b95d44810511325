"""Run many simulator seeds in parallel and print totals: ``python -m tests.sim --seeds 10000``."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.sim.runner import Failure, Report, simulate

_PROGRESS_EVERY = 500

Simulate = Callable[[int], Report]


def _report_or_error(simulate: Simulate, seed: int) -> Report | str:
    """Run one seed in a worker process. A failure is returned as text, which can be pickled."""
    try:
        return simulate(seed)
    except Failure as failure:
        return str(failure)


def _totals(report: Report) -> dict[str, int]:
    return {
        "events": report.events,
        "operations": report.operations,
        "unanswered": report.unanswered,
        "commits": report.commits,
        "terms": report.terms,
        "undecided histories": report.undecided,
    }


def main(arguments: list[str] | None = None, simulate: Simulate = simulate) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds (default 1000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="worker processes")
    options = parser.parse_args(arguments)
    seeds = range(options.first, options.first + options.seeds)
    totals: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    messages: Counter[str] = Counter()
    failures = 0
    started_at = time.monotonic()
    with ProcessPoolExecutor(options.jobs) as pool:
        results = pool.map(partial(_report_or_error, simulate), seeds, chunksize=8)
        for finished, result in enumerate(results, 1):
            if isinstance(result, Report):
                totals.update(_totals(result))
                faults += result.faults
                messages += result.messages
            else:
                failures += 1
                print(f"FAILED {result}", flush=True)
            if finished % _PROGRESS_EVERY == 0:
                print(f"{finished} of {len(seeds)} seeds, {failures} failed", flush=True)
    print(f"seeds {seeds.start}..{seeds.stop - 1} in {time.monotonic() - started_at:.0f} s")
    for title, counts in (("totals", totals), ("faults", faults), ("messages", messages)):
        print(f"{title}: " + ", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    print(f"failed: {failures}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
