"""Derives from recent measurements which processes need which collectors."""

from __future__ import annotations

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
