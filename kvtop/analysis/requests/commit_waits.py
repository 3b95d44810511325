"""Finds the futexes on which MySQL and MariaDB wait while they commit.

A commit that waits for a group commit or a replica is woken by another session, and has a timeout.
So does a wait for a row lock. Only the stack tells the two apart.
"""

from __future__ import annotations

from kvtop.model.events import KernelState, OnFutex, RequestObservations
from kvtop.model.profile.request_labels import is_sql
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunState

_COMMIT_FUNCTION = "ha_commit_trans"


def commit_futexes(state: RunState, batch: RequestObservations) -> dict[int, set[int]]:
    """Return the addresses of a batch's timed waits that were sampled in a commit, by PID."""
    databases = {one.pid for one in batch.exchanges if not one.is_call and is_sql(one.name)}
    is_in_commit, futexes = state.table.cached(_is_in_commit), dict[int, set[int]]()
    for wait in batch.intervals:
        if wait.pid not in databases or wait.state is not KernelState.FUTEX_TIMED:
            continue
        if isinstance(wait.waits_on, OnFutex) and any(
            origin.tid == wait.tid and is_in_commit(stack)
            for ring in (state.wait_samples, state.upstream_samples)
            for origin, _, _, stack in ring.rows(wait.pid, wait.start, wait.end)
        ):
            futexes.setdefault(wait.pid, set()).add(wait.waits_on.address)
    return futexes


def _is_in_commit(table: StackTable, stack: int) -> bool:
    return any(frame.symbol == _COMMIT_FUNCTION for frame in table.resolved(stack))
