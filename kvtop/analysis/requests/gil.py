"""Finds the futexes of Python's global interpreter lock (GIL).

A thread waits for the GIL for 5 ms at a time, so to the tracer each attempt is a wait that times
out. The runtime sampler knows the lock's addresses, and reports them with the waits that it sees.
"""

from __future__ import annotations

from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import KernelState, OnFutex, Precision, RequestObservations
from kvtop.model.state.run_state import RunState

_SECONDS_OF_EVIDENCE = 10.0
"""Seconds before and after a batch of requests in which sampled waits are searched."""


def gil_futexes(state: RunState, batch: RequestObservations) -> dict[int, set[int]]:
    """Return the known futex addresses of the GIL for each Python process of a batch, by PID."""
    times = batch.time - _SECONDS_OF_EVIDENCE, batch.time + _SECONDS_OF_EVIDENCE
    pids = {wait.pid for wait in batch.intervals if wait.state is KernelState.FUTEX_TIMED}
    return {
        process.pid: {
            wait.waits_on.address
            for thread in (process.others, *process.threads_between(*times))
            for wait in thread.overlapping(Precision.SAMPLED, *times)
            if wait.state is KernelState.GIL and isinstance(wait.waits_on, OnFutex)
        }
        for process in filter(None, map(state.threads.processes.get, pids))
        if KernelState.GIL in process.last_in and _runs_python(state, process.pid, *times)
    }


def _runs_python(state: RunState, pid: int, start: float, end: float) -> bool:
    """Tell Python from Ruby, whose threads also sleep on the futex of their interpreter lock."""
    traits = timeline_of(state).traits
    rows = state.runtime_samples.rows(pid, start, end)
    return any(traits(stack).hides_builtins for _, _, _, stack in rows)
