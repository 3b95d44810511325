"""Examines the thread that held up the slow requests to kvtop's own Raft cluster.

`cluster_stalls` names a process and a cause from request traces alone. This module adds what else
the run's state knows: whether the leader is saturated, and which functions ran during a stall.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from heapq import nlargest
from math import inf
from statistics import median

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction, app_functions
from kvtop.analysis.outline.causes import main_function
from kvtop.analysis.requests.attribution import measured_requests
from kvtop.analysis.requests.cluster_stalls import MAX_REQUESTS, Explanation, explain
from kvtop.analysis.requests.evidence import SaturatedLeader
from kvtop.analysis.requests.functions import MIN_SAMPLES
from kvtop.analysis.requests.stages import Cause
from kvtop.analysis.run_metrics import median_of_known
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import ThreadTotals
from kvtop.model.events import (
    StallCause,
    ThreadState,
)
from kvtop.model.profile.mixed_stacks import is_read_in_kernel
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.model.state.run_state import RunState

BASELINE_SECONDS = 600.0
"""The usual latency is the median over this much time, so that one incident hardly moves it."""
MIN_QUEUEING_LATENCY = 0.03
"""A request needs a few milliseconds. At a median of 30 ms, requests mostly wait for each other."""
MIN_SATURATED_CPU_DEMAND = 0.85
"""An event loop that is running or runnable for this much of the time has no capacity left."""
MAX_STALLS_EXAMINED = 100
"""Each stall costs one query of the samples, so only the longest ones are examined."""
MIN_SHARE_INCREASE = 0.1
"""A function is unusual if its share during the stalls exceeds its normal share by this much."""

_SYMPTOMS_OF_OVERLOAD = None, ThreadState.RUNNABLE, ThreadState.DISK
"""The causes that an overloaded leader also produces. Any other one is a stall in its own right."""
_ON_CPU_CAUSES = (
    StallCause.CODE,
    StallCause.APPLY,
    StallCause.GC,
    StallCause.LARGE,
    ThreadState.GIL,
)


class StallFunction(Struct, frozen=True):
    """A function and its total share of a thread's samples, from 0 to 1."""

    function: AppFunction
    share: float
    """While slow requests waited for the thread."""
    usual_share: float
    """Over the whole time range."""

    @property
    def increase(self) -> float:
        """How much more it ran during the stalls."""
        return self.share - self.usual_share


def explain_slow_requests(state: RunState, start: float, end: float) -> Explanation:
    """Explain the slowest of the cluster's requests that ended between two times.

    For any other server, the result only lists the slowest requests.
    """
    explanation = _explain_traced(state, start, end)
    if explanation.evidence is not None:
        return explanation
    requests = *explanation.requests, *measured_requests(state, start, end)
    slowest = nlargest(MAX_REQUESTS, requests, key=lambda request: request.seconds)
    return replace(explanation, requests=tuple(slowest))


def _explain_traced(state: RunState, start: float, end: float) -> Explanation:
    latest = min(end, state.throughput.p50.last_time or end)
    baseline = median_of_known(
        p50 for _, p50 in state.throughput.p50.since(latest - BASELINE_SECONDS)
    )
    explanation = explain(state.requests.items, start, end, baseline or 0.0, state.markers.items)
    if explanation.kind not in _SYMPTOMS_OF_OVERLOAD:
        return explanation
    saturated = _find_saturated_leader(state, start, end)
    if saturated is None:
        return explanation
    return Explanation(
        saturated, StallCause.QUEUE, saturated.leader, share=1.0, requests=explanation.requests
    )


def _find_saturated_leader(state: RunState, start: float, end: float) -> SaturatedLeader | None:
    """Check whether all requests are slow because the leader's event loop cannot keep up."""
    leader = state.cluster.leader
    if leader is None or leader not in state.targets:
        return None
    medians = [p50 for time, p50 in state.throughput.p50.since(start) if p50 and time <= end]
    latency = median(medians) if medians else 0.0
    if latency < MIN_QUEUEING_LATENCY:
        return None
    loop = _main_thread(state, state.targets[leader].pid, start, end)
    if loop is None or loop.cpu_demand_seconds < MIN_SATURATED_CPU_DEMAND * loop.seconds:
        return None
    return SaturatedLeader(
        leader,
        latency,
        cpu_share=loop.cpu_seconds / loop.seconds,
        run_queue_share=loop.run_queue_seconds / loop.seconds,
    )


def _main_thread(state: RunState, pid: int, start: float, end: float) -> ThreadTotals | None:
    processes = timeline_of(state).processes(SampleFilter(start, end, pids=frozenset([pid])))
    return processes[0].threads.get(pid) if processes else None


def functions_during_stalls(
    state: RunState, explanation: Explanation, start: float, end: float
) -> list[StallFunction]:
    """Return the functions that ran unusually much while slow requests waited, the most first.

    If none did, the result is the one that stands out. It is empty if the stalls were not spent on
    a CPU, or have too few samples.
    """
    if explanation.kind not in _ON_CPU_CAUSES:
        return []
    stalls = _stalls_by_thread(state, explanation)
    ranges = [span for tid, causes in stalls.items() for span in _merge_ranges(tid, causes)]
    from_perf = merge_counts(map(state.ring.stack_counts, ranges))
    # Prefer the runtime sampler only where perf sees nothing but the interpreter.
    has_names = is_read_in_kernel(state.table, from_perf)
    for ring in (state.ring,) if has_names else (state.runtime_samples, state.ring):
        stall_counts = merge_counts(map(ring.stack_counts, ranges))
        if sum(stall_counts.values()) >= MIN_SAMPLES:
            usual_counts = ring.stack_counts(SampleFilter(start, end, tids=frozenset(stalls)))
            return _compare_profiles(state.table, stall_counts, usual_counts)
    return []


def _compare_profiles(
    table: StackTable, stall_counts: Mapping[int, int], usual_counts: Mapping[int, int]
) -> list[StallFunction]:
    usual = {each.frame: each.total_share for each in app_functions(table, usual_counts)}
    functions = app_functions(table, stall_counts)
    rows = [
        StallFunction(function, function.total_share, usual.get(function.frame, 0.0))
        for function in functions
    ]
    unusual = [row for row in rows if row.increase >= MIN_SHARE_INCREASE]
    if unusual:
        return sorted(unusual, key=lambda row: row.increase, reverse=True)
    main = main_function(table, stall_counts)
    return [row for row in rows if main and row.function.frame == main.frame]


def _stalls_by_thread(state: RunState, explanation: Explanation) -> dict[int, list[Cause]]:
    """Return the longest stalls of the responsible process, by the TID that may have run then."""
    target = state.targets.get(explanation.process)
    if target is None:
        return {}
    longest = nlargest(MAX_STALLS_EXAMINED, explanation.causes, key=lambda cause: cause.seconds)
    stalls = [cause for cause in longest if cause.process == explanation.process]
    if explanation.kind is not ThreadState.GIL:
        return {target.pid: stalls}  # They are measured on the main thread.
    # Any thread but the main one may have held the GIL.
    tids = {origin.tid for origin in state.ring.origins if origin.pid == target.pid}
    return dict.fromkeys(tids - {target.pid}, stalls)


def _merge_ranges(tid: int, causes: Iterable[Cause]) -> Iterator[SampleFilter]:
    """Yield filters that match each sample once, although several requests waited at once."""
    covered_until = -inf
    for cause in sorted(causes, key=lambda cause: cause.began):
        if cause.ended > covered_until:
            yield SampleFilter(max(covered_until, cause.began), cause.ended, tids=frozenset([tid]))
            covered_until = cause.ended
