"""The rule for a process whose memory keeps growing."""

from __future__ import annotations

from math import inf
from typing import Self

from kvtop.analysis.memory_trend import PARTS, MemoryTrend, memory_trend
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, Message
from kvtop.diagnosis.messages.phrases import join_sentences, rough_span
from kvtop.diagnosis.messages.services import rate_text
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import ProcessRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, AtMost, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.model.events import ContainerGrowth, MemoryLimit, ObjectGrowth, ThreadState
from kvtop.model.profile.languages import LANGUAGES, NO_LANGUAGE, language_run_by
from kvtop.util.formatting import rounded_number, significant, size_text

MIN_EXPLAINED_SHARE = 0.5
"""Of the growth. Sizes are estimates, and the counts include the garbage of their moment."""
MIN_SHARE_OF_HOLDER = 0.25
"""Of the counted growth. Only the first objects of one entry are measured."""
MIN_SLEEP_SHARE_IF_PACED = 0.1
"""Less may be a pause before a retry."""
MAX_NAMED_TYPES = 3
URGENT_SECONDS = 60.0
"""A program that runs out of memory this soon has no worse problem."""
COST_IF_URGENT = 1.3
"""It outranks a function that has all of the time, even if that one is shown already."""
COST_OF_FUTURE_PROBLEM = 0.01
"""Less than the smallest share of time that is reported."""
_MEMORY_LIMITS = {
    MemoryLimit.HOST: "the host's free memory",
    MemoryLimit.CGROUP: "its cgroup's limit",
    MemoryLimit.ADDRESS_SPACE: "its RLIMIT_AS",
}
_PLAIN_TYPES = "str", "bytes", "int", "float", "tuple", "list", "dict"
"""Any code makes these, so another type says more about a leak."""
_CONTAINER_KINDS = {"functools._lru_cache_wrapper": "lru_cache"}


