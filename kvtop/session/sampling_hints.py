"""Derives from recent measurements which processes need which collectors."""

from __future__ import annotations

import time
from itertools import takewhile

from kvtop.events import KernelState
from kvtop.state.run_state import RunState

_CONTENTION_WINDOW_SECONDS = 5.0
_MIN_CORES_WANTED = 0.5
"""Targets that want less CPU than this do not miss what kvtop takes."""
_MIN_RUN_QUEUE_SHARE = 0.2
"""The CPUs are contended if the targets queue for this much of the time that they want to run."""


_RECENT_SECONDS = 3.0


def is_cpu_contended(state: RunState) -> bool:
    """Return whether the targets have recently spent much of their time waiting for a CPU."""
    since = time.monotonic() - _CONTENTION_WINDOW_SECONDS
    host_intervals = state.activity.machine
    if not host_intervals or host_intervals[0].time > since:
        return False
    threads = [
        thread
        for intervals in state.activity.processes.values()
        for interval in takewhile(lambda interval: interval.time > since, reversed(intervals))
        for thread in interval.threads
    ]
    queued_seconds = sum(thread.run_queue_seconds for thread in threads)
    wanted_seconds = queued_seconds + sum(thread.cpu_seconds for thread in threads)
    if wanted_seconds < _MIN_CORES_WANTED * _CONTENTION_WINDOW_SECONDS:
        return False
    return queued_seconds >= _MIN_RUN_QUEUE_SHARE * wanted_seconds


def pids_with_event_loop(state: RunState) -> list[int]:
    """Return the targets with a thread in epoll. Their tasks may be waiting for something else."""
    return [
        target.pid
        for target in state.targets.values()
        if state.threads.was_seen_in(target.pid, KernelState.EVENTS, _RECENT_SECONDS)
    ]
