"""Finds the calls that were linked to a request only by a coincidence of timing.

An event loop works for many requests, and the tracer sees only the order of its system calls. So a
call is linked to the request that the loop has just read, or to the one that it answers next:

    ms             0         10           40       60
    GET /orders    |----------------------|
    GET /status              |---------------------|
    the call                 |------------|

Here the two hints disagree. A coincidence does not recur, so a link that has only one of the hints
stands only if most requests of the route are linked to such a call.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from kvtop.analysis.requests.observed import BatchIndex
from kvtop.model.events import KernelState, ObservedExchange, RequestObservations
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW

_HINTS = 2
"""How many hints a call has. If the link of one is removed, that of the other takes its place."""


def remove_chance_links(index: BatchIndex, batch: RequestObservations) -> None:
    """Unlink each request and call of a batch that are linked without sufficient evidence."""
    callers = {call.pid for call in batch.exchanges if call.is_call}
    by_route = defaultdict[tuple[int, str], list[ObservedExchange]](list)
    for request in batch.exchanges:
        if not request.is_call and request.pid in callers and index.may_share_thread(request):
            by_route[request.pid, request.name].append(request)
    for _ in range(_HINTS):
        links = [link for requests in by_route.values() for link in _chance_links(index, requests)]
        if not links:
            return
        for request, call in links:
            index.remove_link(request, call)


def _chance_links(
    index: BatchIndex, of_route: list[ObservedExchange]
) -> Iterator[tuple[ObservedExchange, ObservedExchange]]:
    linked = [(request, index.calls_of(request)) for request in of_route]
    # The batch may lack the calls of the other requests.
    complete = [calls for request, calls in linked if index.was_followed(request)]
    complete = complete or [calls for _, calls in linked]
    requests_with = Counter(callee for calls in complete for callee in set(map(_callee, calls)))
    requests_to = Counter(
        endpoint for calls in complete for endpoint in {call.endpoint for call in calls}
    )
    for request, calls in linked:
        next_actions = *(call.began for call in calls[1:]), request.responded
        for call, acted_at in zip(calls, next_actions, strict=False):
            # The name of a request's only call may vary, as in /rates/EUR and /rates/USD.
            alike = requests_to[call.endpoint] if len(calls) == 1 else requests_with[_callee(call)]
            is_usual = 2 * alike > len(complete)
            is_forwarded = bool(call.name) and call.name == request.name
            if is_usual or is_forwarded or index.blocks_thread(call):
                continue
            if _has_rival(index, request, call, until=acted_at):
                # The route's other answers after that response are coincidences too.
                yield from ((other, call) for other in of_route)
            elif call.parent != request.id or not _stays_busy(index, call, until=acted_at):
                yield request, call


def _callee(call: ObservedExchange) -> tuple[str, str]:
    return call.endpoint, call.name


def _has_rival(
    index: BatchIndex, request: ObservedExchange, call: ObservedExchange, until: float
) -> bool:
    """Return whether a response was first followed by an answer of another route, with no call.

    A loop that wakes up late finds the response ready together with the timers of other requests,
    and answers all of them without a pause.
    """
    return any(
        other.name != request.name and not index.calls_of(other)
        for other in index.on_thread(call.last_thread, call.read, until, is_call=False)
        if other.read <= call.began and other.responded < until
    )


def _stays_busy(index: BatchIndex, call: ObservedExchange, until: float) -> bool:
    """Return whether the thread that read a response was seen to go on without a pause."""
    return not any(
        wait.awaits_events or wait.state is KernelState.UNOBSERVED or index.is_idle_in_go(wait)
        for wait in index.intervals(call.last_thread, max(call.read, call.ended), until)
        if wait.seconds >= MIN_SECONDS_TO_FOLLOW
    )
