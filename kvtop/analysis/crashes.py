"""Corrects the time and the process name in the marker of a crash, for the diagnosis and reports.

The `Marker` of a crash comes from a poll of /proc, which notices an exit late, and misses an
execve(2) just before it. The recorded exits and renames of threads are more exact. If ``sh``
executes ``server``, which crashes at 4.1 s, a marker for ``sh(42)`` at 4.5 s becomes one for
``server(42)`` at 4.1 s.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.model.events import Marker
from kvtop.model.state.run_state import RunState, default_label
from kvtop.model.state.threads import ObservedThread
from kvtop.util.sanitize import safe_text


def as_at_exit(state: RunState, marker: Marker) -> Marker:
    """Return a crash's marker with the time and the name at the exit; any other unchanged."""
    main = _exited_main_thread(state, marker) if marker.signal else None
    if main is None:
        return marker
    # The main thread may have left before the others, with pthread_exit(3).
    threads = state.threads.processes[main.pid].threads.values()
    exited_at = max(thread.end for thread in threads if thread.end <= marker.time)
    label = marker.label
    # A thread has a command only if its execve(2) was seen.
    if main.command and main.name:
        label = default_label(safe_text(main.name), main.pid)
    text = marker.text.replace(marker.label, label, 1)
    return replace(marker, time=exited_at, label=label, text=text)


def _exited_main_thread(state: RunState, marker: Marker) -> ObservedThread | None:
    """Return the main thread of the process that a marker names, if it had exited by then."""
    for pid, process in state.threads.processes.items():
        main = process.threads.get(pid)
        if main is None or main.end > marker.time:
            continue
        # A process that lived too briefly to be a target is labeled by its name.
        is_target = (marker.label, pid) in state.all_targets
        if is_target or marker.label == default_label(main.name, pid):
            return main
    return None
