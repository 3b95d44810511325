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
from collections.abc import Callable, Sequence
from operator import attrgetter, itemgetter

from kvtop.model.events import ObservedExchange, ThreadInterval
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW

_Test = Callable[[ObservedExchange, ObservedExchange, ObservedExchange], bool]
"""Whether a request (first) took a step (second) because of the response to a call (third)."""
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
        self._by_id = {one.id: one for one in exchanges}
        self._last_calls = {(one.previous, one.name) for one in exchanges if not one.is_call}
        """The (call ID, route) of each response that an answer has followed."""
        self._replay(exchanges, idle)
        tangled = [one for one in exchanges if len(self._candidates.get(one.id, ())) > 1]
        if not tangled and not self._queued:
            return
        answered = [one for one in exchanges if not (one.is_call or one.is_unanswered)]
        # A request whose own call may be missing must not take that of another.
        answered.sort(key=lambda one: (not one.has_all_calls, one.responded))
        self._earliest = {one.id: one for one in answered}
        """The earliest step that is known of each request: its answer, or one of its calls."""
        # Where both of the tracer's hints agree, they stand. That is the rule in Node.js and nginx.
        for request in answered:
            while self._claim(request, self._has_both_hints):
                pass
        # An answer is better evidence than a call, so each request gets its last call first.
        for fits in (self._was_ready_for, self._has_queued_for):
            for request in answered:
                if self._earliest[request.id] is request:
                    self._claim(request, fits)
        for request in answered:
            while self._claim(request, self._was_ready_for):
                pass
        for call in self._queued.values():
            if (owner := self._claimed.get(call.id)) and self._may_own(owner, call):
                self.owners[call.id] = owner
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
        unhandled = deque[ObservedExchange](maxlen=_MAX_READY)
        of_queued = deque[ObservedExchange](maxlen=_MAX_READY)
        latest_time, latest_id, has_answered = 0.0, 0, False
        for time, is_read, exchange in sorted(steps, key=itemgetter(0)):
            if was_idle := _was_idle(idle, latest_time, time):
                ready, has_answered = {}, False
                unhandled.clear()
                of_queued.clear()
            follows_own_send = latest_id == exchange.id
            has_run_others = is_read and exchange.is_call and not follows_own_send
            if has_run_others and not _was_idle(idle, exchange.began, time):
                self._overrun.add(exchange.id)
            latest_time, latest_id = time, exchange.id
            if is_read:
                woken = {exchange.id: exchange}
                if exchange.is_call:
                    woken = self._candidates.get(exchange.id, {})
                latest = list((ready | woken if unhandled else woken).values())[-_MAX_READY:]
                ready = {one.id: one for one in latest if one.ended >= time}
                if follows_own_send and not was_idle:
                    # A task that blocks the loop in a call goes on before the others.
                    unhandled.appendleft(exchange)
                    continue
                unhandled.append(exchange)
                if exchange.id in self._queued:
                    of_queued.append(exchange)
                continue
            self._ready_responses[exchange.id] = tuple(one for one in unhandled if one.is_call)
            if unhandled and (exchange.is_call or exchange.has_all_calls):
                unhandled.popleft()
            if exchange.is_call:
                self._candidates[exchange.id] = ready
                if has_answered:
                    self._queued[exchange.id] = exchange
            else:
                has_answered = True
                self._queued_before[exchange.id] = tuple(of_queued)

    def _claim(self, request: ObservedExchange, fits: _Test) -> bool:
        """Give a request the call that led to its earliest known step. Return whether one fits."""
        step = self._earliest[request.id]
        read = *self._ready_responses[step.id], *self._queued_before.get(step.id, ())
        for call in read:
            if call.id not in self._claimed and fits(request, step, call):
                self._claimed[call.id], self._earliest[request.id] = request, call
                return True
        return False

    def _has_both_hints(
        self, request: ObservedExchange, step: ObservedExchange, call: ObservedExchange
    ) -> bool:
        # A queued call inherits both hints from the call whose connection it takes over.
        ends_other = step is not request and (call.id, request.name) in self._last_calls
        has_hints = call.id == step.previous and call.parent == request.id
        return has_hints and not ends_other and call in self._ready_responses[step.id]

    def _was_ready_for(
        self, request: ObservedExchange, step: ObservedExchange, call: ObservedExchange
    ) -> bool:
        candidates = self._candidates.get(call.id, {})
        if call.id in self._overrun and len({one.name for one in candidates.values()}) > 1:
            return False
        # A request that has queued for a connection was not ready, and so is no candidate.
        has_queued = call.id == step.previous and step is request and request.read <= call.began
        is_unhandled = call in self._ready_responses[step.id]
        return is_unhandled and (has_queued or request.id in candidates)

    def _has_queued_for(
        self, request: ObservedExchange, _step: ObservedExchange, call: ObservedExchange
    ) -> bool:
        is_queued = call.id in self._queued and call.id not in self._overrun
        return is_queued and self._may_own(request, call)

    def _may_own(self, request: ObservedExchange, call: ObservedExchange) -> bool:
        """Return whether a queued call may be a request's. It is never taken from another route."""
        parent = self._by_id.get(call.parent)
        is_free = parent is None or parent.ended < call.responded or parent.name == request.name
        return is_free and request.read <= call.began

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
