"""Infers which request a Go server's calls belong to, and when its requests wait for a mutex.

A call's ``parent`` is the incoming request that the kernel's tracer attributes it to. The
``net/http`` client writes and reads in two goroutines of the connection, so the tracer often finds
no parent, or a wrong one. Goroutine snapshots show that handlers wait for such calls, but they are
infrequent and do not say which request a goroutine serves. So `match_calls` uses timing:

    ms          0    10    20    30    40    50    60    70
    request A   |----------------------------|
    request B                    |-----------------------|
    call 1           |-----|
    call 2                             |----|

Only A spans call 1, so that call is A's. Both span call 2, but A is answered within 1 ms of its
response. So call 2 is A's too, provided that this pattern is typical of A's route: it must hold for
at least three, and 60%, of its requests that span a call. This also finds a call for which a
handler has started a goroutine.

A goroutine that waits leaves its thread idle, so its request is parked. `handler_waits` and
`may_have_run` determine what such requests were really doing.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from math import inf

from kvtop.analysis.requests.stages import Stage, total_duration
from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import TASKS, ObservedExchange, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState

MAX_SECONDS_TO_RESUME = 0.001
"""The longest time from reading a response until the goroutine that waited for it acts. It usually
takes 0.1 ms."""
MIN_SHARE_OF_HANDLERS = 0.9
"""The minimum share of request handlers among the goroutines that wait for an outgoing call. Below
this share, a call may belong to a background job, so matching calls to requests needs stronger
evidence.
"""
MIN_RESPONSES_AFTER_CALL, MIN_SHARE_AFTER_CALL = 3, 0.6
"""The minimum number and share of a route's requests that must be answered right after an outgoing
call ends. Below these, such timing is not used to link calls to the route's requests, because a few
responses follow another request's call by chance. The share is among the requests that were open
throughout a call.
"""
MAX_PAIRS = 250_000
"""The most pairs of a request and a call that are compared at once. That takes about 20 ms."""
MIN_SNAPSHOTS, MIN_SHARE_OF_SNAPSHOTS = 3, 0.8
"""The number and share of goroutine snapshots that must show a wait before it is blamed. With
fewer, the requests may also be waiting for something else."""
MAX_BUSY_SHARE_OF_WAIT = 0.8
"""The largest share of a request's wait that its process may spend running or runnable. If the
process was busier, the request's goroutine may have been running instead of waiting.
"""
MAX_WAITS_EXAMINED = 3
"""How many of the longest waits `may_have_run` examines. Each costs one timeline query."""
_ROOT = "runtime.goexit"
_ROUND_TRIP = "net/http.(*persistConn).roundTrip"
_IN_HTTP_CLIENT = re.compile(r"net/http\.\(\*(Client|Transport|bodyEOFSignal)\)")
_IN_MUTEX = re.compile(r"sync\.\(\*(RW)?Mutex\)")


def go_processes(state: RunState) -> dict[int, bool]:
    """Map each Go process's PID to whether its request handlers make their own HTTP calls."""
    table, traits = state.table, timeline_of(state).traits
    tasks = state.runtime_samples.stack_counts_by_origin(SampleFilter(events=frozenset([TASKS])))
    waiting = defaultdict[int, Counter[bool]](Counter)
    for origin, counts in tasks.items():
        for stack, count in counts.items():
            if any(table.frame(root).symbol == _ROOT for root in table.frames(stack)[:1]):
                is_calling = _ROUND_TRIP in traits(stack).callee_path
                waiting[origin.pid][traits(stack).is_callback] += count if is_calling else 0
    return {
        pid: by_is_handler[True] > 0
        and by_is_handler[True] >= MIN_SHARE_OF_HANDLERS * by_is_handler.total()
        for pid, by_is_handler in waiting.items()
    }


def match_calls(
    exchanges: Iterable[ObservedExchange], handlers_call: bool = True
) -> tuple[dict[int, ObservedExchange], set[int]]:
    """Match a Go process's outgoing calls to its incoming requests by timing.

    Return a mapping from call ID to request, and the IDs of the requests that may have made an
    unmatched call. A call that is not in the mapping keeps the parent that the tracer chose.

    If ``handlers_call`` is false, any call may belong to a background job. Then only calls without
    a parent are matched, and only to a request that was answered right after them.
    """
    requests, calls = list[ObservedExchange](), list[ObservedExchange]()
    for exchange in exchanges:
        (calls if exchange.is_call else requests).append(exchange)
    if len(requests) * len(calls) > MAX_PAIRS:
        return {}, {request.id for request in requests if handlers_call}
    if not handlers_call:
        calls = [call for call in calls if not call.parent]
    candidates = {
        call.id: [request for request in requests if _spans(request, call)] for call in calls
    }
    request_of, uncertain = _last_calls(calls, candidates), set[int]()
    if not handlers_call:
        return request_of, uncertain
    for call in calls:
        spanning = candidates[call.id]
        # The tracer's choice of a parent stands if the times allow it.
        if call.id in request_of or any(request.id == call.parent for request in spanning):
            continue
        if len(spanning) == 1:
            request_of[call.id] = spanning[0]
        else:
            uncertain.update(request.id for request in spanning)
    return request_of, uncertain


