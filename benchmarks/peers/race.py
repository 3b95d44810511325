"""Times a command of kvtop and another tool's command that does the same job."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.peers.rows import Quantity, compare
from benchmarks.tables import Line

TIME = Quantity("time", "{:.3g} s")
MEMORY = Quantity("peak memory", "{:,.0f} MiB")
MAX_SECONDS_PER_ROW = 20.0
"""No further round starts after this time. Runs that are so long vary little."""
_CHECKED_BYTES = 1 << 20


class Contender(NamedTuple):
    """A tool's name, its command, and a regex that the start of its output matches on success."""

    name: str
    command: Sequence[str | Path]
    result: str = ""


class _Cost(NamedTuple):
    seconds: float
    mebibytes: float


def race(
    case: str, ours: Contender, peer: Contender, rounds: int, shows_memory: bool = False
) -> Line:
    """Return a row with the median times of both commands, which take turns.

    The peak memory is that of the largest process. Linux starts that figure at the size of this
    process, so show it only for commands that need more.
    """
    turns = [(ours, our_costs := list[_Cost]()), (peer, their_costs := list[_Cost]())]
    deadline = time.monotonic() + MAX_SECONDS_PER_ROW
    for _ in range(rounds):
        for contender, costs in turns:
            costs.append(_run(contender))
        turns.reverse()
        if time.monotonic() > deadline:
            break
    quantities = (TIME, MEMORY) if shows_memory else (TIME,)

    def medians(costs: list[_Cost]) -> list[float]:
        return [median(values) for values in zip(*costs, strict=True)][: len(quantities)]

    return compare(case, quantities, medians(our_costs), peer.name, medians(their_costs))


def _run(contender: Contender) -> _Cost:
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        started_at = time.monotonic()
        process = subprocess.Popen(
            contender.command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors
        )
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.monotonic() - started_at
        process.returncode = os.waitstatus_to_exitcode(status)
        printed, problems = (
            os.pread(file.fileno(), _CHECKED_BYTES, 0).decode(errors="replace")
            for file in (output, errors)
        )
    if process.returncode or not re.search(contender.result, printed):
        raise SystemExit(f"{contender.name} gave no result:\n{problems[-2000:]}")
    return _Cost(seconds, usage.ru_maxrss / 1024)
