"""What the figures so far say about how to measure on: is CPU time short, and whose waits
should be known?"""

from __future__ import annotations

import time
from itertools import takewhile

from kvtop.events import ThreadActivity, WaitChannel
from kvtop.state.run_state import RunState

_SECONDS_TO_JUDGE_CPU, _MIN_CPUS_WANTED, _MIN_SHARE_QUEUED = 5.0, 0.5, 0.2
_WAITS_OF_INTEREST = frozenset(WaitChannel) - {
    WaitChannel.RUNNING,
    WaitChannel.EVENTS,
    WaitChannel.OTHER,
}
"""Waits whose callers should be known."""


def is_cpu_contended(state: RunState) -> bool:
    """Whether the targets lately waited for a CPU for much of the time that they could run."""
    activity, since = state.activity, time.monotonic() - _SECONDS_TO_JUDGE_CPU
    if not activity.machine or activity.machine[0].time > since:
        return False
    threads = [
        thread
        for intervals in activity.processes.values()
        for interval in takewhile(lambda interval: interval.time > since, reversed(intervals))
        for thread in interval.threads
    ]
    queued = sum(thread.run_queue_seconds for thread in threads)
    wanted = queued + sum(thread.cpu_seconds for thread in threads)
    has_work = wanted >= _MIN_CPUS_WANTED * _SECONDS_TO_JUDGE_CPU
    return has_work and queued >= _MIN_SHARE_QUEUED * wanted


def waiting_processes(state: RunState) -> list[int]:
    """The processes whose threads run now and then, and do not only wait for events."""
    return [
        pid
        for pid in state.activity.processes
        if any(
            one.timeslices and _WAITS_OF_INTEREST & dict(one.wait_channels).keys()
            for one in _threads(state, pid)
        )
    ]


def processes_with_loop(state: RunState) -> list[int]:
    """The targets in which a thread waits for events: their tasks may wait for something else."""
    pids = (target.pid for target in state.targets.values())
    return [
        pid
        for pid in pids
        if any(WaitChannel.EVENTS in dict(one.wait_channels) for one in _threads(state, pid))
    ]


def _threads(state: RunState, pid: int) -> list[ThreadActivity]:
    """Of the last seconds."""
    intervals = list(state.activity.processes.get(pid, ()))[-3:]
    return [thread for interval in intervals for thread in interval.threads]