class MemoryGrowth(ProcessRule, frozen=True):
    """The private resident memory of a process grows steadily.

    Mapped files, shared memory and temporary spikes do not count. The time left is until the
    nearest of the cgroup's limit, RLIMIT_AS and the host's available memory. The objects of
    CPython 3.11 to 3.14 are counted, and a cache that only fills up to its limit is no leak. No
    function is named, because the one that allocates need not be what keeps the memory.
    """

    id = "memory-growth"
    kind = Kind.MEMORY
    measures_growth = True
    view = View.TIMELINE
    incidental = ("heap_share", "is_paced")

    rss: int
    growth_per_second: float
    seconds_left: float | None = None
    """The time until `limit` at this rate; None if it is unknown, or the process has exited."""
    limit: MemoryLimit = MemoryLimit.HOST
    is_server: bool = False
    language: str = ""
    heap_share: float | None = None
    """How much of the growth is in malloc's main heap. The rest is in anonymous mappings."""
    objects: ObjectGrowth | None = None
    is_paced: bool = False
    """Whether its busiest thread sleeps by its own choice, so that its speed is no concern."""

    MIN_GROWTH = AtLeast(1e6, Unit.BYTES_PER_SECOND, "Caches and fragmentation grow more slowly.")
    MIN_GROWTH_SHARE_OF_RSS = AtLeast(
        0.3, Unit.SHARE, "A large heap varies by many megabytes without leaking."
    )
    FAST_GROWTH = AtLeast(
        5e6, Unit.BYTES_PER_SECOND, "This is 18 GB an hour. A server needs twice as much."
    )
    MIN_SHARE_IN_SLOWEST_QUARTER = AtLeast(
        0.35, Unit.SHARE, "Growth that levels off is warm-up, and a single step is one allocation."
    )
    MAX_DROP_SHARE = AtMost(
        0.5, Unit.SHARE, "A garbage collector gives back most of what the heap has grown."
    )
    MIN_SECONDS = Above(10, Unit.SECONDS, "Every program grows while it starts.")
    MIN_SECONDS_OF_SLOW_GROWTH = Above(
        25, Unit.SECONDS, "A server under new load fills its caches and pools for a while."
    )
    MIN_SECONDS_IF_EXITED = Above(
        25, Unit.SECONDS, "A short command builds its data, and then it exits."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the sustained growth of the resident set size."""
        profile = snapshot.other_event.native if snapshot.other_event else snapshot.profile
        fills_heap = any(language_run_by(name).native.fills_heap for name in profile.objects)
        if not checks.holds("it has no heap that fills up first, as a JVM has", not fills_heap):
            return None
        points = [
            (each.time, each.memory.lowest_rss or each.memory.rss) for each in process.intervals
        ]
        trend, rss = memory_trend(points), process.intervals[-1].memory.rss
        growth = trend.bytes_per_second
        has_exited = process.pid in snapshot.exited_pids
        if not cls.is_steady(trend, checks):
            return None
        if has_exited and not checks.passes(cls.MIN_SECONDS_IF_EXITED, process.seconds):
            return None

        seconds_left, limit = None, MemoryLimit.HOST
        for interval in process.intervals:
            if interval.memory.headroom is not None and not has_exited:
                seconds_left = interval.memory.headroom / growth
                limit = interval.memory.nearest_limit
        found = cls(
            rss,
            growth,
            seconds_left,
            limit,
            process.is_server,
            language=_language(snapshot, process.pid),
            heap_share=_heap_share(process, growth),
            objects=snapshot.object_growth.get(process.pid),
            is_paced=_is_paced(snapshot, process),
        )
        # A container that was seen to grow is no variation of the heap, however large that is.
        has_holder = found.is_explained and bool(found.holders)
        varying = 0 if has_holder else rss
        if not cls.is_significant(growth, varying, process.seconds, process.is_server, checks):
            return None
        is_unbounded = checks.holds("no cache with a limit explains it", not found.is_bounded)
        return found if is_unbounded else None

    @classmethod
    def is_steady(cls, trend: MemoryTrend, checks: Evaluation) -> bool:
        """Return whether memory grows all the time, and is not given back."""
        if not checks.passes(cls.MIN_GROWTH, trend.bytes_per_second):
            return False
        slowest_share = trend.slowest_bytes_per_second / trend.bytes_per_second
        if not checks.passes(cls.MIN_SHARE_IN_SLOWEST_QUARTER, slowest_share):
            return False
        return checks.passes(cls.MAX_DROP_SHARE, trend.largest_drop_share)

    @classmethod
    def is_significant(
        cls, growth: float, rss: int, seconds: float, is_server: bool, checks: Evaluation
    ) -> bool:
        """Return whether steady growth is fast enough for how long it has been watched.

        ``rss`` is the bytes whose ups and downs could account for it.
        """
        fast_growth = cls.FAST_GROWTH.scaled(2) if is_server else cls.FAST_GROWTH
        if checks.passes(fast_growth, growth):
            return checks.passes(cls.MIN_SECONDS, seconds)
        if not checks.passes(cls.MIN_GROWTH_SHARE_OF_RSS, ratio(growth * seconds, rss)):
            return False
        return checks.passes(cls.MIN_SECONDS_OF_SLOW_GROWTH, seconds)

    @property
    def cost(self) -> float:
        """A leak is a future problem, so it yields to any cause of slowness now.

        It leads if memory is about to run out or the program is in no hurry, except in a server,
        whose clients come first.
        """
        if self.is_server or self.seconds_left is None:
            return COST_OF_FUTURE_PROBLEM
        return COST_IF_URGENT if self.is_paced else self.cost_with(self.seconds_left)

    @staticmethod
    def cost_with(seconds_left: float) -> float:
        """Return the cost of a leak that uses up the memory in this time."""
        return COST_IF_URGENT if seconds_left < URGENT_SECONDS else COST_OF_FUTURE_PROBLEM

    @property
    def counted_per_second(self) -> float:
        """The bytes that the objects explain. Those in containers may be the counted ones."""
        if self.objects is None:
            return 0.0
        in_containers = sum(each.bytes_per_second for each in self.objects.containers)
        return max(self.objects.bytes_per_second, in_containers)

    @property
    def is_explained(self) -> bool:
        """Whether the counted objects are most of the growth."""
        return self.counted_per_second >= MIN_EXPLAINED_SHARE * self.growth_per_second

    @property
    def holders(self) -> list[ContainerGrowth]:
        """The containers that gain a good part of the counted bytes."""
        containers = self.objects.containers if self.objects else ()
        least = MIN_SHARE_OF_HOLDER * min(self.counted_per_second, self.growth_per_second)
        return [each for each in containers if each.bytes_per_second >= least]

    @property
    def is_bounded(self) -> bool:
        """Whether what grows will reach its own limit before the memory runs out."""
        seconds = self.seconds_left or inf
        return (
            self.is_explained
            and bool(self.holders)
            and all(
                each.max_length is not None
                and each.max_length < each.length + each.per_second * seconds
                for each in self.holders
            )
        )

    def message(self) -> Message:
        growth = f"Memory grows by {rate_text(self.growth_per_second)}"
        if self.seconds_left is not None:
            growth += f": {_MEMORY_LIMITS[self.limit]} lasts about {rough_span(self.seconds_left)}"
        size = f"RSS has reached {size_text(self.rss)}, which may be a leak."
        tool = LANGUAGES.get(self.language, NO_LANGUAGE).advice.finding_leaks
        clauses = self._growing_objects()
        if self.is_explained and clauses:
            name = self.holders[0].name if self.holders else ""
            advice = f"if {name} has no limit, remove its old entries" if name else tool
            headline, *others = clauses
            if name and len(headline) > MAX_HEADLINE_LENGTH:
                rate = _count(self.holders[0].per_second)
                headline, others = f"{name} grows by {rate} entries a second", clauses
            detail = join_sentences(f"{growth}.", size, *(f"{each}." for each in others))
            return Message(headline, detail, advice)
        holder = f"{clauses[0]}." if self.holders else ""
        detail = join_sentences(size, self._kind_sentence(), holder, self._left_over_sentence())
        return Message(growth, detail, tool)

    def _growing_objects(self) -> list[str]:
        """Return a sentence without a period for each holder, or else for each type."""
        if self.holders:
            return [_container_clause(each) for each in self.holders]
        types = self.objects.types if self.objects else ()
        telling = sorted(types, key=lambda each: each.name in _PLAIN_TYPES)[:MAX_NAMED_TYPES]
        return [
            f"{each.name} objects grow by about {_count(each.per_second)} a second"
            for each in telling
        ]

    def _left_over_sentence(self) -> str:
        if self.objects is None or self.is_explained:
            return ""
        rest = rate_text(self.growth_per_second - max(0.0, self.counted_per_second))
        return f"The counted objects leave {rest} unexplained: large buffers or native memory."

    def _kind_sentence(self) -> str:
        if self.heap_share is None:
            return ""
        if self.heap_share >= MIN_EXPLAINED_SHARE:
            return "Most of the growth is in malloc's heap."
        return "Most of the growth is in anonymous mappings, outside of malloc's main heap."


def _heap_share(process: ProcessTotals, growth_per_second: float) -> float | None:
    sizes = [
        (each.time, each.memory.malloc_heap)
        for each in process.intervals
        if each.memory.malloc_heap
    ]
    return memory_trend(sizes).bytes_per_second / growth_per_second if len(sizes) > PARTS else None


def _is_paced(snapshot: Snapshot, process: ProcessTotals) -> bool:
    threads = process.threads
    busiest = max(threads, key=lambda tid: threads[tid].cpu_seconds, default=0)
    own = (piece for piece in snapshot.breakdown.slices if piece.tid == busiest)
    asleep = sum(piece.seconds for piece in own if piece.state is ThreadState.SLEEP)
    return asleep >= MIN_SLEEP_SHARE_IF_PACED * process.seconds


def _language(snapshot: Snapshot, pid: int) -> str:
    """Return the name of the language that a process runs; "" for native code."""
    stacks = {piece.stack for piece in snapshot.breakdown.slices if piece.pid == pid}
    for origin, counts in snapshot.profile.counts_by_thread.items():
        stacks.update(counts if origin.pid == pid else ())
    table = snapshot.profile.table
    frames = (
        table.frame(each) for stack in stacks if stack is not None for each in table.frames(stack)
    )
    names = (frame.language or language_run_by(frame.object).name for frame in frames)
    return next(filter(None, names), "")


def _container_clause(container: ContainerGrowth) -> str:
    items = f"{container.item_type} objects" if container.item_type else "Entries"
    kind = _CONTAINER_KINDS.get(container.type, container.type.rpartition(".")[2])
    place = f"the {kind} {container.name}"
    if container.is_inside or not container.name:
        place = f"one {kind} in {container.name}" if container.name else f"one {kind}"
    return f"{items} grow by {_count(container.per_second)} a second, in {place}"


def _count(number: float) -> str:
    return rounded_number(significant(number, 2))
