"""Finds the sessions of a database that are idle in an old transaction.

Such a session keeps its locks, and the old versions of rows that other sessions must then skip.
Whether anybody suffers from that is not observed, so it is stated and is no warning.
"""

from __future__ import annotations

from itertools import takewhile

from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.searches.hangs import MIN_SECONDS
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import ProcessActivity


def idle_transactions(snapshot: Snapshot) -> str:
    """Return a sentence about those sessions; empty if there are none."""
    living = (each for each in snapshot.program.processes if each.pid not in snapshot.exited_pids)
    ages = {each.pid: age for each in living if (age := _idle_seconds(each)) >= MIN_SECONDS}
    if not ages:
        return ""
    oldest = max(ages, key=ages.__getitem__)
    if len(ages) == 1:
        sessions = f"The session with PID {oldest} has"
    else:
        sessions = f"{len(ages):,} sessions, such as PID {oldest}, have"
    return f"{sessions} been idle in a transaction for at least {int(min(ages.values()))} s."


def _idle_seconds(process: ProcessTotals) -> float:
    return sum(each.interval for each in takewhile(_was_idle, reversed(process.intervals)))


def _was_idle(reading: ProcessActivity) -> bool:
    # A session that has not run is still in the same transaction.
    return reading.is_idle_in_transaction and not any(each.cpu_seconds for each in reading.threads)
