"""Finds the request of each call that an event loop sent while several requests were ready.

The tracer links a call to the request that the thread has read last. But asyncio reads all ready
sockets first, and then runs their tasks in turn, so the last request gets the calls of all:

    read A, read B, send 1, send 2   (idle)   response 1, answer A   (idle)   response 2, answer B

Calls 1 and 2 are *tangled*, and A and B are their *candidates*. The responses decide: A is answered
right after response 1, with no idle time between them, so call 1 is A's. If several responses were
ready, the tasks are taken to run in the order in which the responses were read.

A call that is sent right after an answer may have *queued* for that request's connection. No read
has made its request ready, so there too only the response can decide.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from operator import attrgetter, itemgetter

from kvtop.model.events import ObservedExchange, ThreadInterval
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW

_MAX_READY = 64
"""The most ready requests and responses that are remembered. This bounds the work for each call."""


class TangledCalls:
    """Matches the tangled calls of one event loop to its requests."""

    def __init__(
        self, exchanges: Sequence[ObservedExchange], idle: Sequence[ThreadInterval]
    ) -> None:
        """``idle`` has the loop's waits for events, sorted by time."""
        self.owners: dict[int, ObservedExchange] = {}
        """The request of each tangled call that could be matched, by the call's ID."""
        self.undecided = set[tuple[int, int]]()
        """The (request ID, call ID) of each candidate of the other tangled calls."""
        self._candidates: dict[int, dict[int, ObservedExchange]] = {}
        """The requests that were ready when each call was sent, by the call's and their own ID."""
        self._ready_responses: dict[int, tuple[ObservedExchange, ...]] = {}
        """For each call and request, the calls whose responses had been read but not acted on when
        it was sent or answered, oldest first."""
        self._overrun = set[int]()
        """The IDs of the calls during which the loop ran other tasks, and was never idle. So many
        responses are then ready at once that their order cannot tell routes apart."""
        self._queued: dict[int, ObservedExchange] = {}
        """The calls that were sent after an answer, with no idle time in between, by ID."""
        self._queued_before: dict[int, tuple[ObservedExchange, ...]] = {}
        """For each request, the queued calls whose responses were read between the loop's last idle
        time and the answer, oldest first."""
        self._claimed: dict[int, ObservedExchange] = {}
        self._replay(exchanges, idle)
        tangled = [one for one in exchanges if len(self._candidates.get(one.id, ())) > 1]
        if not tangled and not self._queued:
            return
        answered = [one for one in exchanges if not (one.is_call or one.is_unanswered)]
        answered.sort(key=attrgetter("responded"))
        # Where both of the tracer's hints agree, they stand. That is the rule in Node.js and nginx.
        steps = [self._claim_backward(one, one, needs_both_hints=True) for one in answered]
        for request, step in zip(answered, steps, strict=True):
            self._claim_backward(request, step, needs_both_hints=False)
        self._assign_queued(answered, {one.id: one for one in exchanges})
        self._assign(sorted(tangled, key=_sent_at))

    def _replay(
        self, exchanges: Sequence[ObservedExchange], idle: Sequence[ThreadInterval]
    ) -> None:
        """Follow the loop's queue: a read makes a task ready, and a send or an answer runs one."""
        steps = [
            (one.read, True, one) for one in exchanges if not (one.is_call and one.is_unanswered)
        ]
        steps += [
            (_sent_at(one) if one.is_call else one.responded, False, one) for one in exchanges
        ]
        ready: dict[int, ObservedExchange] = {}
        responses = deque[ObservedExchange](maxlen=_MAX_READY)
        of_queued = deque[ObservedExchange](maxlen=_MAX_READY)
        queue_length, latest_time, latest_id, has_answered = 0, 0.0, 0, False
        for time, is_read, exchange in sorted(steps, key=itemgetter(0)):
            if _was_idle(idle, latest_time, time):
                ready, queue_length, has_answered = {}, 0, False
                responses.clear()
                of_queued.clear()
            has_run_others = is_read and exchange.is_call and latest_id != exchange.id
            if has_run_others and not _was_idle(idle, exchange.began, time):
                self._overrun.add(exchange.id)
            latest_time, latest_id = time, exchange.id
            if is_read:
                woken = {exchange.id: exchange}
                if exchange.is_call:
                    woken = self._candidates.get(exchange.id, {})
                    responses.append(exchange)
                if exchange.id in self._queued:
                    of_queued.append(exchange)
                latest = list((ready | woken if queue_length else woken).values())[-_MAX_READY:]
                ready = {one.id: one for one in latest if one.ended >= time}
                queue_length += 1
                continue
            queue_length = max(0, queue_length - 1)
            self._ready_responses[exchange.id] = tuple(responses)
            if responses:
                responses.popleft()
            if exchange.is_call:
                self._candidates[exchange.id] = ready
                if has_answered:
                    self._queued[exchange.id] = exchange
            else:
                has_answered = True
                self._queued_before[exchange.id] = tuple(of_queued)

    def _claim_backward(
        self, request: ObservedExchange, step: ObservedExchange, needs_both_hints: bool
    ) -> ObservedExchange:
        """Give a request the calls that led up to ``step``: its answer, or one of its calls.

        Return the earliest step that is known then.
        """

        def leads_to_step(call: ObservedExchange) -> bool:
            is_previous = call.id == step.previous
            if needs_both_hints:
                return is_previous and call.parent == request.id
            # A request that has queued for a connection was not ready, and so is no candidate.
            has_queued = is_previous and step is request and request.read <= call.began
            candidates = self._candidates.get(call.id, {})
            if call.id in self._overrun and len({one.name for one in candidates.values()}) > 1:
                return False
            return has_queued or request.id in candidates

        while True:
            free = (one for one in self._ready_responses[step.id] if one.id not in self._claimed)
            if (call := next(filter(leads_to_step, free), None)) is None:
                return step
            self._claimed[call.id], step = request, call

    def _assign_queued(
        self, answered: Sequence[ObservedExchange], by_id: Mapping[int, ObservedExchange]
    ) -> None:
        """Give each queued call to a request that is answered after its response.

        A call is never taken from a request of another route.
        """

        def may_own(request: ObservedExchange, call: ObservedExchange) -> bool:
            parent = by_id.get(call.parent)
            is_free = parent is None or parent.ended < call.responded or parent.name == request.name
            return is_free and request.read <= call.began

        served = {request.id for request in self._claimed.values()}
        for request in (one for one in answered if one.id not in served):
            free = (one for one in self._queued_before[request.id] if one.id not in self._claimed)
            fitting = (one for one in free if one.id not in self._overrun and may_own(request, one))
            if call := next(fitting, None):
                self._claimed[call.id] = request
        for call in self._queued.values():
            if (owner := self._claimed.get(call.id)) and may_own(owner, call):
                self.owners[call.id] = owner

    def _assign(self, tangled: Sequence[ObservedExchange]) -> None:
        """Set `owners`. Requests of one route are alike, so they share the unclaimed calls."""
        counts = Counter(request.id for request in self._claimed.values())
        for call in tangled:
            candidates = self._candidates[call.id].values()
            still_open = [one for one in candidates if call.responded <= one.ended]
            if call.id in self._claimed:
                self.owners[call.id] = self._claimed[call.id]
            elif len({request.name for request in still_open}) == 1:
                owner = min(still_open, key=lambda one: (counts[one.id], one.id != call.parent))
                self.owners[call.id] = owner
                counts[owner.id] += 1
            else:
                self.undecided.update((request.id, call.id) for request in still_open)


def _was_idle(idle: Sequence[ThreadInterval], start: float, end: float) -> bool:
    """Return whether a loop was idle in a range. The times of brief waits are only estimates."""
    first = bisect_right(idle, start, key=attrgetter("end"))
    last = bisect_right(idle, end, key=attrgetter("start"))
    return any(
        min(end - wait.start, wait.end - start, end - start, wait.seconds) >= MIN_SECONDS_TO_FOLLOW
        for wait in idle[first:last]
    )


def _sent_at(call: ObservedExchange) -> float:
    return call.connecting or call.began
