"""Rules for event loops, worker pools and timers: the ways in which a server schedules its work."""

from __future__ import annotations

from typing import Self

from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Evaluation
from kvtop.diagnosis.units import Unit

_USE_ASYNC = "move the call to a thread or process, or use its asynchronous version"


class SleepWait(FallbackRule, frozen=True):
    """A function sleeps although there is work to do, as in a retry or polling loop."""

    id = "sleep"
    kind = Kind.SLEEP

    def message(self) -> Message:
        return Message(recommendation="wait for the event itself, or shorten the delay")


class TaskWait(FallbackRule, frozen=True):
    """An event loop is idle while its requests wait for a timer or for another task."""

    id = "task-wait"
    kind = Kind.SLEEP

    def message(self) -> Message:
        return Message()


class SlowClientBlocksServer(FallbackRule, frozen=True):
    """A server waits for one client while the others queue."""

    id = "head-of-line-blocking"
    kind = Kind.QUEUE

    def message(self) -> Message:
        return Message(recommendation="serve clients concurrently, or close idle connections")


class EventLoopBlocked(BottleneckRule, frozen=True):
    """A blocking call on the thread of an event loop stalls all of its other tasks."""

    id = "event-loop-blocked"
    kind = Kind.EVENT_LOOP
    needs_counters = False
    is_symptom = True

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether an event loop is among the callers of the blocked function."""
        if not checks.holds("an event loop called the function", bottleneck.blocks_event_loop):
            return None
        return cls()

    def message(self) -> Message:
        return Message("The event loop is blocked", recommendation=_USE_ASYNC)


class WorkersBusy(BottleneckRule, frozen=True):
    """All workers are in blocking calls while more work waits for them."""

    id = "workers-busy"
    inherits_kind = True

    workers: int
    queued_requests: float
    """0 if work is known to wait, but not how much."""

    MIN_BLOCKED_SHARE = Above(
        0.8, Unit.SHARE, "Workers that are free more often could take more work."
    )
    MIN_QUEUED_REQUESTS = AtLeast(
        2, Unit.COUNT, "Polling can overcount the waiting requests by one."
    )
    MIN_DEMAND_PER_WORKER = AtLeast(
        1.5, Unit.RATIO, "In a large pool, two extra requests are within the noise."
    )
    MIN_UNREAD_REQUEST_SHARE = AtLeast(
        0.8, Unit.SHARE, "A server that keeps up has an empty queue at most polls."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the demand with the number of blocked workers."""
        if not checks.exists(bottleneck.function, "a function stands out"):
            return None
        in_event_loop = bottleneck.has_tasks or bottleneck.blocks_event_loop
        if not checks.holds("the workers are threads or processes", not in_event_loop):
            return None
        blocked_share = snapshot.program.share_of_thread_time(bottleneck.slices)
        if not checks.passes(cls.MIN_BLOCKED_SHARE, blocked_share):
            return None

        workers, demand = bottleneck.waiters, _concurrent_demand(snapshot)
        has_queue = checks.passes(cls.MIN_QUEUED_REQUESTS, demand - workers)
        if has_queue and checks.passes(cls.MIN_DEMAND_PER_WORKER, demand / workers):
            return cls(workers, demand - workers)
        if not cls._has_backlog(snapshot, bottleneck, checks):
            return None
        # One process may be the supervisor that hands out the jobs.
        all_blocked = workers >= len(snapshot.program.processes) - 1
        if not checks.holds("every worker process is blocked", all_blocked):
            return None
        return cls(workers, 0.0)

    @classmethod
    def _has_backlog(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> bool:
        program = snapshot.program
        if program.is_server:
            return checks.passes(cls.MIN_UNREAD_REQUEST_SHARE, program.unread_request_share)
        return checks.holds("it is the worker of a job queue", bottleneck.stack.in_worker)

    def message(self) -> Message:
        headline = f"All {self.workers} workers of the pool are busy"
        if self.workers == 1:
            headline = "The only worker handles one task at a time"
        detail = ""
        if self.queued_requests:
            detail = f"{self.queued_requests:.0f} more requests wait for a free thread."
        return Message(headline, detail, "add workers, or speed up what they wait for")


def _concurrent_demand(snapshot: Snapshot) -> float:
    """Return how many clients wait, or how many callers wait for a thread pool if that is more."""
    seconds = snapshot.program.seconds
    callers = (piece for piece in snapshot.breakdown.slices if piece.traits.awaits_thread)
    waiting_callers = sum(piece.task_count or piece.seconds / seconds for piece in callers)
    return max(snapshot.program.waiting_clients, waiting_callers)
