"""Finds what a server does during its slowest requests, and not otherwise.

That is how a snapshot or a compaction shows itself, even if no wake-up links it to the requests:

    slow requests      |-----|              |-----|
    handle          x    x     x   x   x  x     x    x   x     runs all the time
    takeSnapshot      xxxxx                xxxxx               the result
    snapshot.json          |-|                  |-|            synced only then

The result is a coincidence and not a proof, so the diagnosis introduces it with "meanwhile".
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from kvtop.analysis.outline.call_paths import call_path
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN
from kvtop.analysis.requests.samples import MIN_SAMPLES, Samplers
from kvtop.analysis.requests.stages import Request
from kvtop.analysis.wall_time.slices import Slice, microseconds_by_stack
from kvtop.model.events import (
    ON_CPU,
    TASKS,
    WALL_CLOCK,
    KernelState,
    OnFile,
    Precision,
    ThreadInterval,
)
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunState

MIN_SHARE_OF_OTHER_SIDE = 0.3
"""Minimum fraction of a wait that another thread's activity must cover to be named as the cause. A
shorter activity may have happened before the wait.
"""
MIN_TIMES_USUAL_RATE = 5
"""How many times as often a function or a sync must be seen during the slow requests as otherwise.
The backlog of a stall makes ordinary work a few times as frequent too."""
_FORCES_COLLECTION = re.compile(r"System\.gc|runtime\.GC|runtime/debug\.FreeOSMemory")
"""Matches the calls that make other threads collect garbage, in Java and Go."""


class TailWork(Struct, frozen=True):
    """What coincides with a server's slowest requests. The defaults mean that nothing does."""

    stacks: Mapping[int, int] = {}
    """The weight of each stack of the work that runs only then."""
    is_wait: bool = False
    """Whether `stacks` wait for `file`, rather than compute."""
    file: str = ""
    """The name of the file that is synced only then."""
    forcing_stacks: Mapping[int, int] = {}
    """The sample count of each stack that asks for a garbage collection."""


class _Stalls:
    """The periods in which some slow request was pending."""

    def __init__(self, requests: Iterable[Request]) -> None:
        self.periods: list[tuple[float, float]] = []
        for began, ended in sorted((request.began, request.ended) for request in requests):
            if self.periods and began <= self.periods[-1][1]:
                began, until = self.periods.pop()
                ended = max(ended, until)
            self.periods.append((began, ended))
        self.seconds = sum(ended - began for began, ended in self.periods)

    def overlap(self, start: float, end: float) -> bool:
        index = bisect_left(self.periods, start, key=lambda period: period[1])
        return index < len(self.periods) and self.periods[index][0] <= end


def find_tail_work(
    state: RunState,
    start: float,
    end: float,
    samplers: Samplers,
    slices: Sequence[Slice],
    slow: Iterable[Request],
) -> TailWork:
    """Return what the threads of ``slices`` do only during the ``slow`` requests.

    The server has served requests from ``start`` to ``end``, which is the time to compare with.
    """
    stalls = _Stalls(slow)
    # If slow requests are pending most of the time, everything coincides with them.
    if 2 * stalls.seconds >= end - start:
        return TailWork()
    stacks = _distinct_cpu_stacks(state.table, samplers, slices, start, end, stalls)
    syncs = [piece for piece in slices if piece.channel is KernelState.SYNC]
    file, seconds = _synced_file(state, {each.tid for each in syncs}, start, end, stalls)
    # Without the work that fills the file, its syncs alone must be long enough to matter.
    if not stacks and seconds < MIN_SHARE_OF_OTHER_SIDE * stalls.seconds:
        file = ""
    on_file = microseconds_by_stack(piece for piece in syncs if piece.waits_on == OnFile(file))
    of_waits = SampleFilter(start, end, events=frozenset((WALL_CLOCK, ON_CPU, TASKS)))
    forcing = {
        stack: count
        for stack, count in state.runtime_samples.stack_counts(of_waits).items()
        if state.table.cached(_forces_collection)(stack)
    }
    return TailWork(stacks or on_file, not stacks, file, forcing)


def _forces_collection(table: StackTable, stack: int) -> bool:
    return any(_FORCES_COLLECTION.fullmatch(frame.symbol) for frame in table.resolved(stack))


def _distinct_cpu_stacks(
    table: StackTable,
    samplers: Samplers,
    slices: Sequence[Slice],
    start: float,
    end: float,
    stalls: _Stalls,
) -> Mapping[int, int]:
    """Return the samples of the largest function that runs mainly during the stalls, or {}."""
    threads = {(piece.pid, piece.tid) for piece in slices if piece.channel is KernelState.RUNNING}
    periods = [(*thread, *period) for thread in threads for period in stalls.periods]
    source = samplers.best_for_cpu_time(periods)
    if source is samplers.wall_clock:
        return {}  # Those samples would show the threads that the stalls hold up.
    during = source.during(periods)
    otherwise = source.during((*thread, start, end) for thread in threads) - during
    inside, outside = (_by_function(table, counts) for counts in (during, otherwise))
    odds = stalls.seconds / (end - start - stalls.seconds)
    distinct = (f for f in inside if inside[f] >= MIN_TIMES_USUAL_RATE * odds * outside[f])
    function = max(distinct, key=inside.__getitem__, default=None)
    if function is None or inside[function] < MIN_SAMPLES:
        return {}
    # Run-queue delay prolongs the work, but has no samples.
    computing, runnable = (
        sum(piece.seconds for piece in slices if piece.channel is channel)
        for channel in (KernelState.RUNNING, KernelState.RUNNABLE)
    )
    seconds = (computing + runnable) * inside[function] / (during.total() + otherwise.total())
    if seconds < MIN_SHARE_OF_OTHER_SIDE * stalls.seconds:
        return {}
    path_of = table.cached(call_path)
    return {stack: count for stack, count in during.items() if function in path_of(stack).functions}


def _by_function(table: StackTable, counts: Mapping[int, int]) -> Counter[int]:
    totals = Counter[int]()
    for stack, count in counts.items():
        if not (path := table.cached(call_path)(stack)).is_plumbing:
            totals.update(dict.fromkeys(path.functions, count))
    return totals


def _synced_file(
    state: RunState, tids: Iterable[int], start: float, end: float, stalls: _Stalls
) -> tuple[str, float]:
    """Return the file that is synced mainly during stalls, and for how many seconds; or ("", 0).

    Syncs are counted rather than timed, because a log that is synced all the time also has its
    slowest syncs during the stalls.
    """
    syncs = defaultdict[str, list[ThreadInterval]](list)
    for thread in filter(None, map(state.threads.by_tid.get, tids)):
        for wait in thread.overlapping(Precision.TRACED, start, end):
            if wait.state is KernelState.SYNC and isinstance(wait.waits_on, OnFile):
                syncs[wait.waits_on.name].append(wait)
    seconds = {"": 0.0}
    for file, waits in syncs.items():
        inside = [wait for wait in waits if stalls.overlap(wait.start, wait.end)]
        is_distinct = len(inside) >= MIN_TIMES_USUAL_RATE * (len(waits) - len(inside))
        # Short syncs are known only as sums over up to a second, which may all overlap a stall.
        covered = sum(wait.end - wait.start for wait in inside)
        if is_distinct and covered < MIN_SHARE_OF_CHAIN * (end - start):
            seconds[file] = sum(wait.seconds for wait in inside)
    return max(seconds.items(), key=lambda item: item[1])
