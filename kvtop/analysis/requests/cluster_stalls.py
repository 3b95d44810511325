"""Finds the stall behind the slowest requests to kvtop's own Raft cluster, in its traces.

Its nodes report their own stalls, such as a garbage collection or an election, and a request waits
for whichever node completes the majority. So the question is which stall of which node the slow
requests have in common. The requests of any other server are explained by `slow_route`.

`explain` tries these explanations in order, and returns the first that has enough support:

1. The slow requests waited for the same kind of stall.
2. No write stands out, because all of them wait for a slow disk.
3. The slow requests spent their time in the same stage, for an unknown reason.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from heapq import nlargest
from itertools import chain
from statistics import median, mode

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.evidence import (
    Affected,
    CommonStall,
    DiskBoundWrites,
    Evidence,
    LeaderChange,
    SlowStage,
)
from kvtop.analysis.requests.stages import (
    QUEUED,
    AnyRequest,
    Cause,
    ClusterRequest,
    ClusterStage,
    total_duration,
)
from kvtop.analysis.requests.traces import TraceIndex
from kvtop.model.events import (
    ClientRequest,
    Marker,
    MarkerKind,
    RequestTrace,
    StallCause,
    StallKind,
    ThreadState,
)
from kvtop.model.state.leadership import LEADER_LOSS_MARKERS

MAX_REQUESTS = 200
"""Only this many of the slowest requests are examined, which bounds the work per call."""
MIN_SLOW_SECONDS = 0.01
"""Scheduling noise alone can delay a request by less than this."""
MIN_TIMES_USUAL = 3.0
"""A request is slow if it takes more than this many times the median latency."""
MIN_SLOW_REQUESTS = 5
"""Fewer requests with the same cause may be a coincidence."""
MIN_EXPLAINED_SHARE = 0.5
"""A cause explains a request if it accounts for this much of its latency."""
MIN_SHARE_OF_MINORITY_CAUSE = 0.25
"""A cause that explains fewer than half of the slow requests needs this share of their time."""
MIN_RELATIVE_STALL_TIME = 0.4
"""A process that stalled for less, relative to the worst one, is not named."""
MAX_PROCESSES_NAMED = 2
"""Either follower of a three-node cluster can complete a majority."""
MAX_REPORT_DELAY_SECONDS = 5.0
"""Processes report their part of a request at most this much earlier or later than the client."""


class Explanation(Struct, frozen=True):
    """Why the slowest requests of a time range were slow."""

    evidence: Evidence | None = None
    """None if no cause stands out."""
    kind: StallKind | None = None
    """None if it is known only where the time went, but not why."""
    process: str = ""
    """The label of the process in which the requests were held up."""
    share: float = 0.0
    """The share of the slow requests' time that the evidence explains, from 0 to 1."""
    causes: tuple[Cause, ...] = ()
    """Every stall that the evidence counts."""
    requests: tuple[AnyRequest, ...] = ()
    """The requests that were examined, the slowest first."""
    slow_count: int = 0
    """How many of them were slow, not counting time in the queue behind an earlier request."""


def explain(
    traces: Iterable[RequestTrace],
    start: float,
    end: float,
    median_seconds: float = 0.0,
    markers: Iterable[Marker] = (),
) -> Explanation:
    """Explain the slowest of the requests that ended between two times.

    ``median_seconds`` is the usual latency. ``markers`` supply the faults and elections.
    """
    requests = find_slowest(traces, start, end)
    # A queued request waited for its predecessor, whose own trace has the cause.
    unqueued = map(_without_queue_time, requests)
    slow = [request for request in unqueued if _is_slow(request, median_seconds)]
    explanation = _explain_by_stalls(slow)
    if explanation.evidence is None:
        explanation = _explain_by_slow_disk(requests, median_seconds)
    if explanation.evidence is None:
        explanation = _explain_by_stage(slow)
    explanation = _with_election_reason(explanation, markers)
    return replace(explanation, requests=tuple(requests), slow_count=len(slow))


