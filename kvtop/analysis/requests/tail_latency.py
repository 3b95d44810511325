"""Why were the slowest requests slow? `explain` turns their traces into one sentence.

A request has stages, such as "majority", and causes: what held up the thread that a stage waited
for. The cause that explains most is named: "8 of the 10 slowest writes waited for node2's
fdatasync: 30 ms of 40 ms"; without one, the longest stage. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from heapq import nlargest
from itertools import chain
from statistics import median, mode

from kvtop.analysis.requests.stages import Cause, Request, Stage, Traces, timed_request, total
from kvtop.events import HoldKind, Marker, MarkerKind, RequestTrace
from kvtop.util.formatting import duration, plural
from kvtop.util.immutable import immutable

MAX_REQUESTS = 200
MIN_SLOW_SECONDS = 0.01
MIN_TIMES_USUAL = 3.0
MIN_SLOW_REQUESTS = 5
_MIN_EXPLAINED = 0.5
"""The part of its time (0..1) that a request must spend in a wait to be explained by it."""
_SECONDS_AROUND = 5.0
"""Other processes may report their part of a request so much earlier or later."""


@immutable
class Explanation:
    """``text`` is the sentence, '' where nothing stands out; ``requests`` the slowest first."""

    text: str = ""
    kind: HoldKind | None = None
    label: str = ""
    """The process in which the requests were held up."""
    share: float = 0.0
    """The part (0..1) of the slow requests' time that this explains."""
    causes: tuple[Cause, ...] = ()
    """Every wait that ``text`` counts."""
    requests: tuple[Request, ...] = ()
    slow: int = 0
    """How many requests were slow; time in the queue behind an earlier request does not count."""

    @property
    def sentence(self) -> str:
        """``text``, else what is known of the slowest request; '' without requests."""
        if self.text or not self.requests:
            return self.text
        slowest = self.requests[0]
        took = f"the slowest took {duration(slowest.seconds)}"
        if not self.slow:
            return f"no request stands out: {took}"
        longest = f"{slowest.longest_name}: {duration(slowest.longest.seconds)}"
        return f"{plural(self.slow, 'slow request')}: {took} ({longest})"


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
        or any(cause.kind is HoldKind.NO_LEADER for cause in request.causes)
    ]
    # Requests with a name have a usual duration of their own.
    unusual = [one for one in slow if one.name and one.seconds > MIN_TIMES_USUAL * one.usual]
    explanation = _strongest([_explain_waits(slow), _explain_longest_stage(unusual)])
    if not explanation.text:
        explanation = _explain_slow_disk(requests, usual)
    explanation = _with_election_reason(explanation, markers)
    if not explanation.text:
        explanation = _explain_longest_stage(slow)
    return replace(explanation, requests=tuple(requests), slow=len(slow))


