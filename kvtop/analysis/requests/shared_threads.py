"""Finds the other requests that a thread may be working for.

`attribution` notes them in a request's stages. `event_loops` later decides from the stack samples
which request the thread did work for.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import pairwise

from msgspec.structs import replace

from kvtop.analysis.requests.observed import (
    MAX_REACTION_SECONDS,
    BatchIndex,
    most_overlapping,
)
from kvtop.analysis.requests.stages import (
    OpenRequests,
    Phase,
    Stage,
)
from kvtop.analysis.requests.wait_chain import (
    Chain,
    stage_of,
)
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    ThreadInterval,
)
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW
from kvtop.model.events.threads import with_range

WANTS_CPU = KernelState.RUNNING, KernelState.RUNNABLE
_PHASES_OF_OWN_THREAD = Phase.WORKING, Phase.SENDING, Phase.QUEUED
BLOCKING_STATES = KernelState.SLEEP, KernelState.SYNC, KernelState.DISK, KernelState.CHILD
"""The kernel states, other than reads, in which a handler's blocking call stalls its whole
thread."""


class SharedThreads:
    """Answers which of a batch's requests share a thread at a time."""

    def __init__(self, index: BatchIndex) -> None:
        self._index = index
        self._calls_beside_work: dict[tuple[int, int], list[ObservedExchange]] = {}
        """A cache of each request's calls during which a thread did other work, keyed by (request
        ID, TID). A request may have hundreds of calls to search."""

    def may_compute_for_others(self, chain: Chain, interval: ThreadInterval) -> bool:
        """Return whether an interval is CPU time that may have gone to other requests."""
        if chain.phase not in _PHASES_OF_OWN_THREAD or chain.hops or chain.other_hops:
            return False
        is_own = (
            self._index.has_one_thread(chain.request) and interval.tid == chain.request.last_thread
        )
        is_long = interval.seconds >= MIN_SECONDS_TO_FOLLOW
        return is_own and is_long and interval.state is KernelState.RUNNING

    def explain_shared_cpu_time(self, chain: Chain, interval: ThreadInterval) -> Iterator[Stage]:
        """Split an interval of CPU time wherever the thread reads or answers another request.

        Each stage lists the requests that are open during it, for `event_loops` to choose from.
        """
        others, start, end = (
            self._other_open_requests(chain.request, interval),
            interval.start,
            interval.end,
        )
        times = {time for other in others for time in (other.read, other.ended)}
        cuts = sorted(time for time in times if start < time < end)
        for first, last in pairwise([start, *cuts, end]):
            still_open = [other for other in others if other.read <= first < other.ended]
            stage = stage_of(self._index, chain, with_range(interval, first, last))
            yield _with_open_requests(stage, chain.request, still_open)

    def with_blocked_thread(
        self, request: ObservedExchange, stages: Sequence[Stage]
    ) -> Iterator[Stage]:
        """Add the thread's open requests to each stage that is spent in a blocking call.

        On an event loop, any of those requests may have made the call. The `event_loops` module
        decides which.
        """
        intervals = self._index.intervals(request.last_thread, request.began, request.ended)
        waits = [
            interval
            for interval in intervals
            if interval.is_reading or interval.state in BLOCKING_STATES
            if interval.seconds >= MIN_SECONDS_TO_FOLLOW
        ]
        ends, others = (
            [wait.end for wait in waits],
            cache(partial(self._other_open_requests, request)),
        )
        for stage in stages:
            middle = (stage.began + stage.ended) / 2
            index = bisect_left(ends, middle)
            if index < len(waits) and waits[index].start <= middle:
                stage = _with_open_requests(stage, request, others(waits[index]), waits[index])
            yield stage

    def only_lacks_cpu(self, chain: Chain, interval: ThreadInterval) -> bool:
        """Return whether a thread waits for a CPU, and serves no other request meanwhile."""
        is_runnable = interval.state is KernelState.RUNNABLE
        return is_runnable and self._other_request(chain, interval.tid, interval) is None

    def with_request_ahead(self, chain: Chain, thread: int, interval: ThreadInterval) -> Chain:
        """Return the chain with the route that a thread serves while the request waits for it."""
        if chain.behind or not chain.phase.is_for_others:
            return chain
        other = self._other_request(chain, thread, interval)
        return chain if other is None else replace(chain, behind=other.name)

    def _other_open_requests(
        self, request: ObservedExchange, during: ThreadInterval
    ) -> list[ObservedExchange]:
        others = (other for other in self._index.in_progress(during) if other is not request)
        return [other for other in others if not self._awaits_response(other, during)]

    def _other_request(
        self, chain: Chain, thread: int, interval: ThreadInterval
    ) -> ObservedExchange | None:
        """Return the other request that a thread served for the largest part of an interval."""
        if self._index.has_goroutines(interval.pid or chain.request.pid):
            return None
        served = self._index.on_thread(thread, interval.start, interval.end, is_call=False)
        others = (other for other in served if other is not chain.request)
        # An event loop neither computes nor wants a CPU for a request that awaits a response.
        if interval.state in WANTS_CPU:
            others = (other for other in others if not self._awaits_response(other, interval))
        return most_overlapping(others, interval.start, interval.end)

    def _awaits_response(self, request: ObservedExchange, interval: ThreadInterval) -> bool:
        """Return whether ``request`` awaited a response while its thread did other work.

        The whole of ``interval`` must lie within one of the request's calls.
        """
        key = request.id, interval.tid
        if key not in self._calls_beside_work:
            calls = self._index.calls_of(request)
            self._calls_beside_work[key] = [
                call for call in calls if self._computes_during(call, interval.tid)
            ]
        calls = self._calls_beside_work[key]
        return any(call.began <= interval.start and interval.end <= call.read for call in calls)

    def _computes_during(self, call: ObservedExchange, thread: int) -> bool:
        """Return whether a thread used more CPU time during a call than the call itself needs."""
        if call.last_thread != thread or call.read - call.began <= MAX_REACTION_SECONDS:
            return False
        intervals = self._index.intervals(thread, call.began, call.read)
        running = (interval for interval in intervals if interval.state is KernelState.RUNNING)
        return sum(interval.seconds for interval in running) > MAX_REACTION_SECONDS


def _with_open_requests(
    stage: Stage,
    request: ObservedExchange,
    others: Sequence[ObservedExchange],
    blocked: ThreadInterval | None = None,
) -> Stage:
    """Return a stage with the list of requests that its thread may be working on.

    ``blocked`` is the thread's whole wait, if the stage lies in a blocking call.
    """
    own = [request] if stage.is_own else []
    name, order = request.name, (request.read, request.id)
    turn = sum(other.name == name and (other.read, other.id) < order for other in others)
    open_requests = OpenRequests(tuple(each.name for each in (*own, *others)), turn, blocked)
    return replace(stage, work=replace(stage.work, open_requests=open_requests))
