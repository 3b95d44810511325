"""Says what a thread's state means for a request that depends on the thread."""

from __future__ import annotations

from kvtop.events import Activity, KernelState, OnFile, OnFutex, ThreadInterval

_ACTIVITIES = {
    KernelState.RUNNING: Activity.ON_CPU,
    KernelState.RUNNABLE: Activity.RUNNABLE,
    KernelState.MUTEX: Activity.LOCK,
    KernelState.FUTEX: Activity.LOCK,
    KernelState.FUTEX_TIMED: Activity.LOCK,
    KernelState.SYNC: Activity.DISK,
    KernelState.DISK: Activity.DISK,
    KernelState.SLEEP: Activity.SLEEP,
    KernelState.FILE_LOCK: Activity.FILE_LOCK,
    KernelState.CHILD: Activity.CHILD,
    KernelState.PEER: Activity.READ,
    KernelState.PIPE: Activity.WRITE,
    KernelState.STOPPED: Activity.STOPPED,
    KernelState.UNOBSERVED: Activity.UNKNOWN,
}


def activity_of(interval: ThreadInterval) -> Activity:
    """Return the activity of a step that consists of this interval."""
    state, waits_on = interval.state, interval.waits_on
    if state is KernelState.MUTEX and not isinstance(waits_on, OnFutex):
        return Activity.KERNEL
    if state in _ACTIVITIES:
        return _ACTIVITIES[state]
    is_event_loop = state is KernelState.POLL and isinstance(waits_on, OnFile)
    return Activity.PARKED if waits_on is None or is_event_loop else Activity.READ
