"""What the kernel cannot see of a Go server: whose calls ``net/http`` makes, and waits for a mutex.

The client of ``net/http`` writes and reads in two goroutines of the connection, so the kernel often
finds no parent for a call, or a wrong one. Stacks show that handlers wait for such calls, but they
are rare and do not say which request a goroutine serves. Only the times can.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from heapq import nlargest

from kvtop.analysis.requests.stages import Stage, total_duration
from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import TASKS, ObservedExchange, ThreadState
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState

MAX_SECONDS_TO_RESUME = 0.001
"""From reading a response until the goroutine that waited for it acts. It usually takes 0.1 ms."""
MIN_SHARE_OF_HANDLERS = 0.9
"""Of the goroutines that wait for a call. With less, a call may well be a background job's."""
MIN_RESPONSES_AFTER_CALL, MIN_SHARE_AFTER_CALL = 3, 0.6
"""Of a route's requests in one report. A few responses follow another request's call by chance."""
MAX_PAIRS = 250_000
"""Of a request and a call, per report. Comparing them takes about 20 ms."""
MIN_SNAPSHOTS, MIN_SHARE_OF_SNAPSHOTS = 3, 0.8
"""That show a wait for a mutex. With fewer, the requests may also wait for something else."""
MAX_BUSY_SHARE_OF_WAIT = 0.8
"""If threads were runnable for less of a wait, its goroutine cannot have run throughout."""
MAX_WAITS_EXAMINED = 3
"""Per table, the longest ones. Each takes a query of the timeline."""
_ROOT = "runtime.goexit"
_ROUND_TRIP = "net/http.(*persistConn).roundTrip"
_IN_HTTP_CLIENT = re.compile(r"net/http\.\(\*(Client|Transport|bodyEOFSignal)\)")
_IN_MUTEX = re.compile(r"sync\.\(\*(RW)?Mutex\)")


def go_processes(state: RunState) -> dict[int, bool]:
    """Return the PIDs with goroutines, and whether their handlers make ``net/http``'s calls."""
    table, traits = state.table, timeline_of(state).traits
    tasks = state.runtime_samples.stack_counts_by_origin(SampleFilter(events=frozenset([TASKS])))
    waiting = defaultdict[int, Counter[bool]](Counter)
    for origin, counts in tasks.items():
        for stack, count in counts.items():
            if any(table.frame(root).symbol == _ROOT for root in table.frames(stack)[:1]):
                is_calling = _ROUND_TRIP in traits(stack).callee_path
                waiting[origin.pid][traits(stack).is_callback] += count if is_calling else 0
    return {
        pid: own[True] > 0 and own[True] >= MIN_SHARE_OF_HANDLERS * own.total()
        for pid, own in waiting.items()
    }


def match_calls(
    exchanges: Iterable[ObservedExchange],
) -> tuple[dict[int, ObservedExchange], set[int]]:
    """Match the calls of one such process with its requests.

    Return the request by a call's ID, and the IDs of the requests that may have further calls.
    """
    requests, calls = list[ObservedExchange](), list[ObservedExchange]()
    for exchange in exchanges:
        (calls if exchange.is_call else requests).append(exchange)
    if len(requests) * len(calls) > MAX_PAIRS:
        return {}, {request.id for request in requests}
    candidates = {call.id: [each for each in requests if _spans(each, call)] for call in calls}
    owners, uncertain = _last_calls(calls, candidates), set[int]()
    for call in calls:
        others = candidates[call.id]
        if call.id in owners or any(each.id == call.parent for each in others):
            continue
        if len(others) == 1:
            owners[call.id] = others[0]
        else:
            uncertain.update(each.id for each in others)
    return owners, uncertain


def _spans(request: ObservedExchange, call: ObservedExchange) -> bool:
    return request.read <= call.began and call.responded <= request.responded


def _last_calls(
    calls: Sequence[ObservedExchange], candidates: dict[int, list[ObservedExchange]]
) -> dict[int, ObservedExchange]:
    """Pair a call with the response that follows at once, if neither has another such partner."""
    pairs = [
        (call, request)
        for call in calls
        for request in candidates[call.id]
        if not call.is_unanswered and not request.is_unanswered
        if request.responded - max(call.read, call.ended) <= MAX_SECONDS_TO_RESUME
    ]
    partners = Counter(each.id for pair in pairs for each in pair)
    spanning = {each for own in candidates.values() for each in own if not each.is_unanswered}
    of_route = Counter(request.name for request in spanning)
    following = Counter(request.name for request in {request for _, request in pairs})
    return {
        call.id: request
        for call, request in pairs
        if partners[call.id] == partners[request.id] == 1
        # After a wait for a CPU, unrelated goroutines resume together.
        if all(each.name == request.name for each in candidates[call.id] if each.id == call.parent)
        if following[request.name] >= MIN_RESPONSES_AFTER_CALL
        if following[request.name] >= MIN_SHARE_AFTER_CALL * of_route[request.name]
    }


def mutex_waits(
    state: RunState, pid: int, periods: Sequence[tuple[float, float]], has_all_calls: bool
) -> Counter[int]:
    """Return the stacks in which parked requests wait for a mutex; none unless that is clear.

    It is clear in a snapshot in which all handlers do. Those in a call do not count if the calls
    of these requests are known, because ``periods`` are then outside of them.
    """
    first, last = min(periods)[0], max(ended for _, ended in periods)
    snapshots = defaultdict[float, list[int]](list)
    for origin, time, _, stack in state.runtime_samples.rows(pid, first, last):
        if origin.event == TASKS:
            snapshots[time].append(stack)
    traits = timeline_of(state).traits
    times = _within(snapshots, periods)
    clear = []
    for time in times:
        stacks = [
            stack
            for stack in snapshots[time]
            if traits(stack).is_callback
            if not (has_all_calls and _IN_HTTP_CLIENT.search(traits(stack).callee_path))
        ]
        if stacks and all(_IN_MUTEX.search(traits(stack).callee_path) for stack in stacks):
            clear.append(stacks)
    if len(clear) < max(MIN_SNAPSHOTS, MIN_SHARE_OF_SNAPSHOTS * len(times)):
        return Counter()
    return Counter(stack for stacks in clear for stack in stacks)


def may_have_run(state: RunState, parked: Iterable[Stage]) -> bool:
    """Return whether a Go process computed while the threads that responded were idle.

    A goroutine changes threads when it is preempted, so it may have been the one that ran.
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
    """Return the times at which more periods have begun than ended."""
    starts, ends = sorted(start for start, _ in periods), sorted(end for _, end in periods)
    return [time for time in times if bisect_left(starts, time) > bisect_right(ends, time)]
