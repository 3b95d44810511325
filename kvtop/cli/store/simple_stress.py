"""``kvtop simple-stress``: a load that needs no cluster: numbers, memory and strings.

One operation is 1,000 products of random numbers, a list of 1,000 random integers, two strings
joined and searched, and a sleep of 10 us. Each worker is a process, so that they run at once.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import signal
import time

from kvtop.config.values import integer
from kvtop.workload.process import die_with_parent


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = "Use the CPU and memory with random numbers, lists and strings."
    add = parser.add_argument
    add("--threads", type=integer(1, 1024), default=4, metavar="N", help="number of workers (4)")
    add(
        "--operations",
        type=integer(1, 1_000_000_000),
        default=1000,
        metavar="N",
        help="operations per worker (1000)",
    )
    add("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    workers = arguments.threads
    context = multiprocessing.get_context("fork")
    with context.Pool(workers, _end_with_parent, (os.getpid(),)) as pool:
        began = time.monotonic()
        seconds = pool.map(_work, [arguments.operations] * workers, chunksize=1)
        elapsed = time.monotonic() - began
    operations = workers * arguments.operations
    result = {
        "threads": workers,
        "operations": operations,
        "seconds": elapsed,
        "operations_per_second": operations / elapsed,
        "slowest_worker_seconds": max(seconds),
    }
    if arguments.json:
        print(json.dumps(result))
    else:
        rate = result["operations_per_second"]
        print(f"{operations} operations of {workers} workers in {elapsed:.2f} s: {rate:,.0f}/s")
    return 0


def _end_with_parent(parent: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent(parent)


def _work(operations: int) -> float:
    """Carry out random operations; returns the seconds that they took."""
    began = time.monotonic()
    for number in range(operations):
        random_operation(number)
    return time.monotonic() - began


def random_operation(number: int) -> int:
    total = multiply_random_numbers() + len(fill_random_list())
    total += join_and_search(f"key_{number}", f"value_{random.random()}")
    time.sleep(10e-6)
    return total


def multiply_random_numbers(count: int = 1000) -> int:
    draw = random.random
    return int(sum(draw() * draw() for _ in range(count)))


def fill_random_list(count: int = 1000) -> list[int]:
    return sorted(int(random.random() * 1_000_000) for _ in range(count))


def join_and_search(left: str, right: str) -> int:
    return f"{left}:{right}".find(right)
