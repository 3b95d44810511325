"""Divides a request's latency among its causes.

Every moment of a request is charged to what the responsible thread did then. If that thread waited
for another one, for a lock or a pool, the other thread is examined instead (as in wPerf, Zhou et
al., OSDI 2018). If it waited for a server on this machine, that server's request is examined.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from kvtop.collectors.requests.activities import activity_of
from kvtop.collectors.requests.exchange_index import ExchangeIndex, overlap
from kvtop.collectors.requests.own_calls import CallMatcher, OwnCalls
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.scheduler.recent import RecentIntervals, with_range
from kvtop.events import (
    STEP_NAMES,
    Hop,
    Step,
    StepState,
    ThreadInterval,
    ThreadState,
)

MAX_STEPS = 40
"""A request with more is summarized, so that its waterfall fits on a screen."""
MAX_WAKERS = 5
"""A JVM needs four: worker, poller, VM thread, garbage collector."""
MAX_HOPS = 4
MIN_SECONDS_TO_FOLLOW = 0.0005
"""Shorter waits are not worth the effort, and threads report them only as sums."""
MAX_SECONDS_TO_NEAREST_CALL = 0.005
"""The time of a summed wait is known only to within its slice."""
MIN_IDLE_SHARE_OF_PARKED = 0.2
"""An event loop with less idle time is what the request waits for."""
MAX_SECONDS_BETWEEN_RETRIES = 0.0002
"""A thread whose timed wait expires, as for Python's GIL, waits again within this time."""
_MAX_KNOWN_SERVERS = 1000
_WAITS_FOR_THREAD = ThreadState.LOCK, ThreadState.IDLE


class _Context(NamedTuple):
    """How the examination got to a thread."""

    request: Exchange
    """The request of the innermost server."""
    hops: tuple[Hop, ...] = ()
    queued_at: str = ""
    threads: tuple[int, ...] = ()
    """The threads that wait for this one, directly or not."""


