"""Finds the common cause of the slowest requests in their traces.

A request has stages, such as "majority", and causes: what held up the thread that a stage waited
for. `explain` returns the cause that accounts for the most time, or else the longest stage.
`messages.py` has the wording. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from heapq import nlargest
from itertools import chain
from statistics import median, mode

from kvtop.analysis.requests.evidence import (
    Affected,
    CommonStall,
    DiskBoundWrites,
    Evidence,
    LeaderChange,
    SlowStage,
)
from kvtop.analysis.requests.stages import Cause, Request, Stage, Traces, timed_request, total
from kvtop.events import Marker, MarkerKind, RequestTrace, StallCause
from kvtop.state.leadership import LEADER_LOSS_MARKERS

MAX_REQUESTS = 200
MIN_SLOW_SECONDS = 0.01
MIN_TIMES_USUAL = 3.0
MIN_SLOW_REQUESTS = 5
_MIN_EXPLAINED = 0.5
"""The part of its time (0..1) that a request must spend in a wait to be explained by it."""
_SECONDS_AROUND = 5.0
"""Other processes may report their part of a request so much earlier or later."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """``evidence`` is None if no cause stands out; ``requests`` has the slowest first."""

    evidence: Evidence | None = None
    kind: StallCause | None = None
    process: str = ""
    """The process in which the requests were held up."""
    share: float = 0.0
    """The part (0..1) of the slow requests' time that this explains."""
    causes: tuple[Cause, ...] = ()
    """Every wait that ``evidence`` counts."""
    requests: tuple[Request, ...] = ()
    slow_count: int = 0
    """How many requests were slow; time in the queue behind an earlier request does not count."""


def explain(
    traces: Iterable[RequestTrace],
    start: float,
    end: float,
    usual: float = 0.0,
    markers: Iterable[Marker] = (),
) -> Explanation:
    """Explain the requests that ended in [start, end]; ``usual`` is the median latency, seconds.

    ``markers`` tell which nodes were killed.
    """
    requests = _slowest_between(traces, start, end)
    # While it was queued, it waited for the one before: that one tells why.
    own = (replace(r, stages=r.stages[r.stages[0].name == "queued" :]) for r in requests)
    slow = [
        request
        for request in own
        if request.seconds > max(MIN_SLOW_SECONDS, MIN_TIMES_USUAL * usual)
        or any(cause.kind is StallCause.NO_LEADER for cause in request.causes)
    ]
    # Requests with a name have a usual duration of their own.
    unusual = [
        one for one in slow if one.name and one.seconds > MIN_TIMES_USUAL * one.usual_seconds
    ]
    explanation = _strongest([_explain_waits(slow), _explain_longest_stage(unusual)])
    if explanation.evidence is None:
        explanation = _explain_slow_disk(requests, usual)
    explanation = _with_election_reason(explanation, markers)
    if explanation.evidence is None:
        explanation = _explain_longest_stage(slow)
    return replace(explanation, requests=tuple(requests), slow_count=len(slow))


def _slowest_between(traces: Iterable[RequestTrace], start: float, end: float) -> list[Request]:
    traces = [one for one in traces if start - _SECONDS_AROUND <= one.time <= end + _SECONDS_AROUND]
    joined = Traces(traces)
    of_clients = (
        (trace.label, request)
        for trace in traces
        for request in trace.requests
        if start <= request.ended <= end and request.began <= request.sent_at < request.ended
        if joined.leader_at(request.began)
        or not request.retry_reason  # There was no first leader yet.
    )
    slowest = nlargest(MAX_REQUESTS, of_clients, key=lambda labelled: labelled[1].seconds)
    timed = (
        timed_request(trace.label, request)
        for trace in traces
        for request in trace.timed
        if start <= request.ended <= end and request.began < request.ended
    )
    requests = [*(joined.request(client, request) for client, request in slowest), *timed]
    return nlargest(MAX_REQUESTS, requests, key=lambda request: request.seconds)


def _strongest(explanations: Iterable[Explanation]) -> Explanation:
    return max(explanations, key=lambda explanation: total(explanation.causes))


# ---- what they waited for -----------------------------------------------------------------------


def _explain_waits(slow: Iterable[Request]) -> Explanation:
    """Name what writes waited for, or reads; if neither have a common cause, all together."""
    slow = [request for request in slow if not request.name]
    by_kind = (
        [request for request in slow if request.is_write is write] for write in (True, False)
    )
    found = _strongest(_explain_waits_of(requests) for requests in by_kind)
    return found if found.evidence else _explain_waits_of(slow)


def _explain_waits_of(slow: Sequence[Request]) -> Explanation:
    weights = defaultdict[StallCause, float](float)
    for cause in chain.from_iterable(request.causes for request in slow):
        # Squares, as one long wait makes a request slow; all requests have many short ones.
        weights[cause.kind] += cause.seconds**2
    kinds = sorted(weights, key=weights.__getitem__, reverse=True)
    explanations = (_explain_waits_of_kind(kind, slow) for kind in kinds)
    return next(
        (explanation for explanation in explanations if explanation.evidence), Explanation()
    )


