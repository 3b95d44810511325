"""Decides which processes need which collectors."""

from __future__ import annotations

from kvtop.collectors.perf.go_callers import runs_go
from kvtop.linux.procfs import MAX_DESCRIPTORS, descriptors, live_task, proc_link
from kvtop.model.events import KernelState
from kvtop.model.state.run_state import RunState

_RECENT_SECONDS = 3.0


def pids_with_event_loop(state: RunState) -> list[int]:
    """Return the targets with a thread in epoll. Their tasks may be waiting for something else."""
    return [
        target.pid
        for target in state.targets.values()
        if state.threads.was_seen_in(target.pid, KernelState.EVENTS, _RECENT_SECONDS)
    ]


def may_have_tasks(pid: int) -> bool:
    """Return whether a process runs Go or has an event loop, even a blocked one, right now."""
    task = live_task(pid)
    files = (proc_link(f"{task}/fd/{each}") for each in descriptors(task, MAX_DESCRIPTORS) or ())
    return "anon_inode:[eventpoll]" in files or runs_go((pid,))