def find_slowest(traces: Iterable[RequestTrace], start: float, end: float) -> list[ClusterRequest]:
    """Return the slowest of the requests that ended between two times, the slowest first."""
    earliest, latest = start - MAX_REPORT_DELAY_SECONDS, end + MAX_REPORT_DELAY_SECONDS
    nearby = [trace for trace in traces if earliest <= trace.time <= latest]
    index = TraceIndex(nearby)

    from_clients = (
        (trace.label, request)
        for trace in nearby
        for request in trace.requests
        if start <= request.ended <= end and _is_usable(request, index)
    )
    # Joining is expensive, so select first.
    selected = nlargest(MAX_REQUESTS, from_clients, key=lambda pair: pair[1].seconds)
    requests = [index.join(client, request) for client, request in selected]
    return nlargest(MAX_REQUESTS, requests, key=lambda request: request.seconds)


def _is_usable(request: ClientRequest, index: TraceIndex) -> bool:
    """Reject inconsistent times, and retries from before the cluster's first election."""
    if not request.began <= request.sent_at < request.ended:
        return False
    return not request.retry_reason or bool(index.leader_at(request.began))


def _without_queue_time(request: ClusterRequest) -> ClusterRequest:
    if request.stages[0].name != QUEUED:
        return request
    return replace(request, stages=request.stages[1:] or request.stages)


def _is_slow(request: ClusterRequest, median_seconds: float) -> bool:
    if request.seconds > max(MIN_SLOW_SECONDS, MIN_TIMES_USUAL * median_seconds):
        return True
    return any(cause.kind is StallCause.NO_LEADER for cause in request.causes)


def _strongest(*explanations: Explanation) -> Explanation:
    return max(explanations, key=lambda explanation: total_duration(explanation.causes))


def _measure_impact(
    slow: Sequence[ClusterRequest], delays: Sequence[Sequence[Cause | ClusterStage]], operation: str
) -> tuple[Affected, float]:
    """Return the requests that their delays explain, and the delays' share of all latency.

    ``delays`` has one list for each request.
    """
    delay_seconds = [total_duration(periods) for periods in delays]
    explained = [
        (delay, request.seconds)
        for delay, request in zip(delay_seconds, slow, strict=True)
        if delay >= MIN_EXPLAINED_SHARE * request.seconds
    ]
    affected = Affected(
        count=len(explained),
        slow_requests=len(slow),
        operation=operation,
        delay_seconds=median(delay for delay, _ in explained) if explained else 0.0,
        latency_seconds=median(latency for _, latency in explained) if explained else 0.0,
    )
    return affected, sum(delay_seconds) / total_duration(slow)


# A common stall


def _explain_by_stalls(slow: Sequence[ClusterRequest]) -> Explanation:
    """Explain either the writes or the reads, or both together if neither has its own cause."""
    writes = [request for request in slow if request.is_write]
    reads = [request for request in slow if not request.is_write]
    separately = _strongest(_explain_by_worst_stall(writes), _explain_by_worst_stall(reads))
    return separately if separately.evidence else _explain_by_worst_stall(slow)


def _explain_by_worst_stall(slow: Sequence[ClusterRequest]) -> Explanation:
    weights = defaultdict[StallKind, float](float)
    for request in slow:
        for cause in request.causes:
            # Squaring favors the one long stall that makes a request slow over its many short ones.
            weights[cause.kind] += cause.seconds**2
    for kind in sorted(weights, key=weights.__getitem__, reverse=True):
        explanation = _explain_by_stall(kind, slow)
        if explanation.evidence is not None:
            return explanation
    return Explanation()


def _explain_by_stall(kind: StallKind, slow: Sequence[ClusterRequest]) -> Explanation:
    """Explain the slow requests by one kind of stall, if enough of them waited for it."""
    processes = _most_stalled_processes(kind, slow)
    stalls = [
        [cause for cause in request.causes if cause.kind is kind and cause.process in processes]
        for request in slow
    ]
    is_uniform = len({request.is_write for request in slow}) == 1
    affected, share = _measure_impact(slow, stalls, slow[0].name if is_uniform else "request")

    # One request that waited for an election is proof enough.
    if affected.count < (1 if kind is StallCause.NO_LEADER else MIN_SLOW_REQUESTS):
        return Explanation()
    if affected.count < len(slow) / 2 and share < MIN_SHARE_OF_MINORITY_CAUSE:
        return Explanation()
    evidence = CommonStall(kind, tuple(sorted(processes[:MAX_PROCESSES_NAMED])), affected)
    return Explanation(evidence, kind, processes[0], share, tuple(chain.from_iterable(stalls)))


