"""Which thread held up the slow requests of a run, and what did it do meanwhile?

`slow_requests` names the process and the cause by traces alone. Here the samples of its threads, in
just these moments, tell what ran. A step is a part of a request that the program timed and named.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import inf
from statistics import median
from typing import NamedTuple

from kvtop.analysis.app_frames import AppFunction, AppStacks, dominant_function
from kvtop.analysis.requests.evidence import SaturatedLeader
from kvtop.analysis.requests.stages import Cause
from kvtop.analysis.requests.tail_latency import Explanation, explain
from kvtop.analysis.wall_time.process_totals import add_up
from kvtop.events import StallCause
from kvtop.profile.code_origin import is_event_loop
from kvtop.profile.ring import SampleFilter
from kvtop.profile.stacks import merge_counts as add_folds
from kvtop.state.run_state import RunState


def explain_slow_requests(state: RunState, start: float, end: float) -> Explanation:
    """Explain the slow requests of a run; the usual latency is the median of ten minutes."""
    last = min(end, state.stress.p50.last_time or end)
    medians = [p50 for _, p50 in state.stress.p50.since(last - 600.0) if p50 is not None]
    usual = median(medians) if medians else 0.0
    found = explain(state.requests.items, start, end, usual, state.markers.items)
    # Unless one thread held them up, all may wait for each other.
    may_queue = found.kind in (None, StallCause.NO_CPU, StallCause.FDATASYNC)
    queue = _explain_queue(state, start, end) if may_queue else None
    return found if queue is None else replace(queue, requests=found.requests)


def _explain_queue(state: RunState, start: float, end: float) -> Explanation | None:
    """Explain why all requests are slow: the leader cannot keep up. None where it can."""
    medians = [p50 for time, p50 in state.stress.p50.since(start) if p50 and time <= end]
    leader = state.cluster.leader
    # Requests that take 30 ms mostly wait for each other.
    if leader not in state.targets or not medians or (usual := median(medians)) < 0.03:
        return None
    activity = add_up(state.activity.processes.get(state.targets[leader].pid, ()), start, end)
    loop = activity.threads.get(activity.pid) if activity is not None else None
    if loop is None or loop.ran + loop.queued < 0.85 * loop.seconds:
        return None
    evidence = SaturatedLeader(leader, usual, loop.ran / loop.seconds, loop.queued / loop.seconds)
    return Explanation(evidence, StallCause.QUEUE, leader, 1.0)


class Ran(NamedTuple):
    """A function and its share (0..1) of a thread's samples: during slow requests, and usually."""

    function: AppFunction
    share: float
    usual_share: float


_IN_CODE = (
    StallCause.CODE,
    StallCause.APPLY,
    StallCause.GC,
    StallCause.LARGE,
    StallCause.GIL,
    StallCause.STEP,
)


def functions_during_stalls(
    state: RunState, found: Explanation, start: float, end: float
) -> list[Ran]:
    """The functions that the thread to blame ran while slow requests waited for it.

    All requests count together: a single one of 40 ms has some four samples, which say nothing.
    """
    if found.kind not in _IN_CODE:
        return []
    threads = _causes_by_thread(state, found, start, end)
    moments = [one for tid, causes in threads.items() for one in _moments(tid, causes)]
    # The runtime's stacks name the Python functions that perf cannot.
    for ring in (state.runtime_samples, state.ring):
        counts = add_folds(map(ring.stack_counts, moments))
        if sum(counts.values()) >= 10:
            break
    else:
        return []
    stacks = AppStacks(state.table)
    whole_time = SampleFilter(start, end, tids=frozenset(threads))
    usual = {
        function.frame: function.total_share
        for function in stacks.functions(ring.stack_counts(whole_time))
    }
    functions = stacks.functions(counts)
    all_ran = [Ran(one, one.total_share, usual.get(one.frame, 0.0)) for one in functions]
    unusual = [ran for ran in all_ran if ran.share - ran.usual_share >= 0.1]
    unusual.sort(key=lambda ran: ran.usual_share - ran.share)
    suspect = dominant_function(functions)
    return unusual or [ran for ran in all_ran if ran.function is suspect]


def _causes_by_thread(
    state: RunState, found: Explanation, start: float, end: float
) -> dict[int, list[Cause]]:
    target = state.targets.get(found.process)
    if target is None:
        return {}
    causes = defaultdict[int, list[Cause]](list)
    for cause in sorted(found.causes, key=lambda cause: cause.seconds, reverse=True)[:100]:
        if cause.process == found.process:
            causes[cause.thread].append(cause)
    without_thread = causes.pop(0, [])
    main = SampleFilter(start, end, tids=frozenset((target.pid,)))
    if found.kind is StallCause.GIL:
        # Any thread but the main one may have held the GIL.
        threads = {origin.tid for origin in state.ring.origins if origin.pid == target.pid}
        causes.update(dict.fromkeys(threads - {target.pid}, without_thread))
    elif without_thread and (found.kind is not StallCause.STEP or _runs_loop(state, main)):
        # It was the main thread. Only a step outside of an event loop may be in any thread.
        causes[target.pid] += without_thread
    return causes


def _moments(tid: int, causes: Iterable[Cause]) -> Iterator[SampleFilter]:
    """Time ranges that do not overlap, although several requests waited at once."""
    until = -inf
    for cause in sorted(causes, key=lambda cause: cause.began):
        if cause.ended > until:
            yield SampleFilter(max(until, cause.began), cause.ended, tids=frozenset((tid,)))
            until = cause.ended


def _runs_loop(state: RunState, thread: SampleFilter) -> bool:
    table = state.table
    stacks = (
        stack for ring in (state.ring, state.runtime_samples) for stack in ring.stack_counts(thread)
    )
    frames = {frame for stack in stacks for frame in table.frames(stack)}
    return any(is_event_loop(table.frame(frame)) for frame in frames)