class Attributor:
    """Explains requests from the recent exchanges and intervals."""

    def __init__(
        self,
        index: ExchangeIndex,
        recent: RecentIntervals,
        thread_name: Callable[[int, int], str],
    ) -> None:
        """``thread_name`` takes a PID and a TID. A process has the name of its main thread."""
        self._index = index
        self._recent = recent
        self._matcher = CallMatcher(index, recent)
        self._thread_name = thread_name
        self._servers: dict[str, tuple[str, int]] = {}
        """The name and PID of the process that last answered at a TCP endpoint."""

    def steps(self, request: Exchange) -> tuple[Step, ...]:
        """Return consecutive steps from a request's arrival to its response."""
        steps = _join_equal(self._request(_Context(request), request.began, request.ended))
        return tuple(steps if len(steps) <= MAX_STEPS else _summarize(steps))

    def process_name(self, pid: int) -> str:
        """Return the name of a process, which may have exited."""
        return self._thread_name(pid, pid) or f"process {pid}"

    def _request(self, context: _Context, began: float, ended: float) -> Iterator[Step]:
        """Explain the part of ``context.request`` that lies in a time range."""
        request = context.request
        read = min(max(began, request.read), ended)
        queue = context._replace(queued_at=context.queued_at or self.process_name(request.pid))
        yield from self._thread(queue, request.first_thread, began, read)

        own = self._own_calls(request)
        position = read
        for call in own.calls:
            first, last = max(position, call.began), min(call.ended, ended)
            if first >= last:
                continue
            if own.connection_limit and call is own.calls[0]:
                yield from self._connection_wait(context, call, own, position, first)
            else:
                yield from self._serving(context, call.first_thread, position, first)
            yield from self._call(context, call, first, last)
            position = last
        yield from self._serving(context, request.last_thread, position, ended)

    def _own_calls(self, request: Exchange) -> OwnCalls:
        """Return the calls of a request, unless its thread blocks on them."""
        if request.first_thread == request.last_thread:
            intervals = self._recent.intervals(request.last_thread, request.read, request.ended)
            if not any(activity_of(interval) is ThreadState.IDLE for interval in intervals):
                return OwnCalls()
        return self._matcher.calls_of(request)

    def _serving(
        self, context: _Context, thread: int, began: float, ended: float
    ) -> Iterator[Step]:
        intervals = _fold_parked(self._recent.intervals(thread, began, ended))
        return self._intervals(context, thread, intervals, may_park=True)

    def _thread(self, context: _Context, thread: int, began: float, ended: float) -> Iterator[Step]:
        intervals = self._recent.intervals(thread, began, ended)
        return self._intervals(context, thread, intervals, may_park=False)

    def _intervals(
        self, context: _Context, thread: int, intervals: Sequence[ThreadInterval], may_park: bool
    ) -> Iterator[Step]:
        """Explain a thread's time. ``may_park`` is set if it may be idle while a request waits."""
        for interval in _with_final_wakers(intervals):
            is_blocked = activity_of(interval) is ThreadState.INPUT
            if activity_of(interval) is ThreadState.IDLE and not may_park and not context.threads:
                is_blocked = True  # A worker that ignores its queue may be in epoll for a call.
            call = self._awaited_call(thread, interval) if is_blocked else None
            if call is not None:
                yield from self._call(context, call, interval.start, interval.end)
            elif self._follows_waker(context, thread, interval):
                inner = context._replace(threads=(*context.threads, thread))
                yield from self._thread(inner, interval.waker, interval.start, interval.end)
            else:
                yield self._step(context, thread, interval)

    def _awaited_call(self, thread: int, interval: ThreadInterval) -> Exchange | None:
        if (
            interval.seconds < MAX_SECONDS_TO_NEAREST_CALL
            and activity_of(interval) is ThreadState.INPUT
        ):
            margin = MAX_SECONDS_TO_NEAREST_CALL
            exact = self._index.on_thread(thread, interval.start, interval.end, is_call=True)
            nearby = interval.start - margin, interval.end + margin
            return exact or self._index.on_thread(thread, *nearby, is_call=True)
        call = self._index.on_thread(thread, interval.start, interval.end, is_call=True)
        if call is None or overlap(call, interval.start, interval.end) < interval.seconds / 2:
            return None
        return call

    @staticmethod
    def _follows_waker(context: _Context, thread: int, interval: ThreadInterval) -> bool:
        if (
            activity_of(interval) not in _WAITS_FOR_THREAD
            or interval.seconds < MIN_SECONDS_TO_FOLLOW
        ):
            return False
        if interval.waker in (0, thread, *context.threads):
            return False
        return len(context.threads) < MAX_WAKERS

    def _step(self, context: _Context, thread: int, interval: ThreadInterval) -> Step:
        activity = activity_of(interval)
        if (
            activity is ThreadState.LOCK
            and not interval.waker
            and interval.seconds >= MIN_SECONDS_TO_FOLLOW
        ):
            activity = ThreadState.IDLE  # No thread released it: this was a timed wait.
        behind = ""
        if (context.queued_at or context.threads) and interval.seconds >= MIN_SECONDS_TO_FOLLOW:
            other = self._index.on_thread(thread, interval.start, interval.end, is_call=False)
            if other is not None and other is not context.request:
                behind = other.name
        return Step(
            STEP_NAMES[activity],
            interval.start,
            interval.end,
            interval.tid,
            activity,
            context.hops,
            context.queued_at,
            behind,
            other_thread=self._thread_name(interval.pid, interval.tid) if context.threads else "",
        )

    def _call(
        self, context: _Context, call: Exchange, began: float, ended: float
    ) -> Iterator[Step]:
        """Explain a wait for a call: by the server's own request, as far as that is known."""
        served = self._index.other_end(call)
        hops = (*context.hops, self._hop(call, served))

        def waiting(first: float, last: float) -> Iterator[Step]:
            if first < last:
                activity: StepState = ThreadState.UPSTREAM
                yield Step(STEP_NAMES[activity], first, last, 0, activity, hops, context.queued_at)

        if served is None or ended - began < MIN_SECONDS_TO_FOLLOW or len(hops) > MAX_HOPS:
            yield from waiting(began, ended)
            return
        first = min(max(began, served.began), ended)
        last = max(first, min(ended, served.ended))
        yield from waiting(began, first)
        yield from self._request(_Context(served, hops, context.queued_at), first, last)
        yield from waiting(last, ended)

    def _hop(self, call: Exchange, served: Exchange | None) -> Hop:
        if served is None:
            # The server's side of a short call may have been left out by the sampling.
            name, pid = self._servers.get(call.endpoint, (call.endpoint, 0))
            return Hop(name, pid, call.label.name)
        name = self.process_name(served.pid)
        if ":" in call.endpoint and len(self._servers) < _MAX_KNOWN_SERVERS:
            self._servers[call.endpoint] = name, served.pid
        return Hop(name, served.pid, call.label.name)

    def _connection_wait(
        self, context: _Context, call: Exchange, own: OwnCalls, began: float, ended: float
    ) -> Iterator[Step]:
        if began >= ended:
            return
        yield Step(
            STEP_NAMES[ThreadState.CONNECTION],
            began,
            ended,
            activity=ThreadState.CONNECTION,
            hops=context.hops,
            queued_at=context.queued_at,
            behind=self._hop(call, self._index.other_end(call)).server,
            connection_limit=own.connection_limit,
        )


