"""Timers for the test programs: how long to run, and how long each part took."""

import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

START = time.monotonic()
END = START + float(sys.argv[1])
wall: Counter[str] = Counter()
cpu: Counter[str] = Counter()


def running() -> bool:
    """Return whether the duration given on the command line has not passed yet."""
    return time.monotonic() < END


@contextmanager
def part(name: str) -> Iterator[None]:
    """Add the time of the block to a named part. Times from several threads are summed."""
    began, computed = time.monotonic(), time.thread_time()
    try:
        yield
    finally:
        wall[name] += time.monotonic() - began
        cpu[name] += time.thread_time() - computed


def report(*more: str) -> None:
    """Print the seconds of each part and of the whole process."""
    told = [f"{name} {wall[name]:.1f} s (CPU {cpu[name]:.1f})" for name in wall]
    took = f"of {time.monotonic() - START:.1f} s (CPU {time.process_time():.1f})"
    print(", ".join([*told, *more]), took, flush=True)
