"""Rules for threads that wait for each other."""

from __future__ import annotations

import re
from typing import Self

from kvtop.analysis.wall_time.slices import Slice, majority, waiter_count
from kvtop.analysis.wall_time.sqlite_backoff import is_sqlite_backoff
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.advice import COMMIT_SOONER
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation
from kvtop.diagnosis.units import Unit
from kvtop.model.events import ThreadState

_AVOID_GIL = "move CPU-bound work from threads to processes"


class LockContention(FallbackRule, frozen=True):
    """Threads or tasks wait for a mutex or a semaphore."""

    id = "lock-contention"
    kind = Kind.LOCK

    def message(self) -> Message:
        return Message(
            recommendation="hold the lock for less time, or give each thread its own data"
        )


class PoolExhausted(FallbackRule, frozen=True):
    """Threads or tasks wait for a free connection of a pool."""

    id = "pool-exhausted"
    kind = Kind.LOCK

    def message(self) -> Message:
        return Message(
            recommendation="return connections before doing other work, or enlarge the pool"
        )


class FileLockWait(FallbackRule, frozen=True):
    """A thread waits for a file lock."""

    id = "file-lock"
    kind = Kind.LOCK

    def message(self) -> Message:
        return Message(recommendation="make the holder release the lock sooner")


class QueueFull(FallbackRule, frozen=True):
    """A producer waits for space in a bounded queue."""

    id = "queue-full"
    kind = Kind.OUTPUT

    def message(self) -> Message:
        return Message(recommendation="speed up the queue's consumer, or add consumers")


class ThreadWait(FallbackRule, frozen=True):
    """A request handler waits on a condition until another thread has done its part."""

    id = "thread-wait"
    kind = Kind.LOCK

    def message(self) -> Message:
        return Message(recommendation="have that thread take up the work at once")


class GilWait(FallbackRule, frozen=True):
    """A function waits for the global interpreter lock of Python or Ruby."""

    id = "gil-wait"
    kind = Kind.GIL

    def message(self) -> Message:
        return Message(recommendation=_AVOID_GIL)


class GilContention(BottleneckRule, frozen=True):
    """A CPU-bound function holds the global interpreter lock while other threads need it."""

    id = "gil-contention"
    kind = Kind.GIL

    threads: int

    MIN_THREADS = AtLeast(2, Unit.COUNT, "A single waiter is often just a timer or logging thread.")
    MIN_WAIT_SHARE = AtLeast(0.1, Unit.SHARE, "With a GIL, every threaded program waits briefly.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure how long other threads wait for the GIL."""
        if not checks.exists(bottleneck.function, "a function stands out"):
            return None
        waits = [piece for piece in snapshot.work if piece.state is ThreadState.GIL]
        threads = waiter_count(waits) if waits else 0
        if not checks.passes(cls.MIN_THREADS, threads):
            return None
        share = snapshot.program.share_of_thread_time(waits)
        if not checks.passes(cls.MIN_WAIT_SHARE, share):
            return None
        return cls(threads)

    def message(self) -> Message:
        return Message(
            f"GIL contention: {self.threads} threads wait for the GIL",
            recommendation=_AVOID_GIL,
        )


class SqliteBusy(BottleneckRule, frozen=True):
    """A database call sleeps, as SQLite's busy handler does while the database is locked."""

    id = "sqlite-busy"
    kind = Kind.LOCK
    needs_counters = False

    DATABASE_CALL = re.compile(r"\.(execute\w*|commit)\b")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the sleep happens inside a DB-API call, or has SQLite's durations."""

        def is_in_database(piece: Slice) -> bool:
            return piece.traits.in_library and any(
                map(cls.DATABASE_CALL.search, piece.traits.calls)
            )

        slices = bottleneck.slices
        is_busy_handler = majority(slices, is_in_database) or is_sqlite_backoff(slices)
        if not checks.holds("the sleep is inside execute() or commit()", is_busy_handler):
            return None
        return cls()

    def message(self) -> Message:
        return Message(
            "A database call sleeps while the database is locked", recommendation=COMMIT_SOONER
        )
