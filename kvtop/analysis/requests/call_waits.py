"""Links the waits of a request's thread to the outgoing calls that explain them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.requests.hand_overs import (
    MIN_IDLE_SHARE_OF_PARKED,
)
from kvtop.analysis.requests.observed import (
    MAX_REACTION_SECONDS,
    BatchIndex,
    most_overlapping,
    overlap,
)
from kvtop.analysis.requests.stages import (
    Phase,
    Stage,
)
from kvtop.analysis.requests.wait_chain import (
    Chain,
)
from kvtop.model.events import (
    Hop,
    KernelState,
    ObservedExchange,
    ThreadInterval,
    ThreadState,
)
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW

MAX_SECONDS_TO_NEAREST_CALL = 0.005
"""The largest time gap at which a short socket read is still matched to an outgoing call. The
tracer aggregates short waits, so their timestamps are only estimates."""
_MAX_SECONDS_TO_HANDLE_TIMEOUT = 0.01
"""The longest that a request takes to react when a call that it was waiting for times out."""


def awaited_call(index: BatchIndex, thread: int, wait: ThreadInterval) -> ObservedExchange | None:
    """Return the call whose response a blocked thread waits for, if there is one.

    The call must cover at least half of the wait. For a short read, a call nearby is enough,
    because the read's time is known only roughly.
    """

    def call_within(margin: float) -> ObservedExchange | None:
        calls = index.on_thread(thread, wait.start - margin, wait.end + margin, True)
        return most_overlapping(calls, wait.start, wait.end)

    call = call_within(0.0)
    if wait.seconds < MAX_SECONDS_TO_NEAREST_CALL and wait.is_reading:
        return call or call_within(MAX_SECONDS_TO_NEAREST_CALL)
    if call is None or overlap(call, wait.start, wait.end) < wait.seconds / 2:
        return None
    return call


def was_woken_by_poller(index: BatchIndex, wait: ThreadInterval) -> bool:
    """Return whether a futex wait was ended by a thread that was mostly in epoll meanwhile.

    Such a thread may merely be watching a socket for the waiting thread, and is then not the
    cause of the wait.
    """
    if not wait.is_on_futex or wait.seconds < MIN_SECONDS_TO_FOLLOW:
        return False
    meanwhile = index.intervals(wait.waker, wait.start, wait.end)
    polling_seconds = sum(
        interval.seconds for interval in meanwhile if interval.state is KernelState.EVENTS
    )
    return polling_seconds > wait.seconds / 2


def goes_on_waiting_after(
    index: BatchIndex,
    call: ObservedExchange,
    calls: Sequence[ObservedExchange],
    request: ObservedExchange,
) -> bool:
    """Return whether a Go request stays idle after a call ends.

    If so, the call was probably made by a background job. The result is False if the process's
    handlers are known to make their own calls, because the pause is then a backoff after a
    timeout.
    """
    if index.handlers_make_calls(call.pid):
        return False
    later = (other.began for other in calls if other.began >= call.ended)
    intervals = index.intervals(
        request.last_thread, call.ended, min(later, default=request.responded)
    )
    idle = filter(index.is_idle_in_go, intervals)
    return sum(interval.seconds for interval in idle) > _MAX_SECONDS_TO_HANDLE_TIMEOUT


def waited_for_connection_of(
    index: BatchIndex,
    ahead: ObservedExchange,
    call: ObservedExchange,
    request: ObservedExchange,
    since: float,
) -> bool:
    """Return whether ``call`` had to wait for the pooled connection used by the call ``ahead``.

    In an event loop, such a wait makes no system call, so it is inferred from two signs. First,
    ``request`` made no progress after ``since``, although the loop had idle time. Second,
    ``call`` was sent after the response to ``ahead`` was read, before the loop was idle again.
    """
    holder = index.request_of(ahead)
    if ahead.endpoint != call.endpoint or holder is request:
        return False
    if holder is None and index.is_unlinked(request, ahead):
        return False  # That call may be the request's own after all.
    if holder is not None and holder.read > since + MAX_REACTION_SECONDS:
        return False  # In a queue, a request that came later would not be ahead.
    if ahead.read - since < MAX_REACTION_SECONDS:
        return False
    if index.idles_after(ahead, until=call.connecting or call.began):
        return False
    intervals = index.intervals(call.first_thread, since, ahead.read)
    idle = sum(interval.seconds for interval in intervals if interval.awaits_events)
    return idle >= MIN_IDLE_SHARE_OF_PARKED * (ahead.read - since)


def charged_to_call(stages: list[Stage], chain: Chain, hop: Hop) -> list[Stage]:
    """Charge a caller's CPU time and run-queue delay to a repeated call, if they are mere overhead.

    An ORM that sends 100 queries computes a little for each. Fewer queries would save that time
    too. More CPU time than `MAX_REACTION_SECONDS` is real work, and stays the caller's.
    """

    def is_in(stage: Stage, *states: ThreadState) -> bool:
        is_own = stage.phase is chain.phase and stage.hops == chain.hops
        return is_own and stage.work.state in states

    cpu_seconds = sum(stage.seconds for stage in stages if is_in(stage, ThreadState.ON_CPU))
    if chain.phase.is_for_others or cpu_seconds > MAX_REACTION_SECONDS:
        return stages
    return [
        replace(stage, phase=Phase.BETWEEN_CALLS, hops=(*chain.hops, hop))
        if is_in(stage, ThreadState.ON_CPU, ThreadState.RUNNABLE)
        else stage
        for stage in stages
    ]
