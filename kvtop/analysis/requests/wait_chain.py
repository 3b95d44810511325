"""The path from a request to the thread that it waits for, and the stage that ends the path.

`attribution` extends a `Chain` for each call and each wait that it follows. Where it stops, the
chain and the last thread's interval make a `Stage`.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.observed import (
    BatchIndex,
)
from kvtop.analysis.requests.stages import (
    NO_THREAD,
    Phase,
    RequestThread,
    Stage,
    Work,
    measured_stage,
)
from kvtop.analysis.wall_time.wait_classifier import WaitEvidence, classify_wait
from kvtop.model.events import (
    Hop,
    KernelState,
    ObservedExchange,
    OnTimer,
    ThreadInterval,
    ThreadState,
)
from kvtop.model.events.exchanges import MAX_WAKERS, MIN_SECONDS_TO_FOLLOW


class Chain(Struct, frozen=True):
    """The path of calls and waits that leads from a request to the thread being examined.

    For example, the holder of a lock is reached in `Phase.BLOCKED`, with the request's thread in
    ``threads``. A called database is reached in `Phase.CALLING`, with one hop.
    """

    request: ObservedExchange
    """The request being explained. Inside a call, it is the request that the called server got."""
    phase: Phase = Phase.WORKING
    """The phase, such as working or queued, to assign to the time that is being explained."""
    occupied: RequestThread = NO_THREAD
    """The thread that the request is occupying. Its stack shows where the request waits."""
    hops: tuple[Hop, ...] = ()
    """The calls in progress that were made for the original request, outermost first."""
    other_hops: tuple[Hop, ...] = ()
    """The calls in progress that were made for other work, such as by the holder of a lock."""
    behind: str = ""
    """The route of another request that this request is waiting behind; empty if unknown."""
    threads: tuple[int, ...] = ()
    """The TIDs of the threads that wait for the examined thread, directly or not."""

    def waiting(self, phase: Phase, occupied: RequestThread = NO_THREAD) -> Chain:
        """Return the chain with a new phase, unless the request already waits behind other work.

        For example, a request that queues for a worker stays queued, even while that worker waits
        for a lock.
        """
        return self if self.phase.is_for_others else replace(self, phase=phase, occupied=occupied)

    def calling(self, hop: Hop, occupied: RequestThread) -> Chain:
        """Return the chain extended by an outgoing call to the server ``hop``."""
        if self.phase.is_for_others:
            return replace(self, other_hops=(*self.other_hops, hop))
        phase = Phase.CONNECTING if self.phase is Phase.CONNECTING else Phase.CALLING
        return replace(self, phase=phase, hops=(*self.hops, hop), occupied=occupied)


def follows_waker(chain: Chain, thread: int, wait: ThreadInterval) -> bool:
    """Return whether a wait is to be explained by the thread that ended it."""
    may_await_thread = wait.is_on_futex or wait.awaits_events or wait.state is KernelState.FILE_LOCK
    if not may_await_thread or wait.seconds < MIN_SECONDS_TO_FOLLOW:
        return False
    # The waker is unknown, or following it would go in a circle.
    if wait.waker in (0, thread, *chain.threads):
        return False
    return len(chain.threads) < MAX_WAKERS


def on_own_thread(chain: Chain, interval: ThreadInterval) -> Chain:
    """Return the chain with ``occupied`` set to the interval's thread.

    This applies only while the outermost request is working or sending its response. During a
    call or a wait for another thread, ``occupied`` remains the calling or waiting thread.
    """
    if chain.phase in (Phase.WORKING, Phase.SENDING):
        return replace(chain, occupied=RequestThread(interval.pid, interval.tid))
    return chain


def opaque_call(chain: Chain, hop: Hop, began: float, ended: float) -> Iterator[Stage]:
    """Yield a stage for the time in a call during which the called server is not followed."""
    if began < ended:
        work = Work(
            ThreadState.UPSTREAM,
            hop.server,
            hop.pid,
            behind=chain.behind,
            hops=chain.other_hops,
        )
        yield measured_stage(chain.phase, chain.hops, work, (began, ended), chain.occupied)


def stage_of(index: BatchIndex, chain: Chain, interval: ThreadInterval) -> Stage:
    """Return the stage for an interval of the thread at which a chain ends."""
    evidence = _evidence(index, chain, interval)
    state, phase = classify_wait(evidence), chain.phase
    if phase in (Phase.WORKING, Phase.SENDING):
        if state is ThreadState.UNOBSERVED:
            phase = Phase.UNKNOWN
        elif state is ThreadState.OUTPUT and interval.waits_on is None:
            phase = Phase.CLIENT
    work = Work(
        state,
        index.process_name(interval.pid or chain.request.pid),
        interval.pid or chain.request.pid,
        interval.tid,
        evidence.channel,
        index.thread_name(interval.tid) if chain.threads else "",
        chain.behind,
        chain.other_hops,
    )
    return measured_stage(phase, chain.hops, work, (interval.start, interval.end), chain.occupied)


def _evidence(index: BatchIndex, chain: Chain, wait: ThreadInterval) -> WaitEvidence:
    """Return what the trace shows of a wait. The `functions` module adds the stack later."""
    if index.is_idle_in_go(wait):
        return WaitEvidence(KernelState.OTHER)  # A goroutine's wait is not its thread's.
    if index.is_on_gil(wait):
        return WaitEvidence(KernelState.GIL)
    if wait.state is KernelState.MUTEX and not wait.is_on_futex:
        # Version 3.0 recorded such waits as MUTEX.
        return WaitEvidence(KernelState.UNINTERRUPTIBLE)
    if wait.waker in chain.threads:
        # The waker itself waits for this thread, so its wake-up only handed over a job.
        return WaitEvidence(wait.state, wait.waits_on)
    if wait.seconds < MIN_SECONDS_TO_FOLLOW or not (wait.is_on_futex or wait.awaits_events):
        # Short waits are added up, and such a sum may have lost its waker.
        return WaitEvidence(wait.state, wait.waits_on)
    end = index.last_part_of(wait)
    has_timed_out = not wait.waker and end is not None and _ended_by_timeout(end)
    return WaitEvidence(wait.state, wait.waits_on, waker=wait.waker, has_timed_out=has_timed_out)


def _ended_by_timeout(last_part: ThreadInterval) -> bool:
    """Return whether a wait timed out, given the last of the intervals that it was reported in.

    A timed futex wait without a waker is assumed to have timed out. That does not work for epoll,
    which a packet can also end without a waker, so there the timeout must have been observed.
    """
    if last_part.state is KernelState.FUTEX_TIMED:
        return not last_part.waker
    return isinstance(last_part.waits_on, OnTimer)
