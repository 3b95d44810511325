"""The rule for a process whose memory keeps growing."""

from __future__ import annotations

from typing import NamedTuple, Self

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.memory_trend import MemoryTrend, memory_trend
from kvtop.analysis.page_faults import FaultStacks
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.messages.phrases import (
    MIN_UNNAMED_SHARE_TO_MENTION,
    function_location,
    function_name,
    rough_span,
)
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import ProcessRule
from kvtop.diagnosis.snapshot import Snapshot, StackQueries
from kvtop.diagnosis.thresholds import Above, AtLeast, AtMost, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import MemoryLimit
from kvtop.model.profile.languages import LANGUAGES, NO_LANGUAGE, language_run_by
from kvtop.model.profile.stacks import merge_counts
from kvtop.util.formatting import listing, significant, size_text

MIN_FAULT_SAMPLES = 20
"""With fewer, one stray sample moves a function's share by more than five points."""
MIN_SAMPLES_OF_ALLOCATOR = 3
MIN_SHARE_OF_ALLOCATOR = 0.02
"""It is low because a leak is often small next to the memory that is allocated and freed again."""
MAX_ALLOCATORS = 3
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


class Allocators(NamedTuple):
    """The functions that touch new memory. Self shares are of all sampled page faults."""

    functions: tuple[AppFunction, ...] = ()
    samples: int = 0
    is_matched_by_time: bool = False
    """Whether names come from a runtime's sampler, which fires at other moments than perf."""
    unmatched_share: float = 0.0
    """The share of the samples that are in a runtime, in none of its functions that is known."""
    language: str = ""
    """The language of that runtime."""


class MemoryGrowth(ProcessRule, frozen=True):
    """The private resident memory of a process grows steadily.

    Mapped files, shared memory and temporary spikes do not count. The time left is until the
    nearest of the cgroup's limit, RLIMIT_AS and the host's available memory. The functions are
    those in which page faults were sampled: they allocate memory, but need not be what keeps it.
    """

    id = "memory-growth"
    kind = Kind.MEMORY
    measures_growth = True
    view = View.TIMELINE
    incidental = ("allocators",)

    rss: int
    growth_per_second: float
    seconds_left: float | None = None
    """The time until `limit` at this rate; None if it is unknown, or the process has exited."""
    limit: MemoryLimit = MemoryLimit.HOST
    is_server: bool = False
    allocators: Allocators = Allocators()
    is_followed: bool = False
    """Whether the process is no target, so that its page faults cannot be sampled."""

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
        points = [(interval.time, interval.memory.rss) for interval in process.intervals]
        trend, rss = memory_trend(points), process.intervals[-1].memory.rss
        growth = trend.bytes_per_second
        has_exited = process.pid in snapshot.exited_pids
        if not cls.is_steady(trend, checks):
            return None
        if not cls.is_significant(growth, rss, process.seconds, process.is_server, checks):
            return None
        if has_exited and not checks.passes(cls.MIN_SECONDS_IF_EXITED, process.seconds):
            return None

        seconds_left, limit = None, MemoryLimit.HOST
        for interval in process.intervals:
            if interval.memory.headroom is not None and not has_exited:
                seconds_left = interval.memory.headroom / growth
                limit = interval.memory.nearest_limit
        allocators = find_allocators(snapshot.stacks, snapshot.page_faults(process.pid))
        return cls(
            rss, growth, seconds_left, limit, process.is_server, allocators, snapshot.is_followed
        )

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
        """Return whether steady growth is fast enough for how long it has been watched."""
        fast_growth = cls.FAST_GROWTH.scaled(2) if is_server else cls.FAST_GROWTH
        if checks.passes(fast_growth, growth):
            return checks.passes(cls.MIN_SECONDS, seconds)
        if not checks.passes(cls.MIN_GROWTH_SHARE_OF_RSS, ratio(growth * seconds, rss)):
            return False
        return checks.passes(cls.MIN_SECONDS_OF_SLOW_GROWTH, seconds)

    @property
    def cost(self) -> float:
        """A leak is a future problem, so it yields to any cause of slowness now.

        It leads if memory is about to run out, except in a server, whose clients come first.
        """
        if self.is_server or self.seconds_left is None:
            return COST_OF_FUTURE_PROBLEM
        return self.cost_with(self.seconds_left)

    @staticmethod
    def cost_with(seconds_left: float) -> float:
        """Return the cost of a leak that uses up the memory in this time."""
        return COST_IF_URGENT if seconds_left < URGENT_SECONDS else COST_OF_FUTURE_PROBLEM

    def message(self) -> Message:
        headline = f"Memory grows by {size_text(significant(self.growth_per_second, 2))}/s"
        if self.seconds_left is not None:
            time_left = rough_span(self.seconds_left)
            headline += f": {_MEMORY_LIMITS[self.limit]} lasts about {time_left}"
        detail = f"RSS has reached {size_text(self.rss)}, which may be a leak."
        advice = []
        allocators = self.allocators
        if allocators.functions:
            detail += f" {_allocator_sentences(allocators)}"
            advice.append(find_what_keeps(allocators.functions[0]))
        if allocators.unmatched_share >= MIN_UNNAMED_SHARE_TO_MENTION:
            detail += f" {_unmatched_faults_sentence(allocators)}"
            language = LANGUAGES.get(allocators.language, NO_LANGUAGE)
            advice.append(language.advice.finding_allocations)
        recommendation = "; ".join(filter(None, advice))
        how = "attach to that server with" if self.is_followed else "add"
        fallback = f"{how} -e page-faults to see what touches new memory"
        return Message(headline, detail, recommendation or fallback)


