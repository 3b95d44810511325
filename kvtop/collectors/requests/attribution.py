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

from kvtop.collectors.requests.exchange_index import ExchangeIndex, overlap
from kvtop.collectors.requests.own_calls import CallMatcher, OwnCalls
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.timelines import Span, Timelines
from kvtop.events import Activity, Hop, Step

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
_WAITS_FOR_THREAD = Activity.LOCK, Activity.PARKED


class _Context(NamedTuple):
    """How the examination got to a thread."""

    request: Exchange
    """The request of the innermost server."""
    hops: tuple[Hop, ...] = ()
    queued_at: str = ""
    threads: tuple[int, ...] = ()
    """The threads that wait for this one, directly or not."""


class Attributor:
    """Explains requests from the recent exchanges and thread timelines."""

    def __init__(
        self,
        index: ExchangeIndex,
        timelines: Timelines,
        thread_name: Callable[[int, int], str],
    ) -> None:
        """``thread_name`` takes a PID and a TID. A process has the name of its main thread."""
        self._index = index
        self._timelines = timelines
        self._matcher = CallMatcher(index, timelines)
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
            spans = self._timelines.spans(request.last_thread, request.read, request.ended)
            if not any(span.activity is Activity.PARKED for span in spans):
                return OwnCalls()
        return self._matcher.calls_of(request)

    def _serving(
        self, context: _Context, thread: int, began: float, ended: float
    ) -> Iterator[Step]:
        spans = _fold_parked(self._timelines.spans(thread, began, ended))
        return self._spans(context, thread, spans, may_park=True)

    def _thread(self, context: _Context, thread: int, began: float, ended: float) -> Iterator[Step]:
        spans = self._timelines.spans(thread, began, ended)
        return self._spans(context, thread, spans, may_park=False)

    def _spans(
        self, context: _Context, thread: int, spans: Sequence[Span], may_park: bool
    ) -> Iterator[Step]:
        """Explain a thread's spans. ``may_park`` is set if it may be idle while a request waits."""
        for span in _with_final_wakers(spans):
            is_blocked = span.activity is Activity.READ
            if span.activity is Activity.PARKED and not may_park and not context.threads:
                is_blocked = True  # A worker that ignores its queue may be in epoll for a call.
            call = self._awaited_call(thread, span) if is_blocked else None
            if call is not None:
                yield from self._call(context, call, span.began, span.ended)
            elif self._follows_waker(context, thread, span):
                inner = context._replace(threads=(*context.threads, thread))
                yield from self._thread(inner, span.waker, span.began, span.ended)
            else:
                yield self._step(context, thread, span)

    def _awaited_call(self, thread: int, span: Span) -> Exchange | None:
        if span.seconds < MAX_SECONDS_TO_NEAREST_CALL and span.activity is Activity.READ:
            margin = MAX_SECONDS_TO_NEAREST_CALL
            exact = self._index.on_thread(thread, span.began, span.ended, is_call=True)
            nearby = span.began - margin, span.ended + margin
            return exact or self._index.on_thread(thread, *nearby, is_call=True)
        call = self._index.on_thread(thread, span.began, span.ended, is_call=True)
        if call is None or overlap(call, span.began, span.ended) < span.seconds / 2:
            return None
        return call

    @staticmethod
    def _follows_waker(context: _Context, thread: int, span: Span) -> bool:
        if span.activity not in _WAITS_FOR_THREAD or span.seconds < MIN_SECONDS_TO_FOLLOW:
            return False
        if span.waker in (0, thread, *context.threads):
            return False
        return len(context.threads) < MAX_WAKERS

    def _step(self, context: _Context, thread: int, span: Span) -> Step:
        activity = span.activity
        if activity is Activity.LOCK and not span.waker and span.seconds >= MIN_SECONDS_TO_FOLLOW:
            activity = Activity.PARKED  # No thread released it: this was a timed wait.
        behind = ""
        if (context.queued_at or context.threads) and span.seconds >= MIN_SECONDS_TO_FOLLOW:
            other = self._index.on_thread(thread, span.began, span.ended, is_call=False)
            if other is not None and other is not context.request:
                behind = other.name
        return Step(
            activity.value,
            span.began,
            span.ended,
            span.tid,
            activity,
            context.hops,
            context.queued_at,
            behind,
            other_thread=self._thread_name(span.pid, span.tid) if context.threads else "",
        )

    def _call(
        self, context: _Context, call: Exchange, began: float, ended: float
    ) -> Iterator[Step]:
        """Explain a wait for a call: by the server's own request, as far as that is known."""
        served = self._index.other_end(call)
        hops = (*context.hops, self._hop(call, served))

        def waiting(first: float, last: float) -> Iterator[Step]:
            if first < last:
                activity = Activity.UPSTREAM
                yield Step(activity.value, first, last, 0, activity, hops, context.queued_at)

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
            Activity.CONNECTION.value,
            began,
            ended,
            activity=Activity.CONNECTION,
            hops=context.hops,
            queued_at=context.queued_at,
            behind=self._hop(call, self._index.other_end(call)).server,
            connection_limit=own.connection_limit,
        )


def _fold_parked(spans: Sequence[Span]) -> Sequence[Span]:
    """Join an event loop's idle spans: what it does between them is for other requests."""
    idle = [index for index, span in enumerate(spans) if span.activity is Activity.PARKED]
    if len(idle) <= 1:
        return spans
    first, last = idle[0], idle[-1]
    parked = spans[last]._replace(began=spans[first].began)
    if sum(spans[index].seconds for index in idle) < MIN_IDLE_SHARE_OF_PARKED * parked.seconds:
        return spans
    return [*spans[:first], parked, *spans[last + 1 :]]


def _with_final_wakers(spans: Sequence[Span]) -> list[Span]:
    """Give the attempts to get a lock that timed out the waker of the attempt that succeeded."""
    result, waker, seconds_since_wait = [], 0, 0.0
    for span in reversed(spans):
        if span.activity is Activity.LOCK:
            is_retried = not span.waker and seconds_since_wait <= MAX_SECONDS_BETWEEN_RETRIES
            waker = waker if is_retried else span.waker
            seconds_since_wait = 0.0
            result.append(span._replace(waker=waker))
            continue
        if span.activity is not Activity.RUNNABLE:
            seconds_since_wait += span.seconds
        result.append(span)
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