def _fold_parked(intervals: Sequence[ThreadInterval]) -> Sequence[ThreadInterval]:
    """Join an event loop's idle intervals: what it does between them is for other requests."""
    idle = [
        index
        for index, interval in enumerate(intervals)
        if activity_of(interval) is ThreadState.IDLE
    ]
    if len(idle) <= 1:
        return intervals
    first, last = idle[0], idle[-1]
    parked = with_range(intervals[last], intervals[first].start, intervals[last].end)
    if sum(intervals[index].seconds for index in idle) < MIN_IDLE_SHARE_OF_PARKED * parked.seconds:
        return intervals
    return [*intervals[:first], parked, *intervals[last + 1 :]]


def _with_final_wakers(intervals: Sequence[ThreadInterval]) -> list[ThreadInterval]:
    """Give the attempts to get a lock that timed out the waker of the attempt that succeeded."""
    result, waker, seconds_since_wait = [], 0, 0.0
    for interval in reversed(intervals):
        if activity_of(interval) is ThreadState.LOCK:
            is_retried = not interval.waker and seconds_since_wait <= MAX_SECONDS_BETWEEN_RETRIES
            waker = waker if is_retried else interval.waker
            seconds_since_wait = 0.0
            result.append(replace(interval, waker=waker) if waker != interval.waker else interval)
            continue
        if activity_of(interval) is not ThreadState.RUNNABLE:
            seconds_since_wait += interval.seconds
        result.append(interval)
    return result[::-1]


def _without_times(step: Step) -> tuple[object, ...]:
    place = step.thread, step.hops, step.queued_at, step.behind, step.other_thread
    return step.activity, *place


def _join_equal(steps: Iterable[Step]) -> list[Step]:
    joined = []
    for _, group in groupby(steps, _without_times):
        first, *others = group
        joined.append(replace(first, ended=others[-1].ended) if others else first)
    return joined


def _summarize(steps: Sequence[Step]) -> list[Step]:
    """Keep the long steps, and replace each run of short ones by one step per kind.

    Within such a run, the order is lost but the totals stay right.
    """
    min_seconds = (steps[-1].ended - steps[0].began) / (MAX_STEPS / 4)
    summary: list[Step] = []
    for is_long, group in groupby(steps, lambda step: step.seconds >= min_seconds):
        run = list(group)
        summary += run if is_long else _totals_by_kind(run)
    return summary


def _totals_by_kind(steps: Sequence[Step]) -> Iterator[Step]:
    kinds = defaultdict[object, list[Step]](list)
    for step in steps:
        servers = tuple(hop.server for hop in step.hops)
        kinds[step.activity, servers, step.queued_at, bool(step.other_thread)].append(step)
    position = steps[0].began
    for same in kinds.values():
        ended = position + sum(step.seconds for step in same)
        yield replace(max(same, key=lambda step: step.seconds), began=position, ended=ended)
        position = ended