def _explain_waits_of_kind(kind: StallCause, slow: Sequence[Request]) -> Explanation:
    """Explain the slow requests by one kind of stall, if enough of them waited for it."""
    waits = [[cause for cause in request.causes if cause.kind is kind] for request in slow]
    seconds = defaultdict[str, float](float)
    for cause in chain.from_iterable(waits):
        seconds[cause.process] += cause.seconds
    labels = sorted(seconds, key=seconds.__getitem__, reverse=True)
    if kind is not StallCause.NO_CPU:  # Only of the processes that mattered.
        labels = [label for label in labels if seconds[label] >= 0.4 * seconds[labels[0]]]
        waits = [[cause for cause in causes if cause.process in labels] for causes in waits]
    operation = slow[0].kind if len({request.is_write for request in slow}) == 1 else "request"
    affected, share = _spent_mostly(waits, slow, operation)
    fewest = 1 if kind is StallCause.NO_LEADER else MIN_SLOW_REQUESTS
    if affected.count < fewest or (share < 0.25 and affected.count < len(slow) / 2):
        return Explanation()
    evidence = CommonStall(kind, tuple(sorted(labels[:2])), affected)
    return Explanation(evidence, kind, labels[0], share, tuple(chain.from_iterable(waits)))


def _spent_mostly(
    spent: Iterable[Iterable[Cause | Stage]], slow: Sequence[Request], operation: str
) -> tuple[Affected, float]:
    """Return the requests that spent most of their time in ``spent``, which has a list for each
    request, and the share of all requests' time that ``spent`` takes."""
    parts = [total(waits) for waits in spent]
    mostly = [
        (part, request.seconds)
        for part, request in zip(parts, slow, strict=True)
        if part >= _MIN_EXPLAINED * request.seconds
    ]
    part, whole = map(median, zip(*mostly, strict=True)) if mostly else (0.0, 0.0)
    share = sum(parts) / sum(request.seconds for request in slow)
    return Affected(len(mostly), len(slow), operation, part, whole), share


def _with_election_reason(found: Explanation, markers: Iterable[Marker]) -> Explanation:
    """If requests waited for a new leader, add why the old one was lost."""
    if found.kind is not StallCause.NO_LEADER or not isinstance(found.evidence, CommonStall):
        return found
    longest = max(found.causes, key=lambda cause: cause.seconds)
    fault, election = _leader_change_markers(longest, markers)
    change = LeaderChange(longest.process, found.evidence.affected, fault, election)
    stalls = max((cause.reasons for cause in found.causes), key=total)
    if fault or not stalls:
        return replace(found, evidence=change)
    change = replace(change, stall=stalls[0].kind, stall_seconds=total(stalls))
    return replace(found, evidence=change, kind=stalls[0].kind, causes=stalls)


def _leader_change_markers(wait: Cause, markers: Iterable[Marker]) -> tuple[str, str]:
    """Return the texts of the fault that began a wait for a leader, and the election that ended it.

    Either may be ''.
    """
    fault = election = ""
    for marker in markers:
        is_fault = marker.kind in LEADER_LOSS_MARKERS and marker.label == wait.process
        if is_fault and wait.began - _SECONDS_AROUND < marker.time < wait.ended:
            fault = marker.text
        is_first_election = marker.kind is MarkerKind.ELECTION and not election
        if is_first_election and wait.began < marker.time < wait.ended + _SECONDS_AROUND:
            election = marker.text
    return fault, election


# ---- without a common wait ----------------------------------------------------------------------


def _explain_longest_stage(slow: Sequence[Request]) -> Explanation:
    if not slow:
        return Explanation()
    name, label = mode((one.longest_stage.name, one.longest_stage.process) for one in slow)
    spent = [
        [stage for stage in request.stages if (stage.name, stage.process) == (name, label)]
        for request in slow
    ]
    affected, share = _spent_mostly(spent, slow, "request")
    count = affected.count
    kind = StallCause.STEP if slow[0].name else None
    if count < MIN_SLOW_REQUESTS or (kind is None and count <= _MIN_EXPLAINED * len(slow)):
        return Explanation()
    causes = tuple(
        Cause(StallCause.STEP, label, stage.began, stage.ended, thread=stage.thread)
        for stage in chain.from_iterable(spent)
    )
    return Explanation(SlowStage(name, label, affected), kind, label, share, causes)


def _explain_slow_disk(requests: Sequence[Request], usual: float) -> Explanation:
    shortest = max(MIN_SLOW_SECONDS, usual / MIN_TIMES_USUAL)
    writes = [request for request in requests if request.is_write and request.seconds > shortest]
    if usual < MIN_SLOW_SECONDS or len(writes) < MIN_SLOW_REQUESTS:
        return Explanation()
    causes = tuple(c for write in writes for c in write.causes if c.kind is StallCause.FDATASYNC)
    share = total(causes) / sum(write.seconds for write in writes)
    if share < _MIN_EXPLAINED:
        return Explanation()
    return Explanation(
        DiskBoundWrites(share), StallCause.FDATASYNC, causes[0].process, share, causes
    )
