"""The rules for garbage collection."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import dropwhile
from typing import Self

from kvtop.analysis.native_work import GARBAGE_COLLECTION, share_of
from kvtop.analysis.runtime_threads import OWN_THREADS
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import Slice
from kvtop.analysis.wall_time.thread_state import MIN_BUSY_SHARE
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, ProcessRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.runtime_frames import COLLECTOR_THREADS
from kvtop.util.formatting import rounded_number, size_text

COST_OF_FULL_HEAP = 3.0
"""It outranks any slow route or hot function, even one that is shown already: it causes them."""


class GarbageCollection(BottleneckRule, frozen=True):
    """The garbage collector of Python, Java, Node.js, Go or .NET uses much of the CPU time.

    It explains lock waits too: application threads block while the collector stops the world.
    """

    id = "garbage-collection"
    kind = Kind.GC
    slows_every_request = True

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
        is_victim = is_lock_wait and not _asks_for_collection(snapshot, bottleneck.slices)
        if is_victim and not checks.passes(cls.MIN_CORES_TO_EXPLAIN_LOCK_WAITS, cores):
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


class HeapFull(ProcessRule, frozen=True):
    """The old generation of a JVM stays nearly full, although full collections keep running.

    It needs the JVM's performance counters, and the G1, Serial or Parallel collector.
    """

    id = "heap-full"
    kind = Kind.GC
    incidental = ("full_collections_per_second",)

    pid: int
    used_share: float
    """The least of the old generation that was seen in use."""
    max_old_bytes: int
    pause_share: float
    full_collections_per_second: float

    MIN_FULL_COLLECTIONS = AtLeast(
        2, Unit.COUNT, "Any old generation is full before a collection, which may still be running."
    )
    MIN_USED_SHARE = AtLeast(
        0.8, Unit.SHARE, "The rest must take whatever survives in the young generation."
    )
    MIN_PAUSE_SHARE = AtLeast(
        GarbageCollection.MIN_CPU_SHARE.limit, Unit.SHARE, "A heap may be tight and yet work well."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the old generation from the first full collection on, and the pauses."""
        heaps = [interval.heap for interval in process.intervals if interval.heap]
        collections = sum(heap.full_collections for heap in heaps)
        if not checks.passes(cls.MIN_FULL_COLLECTIONS, collections):
            return None
        if not checks.holds("a lack of space causes them", any(h.lacks_space for h in heaps)):
            return None
        since_first = dropwhile(lambda heap: not heap.full_collections, heaps)
        used_share = min(ratio(heap.old_bytes, heap.max_old_bytes) for heap in since_first)
        if not checks.passes(cls.MIN_USED_SHARE, used_share):
            return None
        seconds = process.total(lambda interval: interval.interval if interval.heap else None)
        # A pause counts when it ends, so the first one may have begun before the range.
        pause_share = min(1.0, ratio(sum(heap.pause_seconds for heap in heaps), seconds))
        route = snapshot.slow_route
        delays = route is not None and route.waits_for_collector
        is_felt = checks.holds("slow requests wait for the collector", delays)
        if not is_felt and not checks.passes(cls.MIN_PAUSE_SHARE, pause_share):
            return None
        limit = heaps[-1].max_old_bytes
        return cls(process.pid, used_share, limit, pause_share, ratio(collections, seconds))

    @property
    def cost(self) -> float:
        """Every thread stands still during the pauses."""
        return COST_OF_FULL_HEAP

    def message(self) -> Message:
        return Message(
            f"The Java heap is full ({percent(self.used_share)} in use), "
            f"and GC pauses take {percent(self.pause_share)} of the time",
            f"The old generation ({size_text(self.max_old_bytes)}) stays that full despite "
            f"{rounded_number(self.full_collections_per_second)} full collections per second.",
            f"raise -Xmx, or see what keeps the objects: jcmd {self.pid} GC.heap_dump FILE",
        )

    def message_beside_route(self) -> Message:
        """Leave room for the route and the server in the headline."""
        message = self.message()
        pauses = f"GC pauses take {percent(self.pause_share)} of the time."
        headline = f"The heap is full ({percent(self.used_share)} in use)"
        return Message(headline, f"{pauses} {message.detail}", message.recommendation)


def _asks_for_collection(snapshot: Snapshot, slices: Iterable[Slice]) -> bool:
    """Return whether a thread waits in a call such as ``System.gc``."""
    table, stacks = snapshot.profile.table, {piece.stack for piece in slices}
    leaves = [leaf for stack in stacks if stack is not None for leaf in table.frames(stack)[-1:]]
    calls = [threads.requested_by for threads in OWN_THREADS.values()]
    return any(table.frame(leaf) in call for leaf in leaves for call in calls)