def _slowest_between(traces: Iterable[RequestTrace], start: float, end: float) -> list[Request]:
    traces = [one for one in traces if start - _SECONDS_AROUND <= one.time <= end + _SECONDS_AROUND]
    joined = Traces(traces)
    of_clients = (
        (trace.label, request)
        for trace in traces
        for request in trace.requests
        if start <= request.ended <= end and request.began <= request.sent < request.ended
        if joined.leader_at(request.began) or not request.problem  # There was no first leader yet.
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

_WAITED = {
    HoldKind.FDATASYNC: "for {}'s fdatasync",
    HoldKind.GC: "while {} collected garbage",
    HoldKind.APPLY: "while {} applied entries",
    HoldKind.SNAPSHOT: "while {} copied its data for a snapshot",
    HoldKind.NO_CPU: "for a CPU",
    HoldKind.NO_LEADER: "for a new leader",
    HoldKind.PAUSED: "while {} was paused",
    HoldKind.CODE: "while {}'s event loop ran other code",
    HoldKind.BLOCKED: "for a blocking call in {}'s event loop",
    HoldKind.GIL: "while another thread of {} held the GIL",
    HoldKind.LARGE: "while {} handled a large value",
    HoldKind.NETWORK: "for the network to {}",
}


def _explain_waits(slow: Iterable[Request]) -> Explanation:
    """Name what writes waited for, or reads; if neither have a common cause, all together."""
    slow = [request for request in slow if not request.name]
    by_kind = ([request for request in slow if request.write is write] for write in (True, False))
    found = _strongest(_explain_waits_of(requests) for requests in by_kind)
    return found if found.text else _explain_waits_of(slow)


def _explain_waits_of(slow: Sequence[Request]) -> Explanation:
    weights = defaultdict[HoldKind, float](float)
    for cause in chain.from_iterable(request.causes for request in slow):
        # Squares, as one long wait makes a request slow; all requests have many short ones.
        weights[cause.kind] += cause.seconds**2
    kinds = sorted(weights, key=weights.__getitem__, reverse=True)
    explanations = (_explain_waits_of_kind(kind, slow) for kind in kinds)
    return next((explanation for explanation in explanations if explanation.text), Explanation())


def _explain_waits_of_kind(kind: HoldKind, slow: Sequence[Request]) -> Explanation:
    """``8 of the 10 slowest writes waited for node0's or node2's fdatasync: 30.0ms of 40.0ms``"""
    waits = [[cause for cause in request.causes if cause.kind is kind] for request in slow]
    seconds = defaultdict[str, float](float)
    for cause in chain.from_iterable(waits):
        seconds[cause.label] += cause.seconds
    labels = sorted(seconds, key=seconds.__getitem__, reverse=True)
    if kind is not HoldKind.NO_CPU:  # Only of the processes that mattered.
        labels = [label for label in labels if seconds[label] >= 0.4 * seconds[labels[0]]]
        waits = [[cause for cause in causes if cause.label in labels] for causes in waits]
    count, time, share = _spent_mostly(waits, slow)
    fewest = 1 if kind is HoldKind.NO_LEADER else MIN_SLOW_REQUESTS
    if count < fewest or (share < 0.25 and count < len(slow) / 2):
        return Explanation()
    what = slow[0].kind if len({one.write for one in slow}) == 1 else "request"
    which = f"{count} of the {len(slow)} slowest {what}s" if len(slow) > 1 else f"one {what}"
    waited = _WAITED[kind]
    whose = ("'s or " if "{}'s" in waited else " or ").join(sorted(labels[:2]))
    text = f"{which} waited {waited.format(whose)}: {time}"
    return Explanation(text, kind, labels[0], share, tuple(chain.from_iterable(waits)))


def _spent_mostly(
    spent: Iterable[Iterable[Cause | Stage]], slow: Sequence[Request]
) -> tuple[int, str, float]:
    """How many requests spent most of their time in ``spent``, which has a list for each of them;
    their median as a text ("30 ms of 40 ms"); and the share of all requests' time."""
    parts = [total(waits) for waits in spent]
    mostly = [
        (part, request.seconds)
        for part, request in zip(parts, slow, strict=True)
        if part >= _MIN_EXPLAINED * request.seconds
    ]
    part, whole = map(median, zip(*mostly, strict=True)) if mostly else (0.0, 0.0)
    share = sum(parts) / sum(request.seconds for request in slow)
    return len(mostly), f"{duration(part)} of {duration(whole)}", share


def _with_election_reason(found: Explanation, markers: Iterable[Marker]) -> Explanation:
    if found.kind is not HoldKind.NO_LEADER:
        return found
    reasons = max((cause.reasons for cause in found.causes), key=total)
    began, ended = found.causes[0].began, found.causes[0].ended
    gone = [
        marker.text
        for marker in markers
        if marker.label == found.label
        and marker.kind in (MarkerKind.KILL, MarkerKind.EXIT, MarkerKind.PAUSE)
        and began - _SECONDS_AROUND < marker.time < ended
    ]
    if gone:
        why = gone[-1]
    elif reasons:
        why = f"{found.label} was silent for {duration(total(reasons))} ({reasons[0].kind})"
        found = replace(found, kind=reasons[0].kind, causes=reasons)
    else:
        return found
    text = found.text.replace(f" {_WAITED[HoldKind.NO_LEADER]}: ", " ", 1)
    return replace(found, text=f"{text}: {why}, so a new leader was elected")


# ---- without a common wait ----------------------------------------------------------------------


def _explain_longest_stage(slow: Sequence[Request]) -> Explanation:
    if not slow:
        return Explanation()
    name, label = mode((one.longest.name, one.longest.label) for one in slow)
    spent = [
        [stage for stage in request.stages if (stage.name, stage.label) == (name, label)]
        for request in slow
    ]
    count, time, share = _spent_mostly(spent, slow)
    kind = HoldKind.STEP if slow[0].name else None
    if count < MIN_SLOW_REQUESTS or (kind is None and count <= _MIN_EXPLAINED * len(slow)):
        return Explanation()
    where = f'{label}\'s "{name}"' if label else f'"{name}"'
    text = f"{count} of the {len(slow)} slowest requests spent their time in {where}: {time}"
    causes = tuple(
        Cause(HoldKind.STEP, label, stage.began, stage.ended, thread=stage.thread)
        for stage in chain.from_iterable(spent)
    )
    return Explanation(text, kind, label, share, causes)


def _explain_slow_disk(requests: Sequence[Request], usual: float) -> Explanation:
    shortest = max(MIN_SLOW_SECONDS, usual / MIN_TIMES_USUAL)
    writes = [request for request in requests if request.write and request.seconds > shortest]
    if usual < MIN_SLOW_SECONDS or len(writes) < MIN_SLOW_REQUESTS:
        return Explanation()
    causes = tuple(c for write in writes for c in write.causes if c.kind is HoldKind.FDATASYNC)
    share = total(causes) / sum(write.seconds for write in writes)
    if share < _MIN_EXPLAINED:
        return Explanation()
    text = f"writes wait for fdatasync: {100 * share:.0f} % of their latency"
    return Explanation(text, HoldKind.FDATASYNC, causes[0].label, share, causes)
