"""Says what a thread's state means for a request that depends on the thread."""

from __future__ import annotations

from kvtop.model.events import (
    KernelState,
    OnFile,
    OnFutex,
    StepState,
    ThreadInterval,
    ThreadState,
)

_ACTIVITIES: dict[KernelState, StepState] = {
    KernelState.RUNNING: ThreadState.ON_CPU,
    KernelState.RUNNABLE: ThreadState.RUNNABLE,
    KernelState.MUTEX: ThreadState.LOCK,
    KernelState.FUTEX: ThreadState.LOCK,
    KernelState.FUTEX_TIMED: ThreadState.LOCK,
    KernelState.SYNC: ThreadState.DISK,
    KernelState.DISK: ThreadState.DISK,
    KernelState.SLEEP: ThreadState.SLEEP,
    KernelState.FILE_LOCK: ThreadState.FILE_LOCK,
    KernelState.TRANSACTION: ThreadState.TRANSACTION,
    KernelState.CHILD: ThreadState.CHILD,
    KernelState.PEER: ThreadState.INPUT,
    KernelState.PIPE: ThreadState.OUTPUT,
    KernelState.STOPPED: ThreadState.STOPPED,
    KernelState.UNOBSERVED: ThreadState.UNOBSERVED,
}


def activity_of(interval: ThreadInterval) -> StepState:
    """Return the activity of a step that consists of this interval."""
    state, waits_on = interval.state, interval.waits_on
    if state is KernelState.MUTEX and not isinstance(waits_on, OnFutex):
        return ThreadState.KERNEL
    if state in _ACTIVITIES:
        return _ACTIVITIES[state]
    is_event_loop = state is KernelState.POLL and isinstance(waits_on, OnFile)
    return ThreadState.IDLE if waits_on is None or is_event_loop else ThreadState.INPUT