def _most_stalled_processes(kind: StallKind, slow: Iterable[ClusterRequest]) -> list[str]:
    """Return the processes that had a significant amount of one kind of stall, the worst first."""
    seconds = defaultdict[str, float](float)
    for request in slow:
        for cause in request.causes:
            if cause.kind is kind:
                seconds[cause.process] += cause.seconds
    processes = sorted(seconds, key=seconds.__getitem__, reverse=True)
    if kind is ThreadState.RUNNABLE:
        return processes  # A lack of CPUs is the host's problem, whichever process it hits.
    min_seconds = MIN_RELATIVE_STALL_TIME * seconds[processes[0]]
    return [process for process in processes if seconds[process] >= min_seconds]


def _with_election_reason(explanation: Explanation, markers: Iterable[Marker]) -> Explanation:
    """If the requests waited for a new leader, add why the old one was lost."""
    evidence = explanation.evidence
    if not isinstance(evidence, CommonStall) or evidence.kind is not StallCause.NO_LEADER:
        return explanation
    longest_wait = max(explanation.causes, key=lambda cause: cause.seconds)
    fault, election = _leader_change_markers(longest_wait, markers)
    change = LeaderChange(longest_wait.process, evidence.affected, fault, election)
    stalls = max((cause.reasons for cause in explanation.causes), key=total_duration)
    if fault or not stalls:
        return replace(explanation, evidence=change)
    change = replace(change, stall=stalls[0].kind, stall_seconds=total_duration(stalls))
    return replace(explanation, evidence=change, kind=stalls[0].kind, causes=stalls)


def _leader_change_markers(wait: Cause, markers: Iterable[Marker]) -> tuple[str, str]:
    """Return the texts of the fault that began a wait for a leader, and the election that ended it.

    Either may be empty.
    """
    fault = election = ""
    for marker in markers:
        is_fault = marker.kind in LEADER_LOSS_MARKERS and marker.label == wait.process
        if is_fault and wait.began - MAX_REPORT_DELAY_SECONDS < marker.time < wait.ended:
            fault = marker.text
        is_first_election = marker.kind is MarkerKind.ELECTION and not election
        if is_first_election and wait.began < marker.time < wait.ended + MAX_REPORT_DELAY_SECONDS:
            election = marker.text
    return fault, election


# No common stall


def _explain_by_stage(slow: Sequence[ClusterRequest]) -> Explanation:
    """Explain the slow requests by the stage that is most often their longest."""
    if not slow:
        return Explanation()
    longest_stages = (request.longest_stage for request in slow)
    name, process = mode((stage.name, stage.process) for stage in longest_stages)
    stages = [
        [stage for stage in request.stages if (stage.name, stage.process) == (name, process)]
        for request in slow
    ]
    affected, share = _measure_impact(slow, stages, "request")
    if affected.count < MIN_SLOW_REQUESTS or affected.count <= len(slow) / 2:
        return Explanation()
    # A stage of Raft is only a location, so the kind of stall stays unknown.
    return Explanation(SlowStage(name, process, affected), None, process, share)


def _explain_by_slow_disk(requests: Iterable[ClusterRequest], median_seconds: float) -> Explanation:
    """Check whether even the usual latency is high because every write waits for fdatasync."""
    if median_seconds < MIN_SLOW_SECONDS:
        return Explanation()
    min_seconds = max(MIN_SLOW_SECONDS, median_seconds / MIN_TIMES_USUAL)
    writes = [request for request in requests if request.is_write and request.seconds > min_seconds]
    if len(writes) < MIN_SLOW_REQUESTS:
        return Explanation()
    syncs = tuple(
        cause for write in writes for cause in write.causes if cause.kind is ThreadState.DISK
    )
    share = total_duration(syncs) / total_duration(writes)
    if share < MIN_EXPLAINED_SHARE:
        return Explanation()
    return Explanation(DiskBoundWrites(share), ThreadState.DISK, syncs[0].process, share, syncs)