def _spans(request: ObservedExchange, call: ObservedExchange) -> bool:
    return request.read <= call.began and call.responded <= request.responded


def _last_calls(
    calls: Sequence[ObservedExchange], candidates: dict[int, list[ObservedExchange]]
) -> dict[int, ObservedExchange]:
    """Map each call's ID to the request that was answered right after it, if that is unambiguous.

    ``candidates`` has the requests that span each call, keyed by the call's ID.
    """
    pairs = [
        (call, request)
        for call in calls
        for request in candidates[call.id]
        if not call.is_unanswered and not request.is_unanswered
        if request.responded - max(call.read, call.ended) <= MAX_SECONDS_TO_RESUME
    ]
    partners = Counter(exchange.id for pair in pairs for exchange in pair)
    spanning = {
        request
        for requests in candidates.values()
        for request in requests
        if not request.is_unanswered
    }
    spanning_by_route = Counter(request.name for request in spanning)
    paired_by_route = Counter(request.name for request in {request for _, request in pairs})
    return {
        call.id: request
        for call, request in pairs
        if partners[call.id] == partners[request.id] == 1
        # After a wait for a CPU, unrelated goroutines resume together. So the times do not overrule
        # a parent that spans the call and has another route.
        if all(
            candidate.name == request.name
            for candidate in candidates[call.id]
            if candidate.id == call.parent
        )
        if paired_by_route[request.name] >= MIN_RESPONSES_AFTER_CALL
        if paired_by_route[request.name] >= MIN_SHARE_AFTER_CALL * spanning_by_route[request.name]
    }


def is_in_mutex(state: RunState, stack: int) -> bool:
    """Return whether a goroutine's stack waits for a mutex."""
    return _IN_MUTEX.search(timeline_of(state).traits(stack).callee_path) is not None


def handler_waits(
    state: RunState,
    pid: int,
    periods: Sequence[tuple[float, float]],
    has_all_calls: bool,
    is_wanted: Callable[[int], bool],
) -> Counter[int]:
    """Return the goroutine stacks in which suspended requests wait; empty if unclear.

    ``periods`` are the times in which the requests were suspended. A goroutine snapshot does not
    say which request a goroutine serves, so a snapshot counts only if the stacks of all handlers in
    it pass ``is_wanted``. ``has_all_calls`` means that the requests made no outgoing calls during
    the periods, so handlers that are in a call are ignored.
    """
    first, last = min(periods)[0], max(ended for _, ended in periods)
    snapshots = defaultdict[float, list[int]](list)
    for origin, time, _, stack in state.runtime_samples.rows(pid, first, last):
        if origin.event == TASKS:
            snapshots[time].append(stack)
    traits = timeline_of(state).traits
    times = _within(snapshots, periods)
    conclusive = []
    for time in times:
        stacks = [
            stack
            for stack in snapshots[time]
            if traits(stack).is_callback
            if not (has_all_calls and _IN_HTTP_CLIENT.search(traits(stack).callee_path))
        ]
        if stacks and all(map(is_wanted, stacks)):
            conclusive.append(stacks)
    if len(conclusive) < max(MIN_SNAPSHOTS, MIN_SHARE_OF_SNAPSHOTS * len(times)):
        return Counter()
    return Counter(stack for stacks in conclusive for stack in stacks)


def sleeping_goroutines(state: RunState, pid: int, span: SampleFilter) -> Counter[int]:
    """Count the stacks that a process's goroutine snapshots show in ``time.Sleep``."""
    traits = timeline_of(state).traits
    rows = state.runtime_samples.rows(pid, span.start or -inf, span.end or inf)
    return Counter(
        stack
        for origin, _, _, stack in rows
        if origin.event == TASKS and traits(stack).sleeps
        if traits(stack).origin >= CodeOrigin.ENTRY_POINT
    )


def may_have_run(state: RunState, parked: Iterable[Stage]) -> bool:
    """Return whether Go requests that seem to be waiting may have been running on other threads.

    A preempted goroutine can change threads, so this is possible if the process was busy during the
    ``parked`` stages.
    """
    longest = nlargest(MAX_WAITS_EXAMINED, parked, key=lambda stage: stage.seconds)
    seconds = defaultdict[ThreadState, float](float)
    for stage in longest:
        during = SampleFilter(stage.began, stage.ended, pids=frozenset([stage.pid]))
        for piece in timeline_of(state).slices(during):
            seconds[piece.state] += piece.seconds
    busy_seconds = seconds[ThreadState.ON_CPU] + seconds[ThreadState.RUNNABLE]
    return busy_seconds > MAX_BUSY_SHARE_OF_WAIT * total_duration(longest)


def _within(times: Iterable[float], periods: Sequence[tuple[float, float]]) -> list[float]:
    starts, ends = sorted(start for start, _ in periods), sorted(end for _, end in periods)
    return [time for time in times if bisect_left(starts, time) > bisect_right(ends, time)]