def find_what_keeps(function: AppFunction) -> str:
    """Return the recommendation for a leak whose memory a function touches first."""
    return f"look for what keeps the objects that {function_name(function)} creates"


def find_allocators(stacks: StackQueries, faults: FaultStacks) -> Allocators:
    """Return the functions in which page faults were sampled."""
    counts = merge_counts(faults.by_origin.values())
    samples = sum(counts.values())
    if samples < MIN_FAULT_SAMPLES:
        return Allocators()
    named = with_application_names(stacks.app_stacks.functions(counts))
    named_samples = sum(function.samples for function in named)
    # perf names some unmatched faults by itself, as it does in extension modules.
    unmatched_share = min(faults.unmatched, samples - named_samples) / samples
    if named_samples < MIN_FAULT_SAMPLES:
        return Allocators(
            samples=samples, unmatched_share=unmatched_share, language=faults.language
        )
    min_samples = max(MIN_SAMPLES_OF_ALLOCATOR, MIN_SHARE_OF_ALLOCATOR * named_samples)
    functions = [
        function._replace(self_share=function.samples / samples)
        for function in named
        if function.samples >= min_samples
    ]
    located = stacks.locator.locate(functions[:MAX_ALLOCATORS], counts)
    is_matched_by_time = faults.matched_by_time > 0
    return Allocators(tuple(located), samples, is_matched_by_time, unmatched_share, faults.language)


def _unmatched_faults_sentence(allocators: Allocators) -> str:
    reason = "the runtime's stack samples are too far apart"
    if not allocators.functions:
        return f"Which function touches new memory is unknown: {reason}."
    share = percent(allocators.unmatched_share)
    return f"The function is unknown for {share} of the samples: {reason}."


def _allocator_sentences(allocators: Allocators) -> str:
    shares = [
        f"{function_location(function)} at {percent(function.self_share)}"
        for function in allocators.functions
    ]
    method = ""
    if allocators.is_matched_by_time:
        method = " matched to functions by time, which can miss a brief call nearby"
    return (
        f"New memory is touched in {listing(shares)}, by {allocators.samples:,} page-fault samples"
        f"{method}. These shares include memory that is freed again."
    )
