"""The rule for garbage collection."""

from __future__ import annotations

from typing import Self

from kvtop.analysis.native_work import GARBAGE_COLLECTION, share_of
from kvtop.analysis.wall_time.thread_state import MIN_BUSY_SHARE
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.runtime_frames import COLLECTOR_THREADS


class GarbageCollection(BottleneckRule, frozen=True):
    """The garbage collector of Python, Java, Node.js, Go or .NET uses much of the CPU time.

    It explains lock waits too: application threads block while the collector stops the world.
    """

    id = "garbage-collection"
    kind = Kind.GC

    cpu_share: float

    MIN_CPU_SHARE = AtLeast(
        0.3, Unit.SHARE, "Healthy programs that allocate a lot spend up to a quarter on it."
    )
    MIN_CORES_TO_EXPLAIN_LOCK_WAITS = AtLeast(
        MIN_BUSY_SHARE, Unit.CORES, "In a process that hardly runs, pauses are too short to matter."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the collector by its threads and by its functions, and take the larger share."""
        program = bottleneck.program
        is_lock_wait, cores = bottleneck.state is ThreadState.LOCK, program.cpu_cores
        if is_lock_wait and not checks.passes(cls.MIN_CORES_TO_EXPLAIN_LOCK_WAITS, cores):
            return None
        share = max(
            program.cpu_share_of_threads(COLLECTOR_THREADS),
            share_of(snapshot.profile, GARBAGE_COLLECTION),
        )
        if not checks.passes(cls.MIN_CPU_SHARE, share):
            return None
        return cls(share)

    def message(self) -> Message:
        return Message(
            f"Garbage collection uses {percent(self.cpu_share)} of CPU time",
            recommendation="allocate or retain fewer objects, or collect less often",
        )
