"""Completes the marker of a crash from the life of its process.

The marker comes from a poll of /proc, which notices an exit late.
"""

from __future__ import annotations

from dataclasses import replace

from kvtop.events import Marker
from kvtop.state.run_state import RunState
from kvtop.state.threads import ObservedThread


def as_at_exit(state: RunState, marker: Marker) -> Marker:
    """Return a crash's marker with the time of the exit, if that was seen; any other unchanged."""
    main = _exited_main_thread(state, marker) if marker.signal else None
    if main is None:
        return marker
    # The main thread may have left before the others, with pthread_exit(3).
    threads = state.threads.processes[main.pid].threads.values()
    exited_at = max(thread.end for thread in threads if thread.end <= marker.time)
    return replace(marker, time=exited_at)


def _exited_main_thread(state: RunState, marker: Marker) -> ObservedThread | None:
    for pid, process in state.threads.processes.items():
        main = process.threads.get(pid)
        if main is None or main.end > marker.time:
            continue
        # A process that lived too briefly to be a target is labeled by its name.
        is_target = (marker.label, pid) in state.all_targets
        if is_target or marker.label == state.info.name_process(main.name, pid):
            return main
    return None
