"""Joins the traces of clients, the leader and followers into complete requests.

Each process reports only its own view. A client knows when it sent a request and got the response.
The leader knows when it received the batch with that request, reached a quorum and answered. All
of them report when they were stalled. They share a clock, because they run on the same host.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.stages import (
    QUEUED,
    Cause,
    ClusterRequest,
    ClusterStage,
    total_duration,
)
from kvtop.model.events import (
    ClientRequest,
    LeaderBatch,
    RequestTrace,
    Stall,
    StallCause,
    StallKind,
    ThreadState,
)

MIN_ELECTION_TIMEOUT = 0.25
"""No follower starts an election sooner than this many seconds after the last heartbeat."""
MAX_GAP_WITHIN_STALL = 0.01
"""Stalls that are closer together leave the event loop no time to send a heartbeat."""

_PRECEDENCE = (
    # A process that cannot run also appears to wait for everything below.
    ThreadState.STOPPED,
    ThreadState.RUNNABLE,
    StallCause.GC,
    StallCause.LARGE,
    ThreadState.DISK,
    StallCause.APPLY,
    StallCause.SNAPSHOT,
    # These are inferred from a late timer, which every stall above causes too.
    ThreadState.GIL,
    StallCause.CODE,
    StallCause.BLOCKED,
    StallCause.NETWORK,
)
"""Where the stalls of one resource overlap, the first of these is taken as the cause."""


class _Part(Enum):
    EVENT_LOOP = auto()
    WORKER_THREAD = auto()
    NETWORK = auto()


class _Resource(Struct, frozen=True):
    """Something that a stage can wait for: one part of one process."""

    process: str
    part: _Part


class _BatchedRange(Struct, frozen=True):
    """Consecutively numbered requests from one connection that a leader handled in one batch."""

    first: int
    last: int
    leader: str
    batch: LeaderBatch


class _Timeline:
    """Causes that are in order and do not overlap."""

    def __init__(self, causes: Iterable[Cause] = ()) -> None:
        """Add causes in order. Where they overlap, the one that is added first wins."""
        self.causes: list[Cause] = []
        for cause in causes:
            self._fill_gaps(cause)

    def between(self, began: float, ended: float) -> list[Cause]:
        """Return the parts of the causes that lie within a time range."""
        clipped = []
        first = bisect_right(self.causes, began, key=lambda cause: cause.ended)
        for index in range(first, len(self.causes)):
            cause = self.causes[index]
            if cause.began >= ended:
                break
            clipped.append(cause.clip(began, ended))
        return clipped

    def _fill_gaps(self, new: Cause) -> None:
        position = new.began
        for existing in self.between(new.began, new.ended):
            if existing.began > position:
                self._insert(new.clip(position, existing.began))
            position = existing.ended
        if new.ended > position:
            self._insert(new.clip(position, new.ended))

    def _insert(self, new: Cause) -> None:
        insort(self.causes, new, key=lambda cause: cause.began)


class TraceIndex:
    """Looks up the leader's side of a request, and which process was stalled at what time."""

    def __init__(self, traces: Sequence[RequestTrace]) -> None:
        self._batches = _index_batches(traces)
        self._stalls = _index_stalls(traces)
        self._responses = sorted(
            (batch.answered_at, trace.label) for trace in traces for batch in trace.batches
        )
        self._elections = [
            stall
            for trace in traces
            for stall in trace.stalls
            if stall.kind is StallCause.NO_LEADER
        ]
        self._reported_until = {trace.label: trace.time for trace in traces}

    def leader_at(self, time: float) -> str:
        """Return the last node that answered a request before a time, or "" if none had."""
        index = bisect_right(self._responses, time, key=lambda response: response[0])
        if index == 0:
            return ""
        _, leader = self._responses[index - 1]
        return leader

    def join(self, client: str, request: ClientRequest) -> ClusterRequest:
        """Return a client's request with its stages and their causes."""
        batched = self._find_batch(request)
        leader = self.leader_at(request.ended) if batched is None else batched.leader
        stages = []
        if request.retry_reason:
            stages.append(self._retry_stage(client, leader, request))
        elif request.sent_at > request.began:
            path = _path_between(leader, client)
            stages.append(self._stage(QUEUED, "", request.began, request.sent_at, path))
        if batched is None:
            stages.append(self._opaque_stage(client, leader, request))
        else:
            stages += self._leader_stages(client, leader, request, batched.batch)
        return ClusterRequest(client, tuple(stages), request.write)

    def _find_batch(self, request: ClientRequest) -> _BatchedRange | None:
        ranges = self._batches.get((request.port, request.write), [])
        index = bisect_right(ranges, request.number, key=lambda batched: batched.first)
        if index == 0:
            return None
        batched = ranges[index - 1]
        if request.number > batched.last:
            return None
        # Ports are reused, so the same number may belong to an earlier connection.
        return batched if request.sent_at <= batched.batch.answered_at <= request.ended else None

    def _leader_stages(
        self, client: str, leader: str, request: ClientRequest, batch: LeaderBatch
    ) -> Iterator[ClusterStage]:
        """Yield the stages from sending to the response, for a request whose batch is known."""
        voter = batch.completed_by
        client_path = _path_between(leader, client)
        quorum_path = _path_between(voter, leader)
        if request.write:
            quorum_path.insert(0, _Resource(voter, _Part.WORKER_THREAD))  # It calls fdatasync.
        leader_loop = [_Resource(leader, _Part.EVENT_LOOP)]
        milestones = (
            ("to the leader", leader, batch.received_at, client_path),
            ("majority", voter, batch.quorum_at, quorum_path),
            ("apply" if request.write else "read", leader, batch.answered_at, leader_loop),
            ("response", client, request.ended, client_path),
        )
        began = request.sent_at
        for name, process, reached_at, resources in milestones:
            ended = min(max(began, reached_at), request.ended)
            yield self._stage(name, process, began, ended, resources)
            began = ended

    def _opaque_stage(self, client: str, leader: str, request: ClientRequest) -> ClusterStage:
        """Return a single stage from sending to the response, if the batch was not reported."""
        path = _path_between(leader, client)
        stage = self._stage("cluster", leader, request.sent_at, request.ended, path)
        if request.ended > self._reported_until.get(leader, 0.0):
            return stage  # The leader's report may still arrive.
        if any(cause.process == leader for cause in stage.causes):
            return stage
        # A leader reports its slowest batches, so this request must have been quick there.
        return replace(stage, name="outside the leader", process=client)

    def _retry_stage(self, client: str, leader: str, request: ClientRequest) -> ClusterStage:
        """Return the stage that covers all failed attempts of a request."""
        began, ended = request.began, request.sent_at
        old_leader = self.leader_at(began)
        elections = [
            election
            for election in self._elections
            if began < election.ended and election.began < ended
        ]
        if old_leader == leader and not elections:
            return self._stage("retry", "", began, ended, _path_between(leader, client))
        reasons = self._why_leader_was_lost(old_leader, elections[0]) if elections else ()
        cause = Cause(StallCause.NO_LEADER, old_leader, began, ended, reasons=reasons)
        return ClusterStage("no leader", old_leader, began, ended, (cause,))

    def _why_leader_was_lost(self, leader: str, election: Stall) -> tuple[Cause, ...]:
        """Return the main kind of stall after a leader's last heartbeat, or else packet loss."""
        last_heartbeat = election.began
        deadline = last_heartbeat + MIN_ELECTION_TIMEOUT
        by_kind = defaultdict[StallKind, list[Cause]](list)
        for run in _group_adjacent(self._stalls[_Resource(leader, _Part.EVENT_LOOP)].causes):
            if run[0].began < deadline and run[-1].ended > last_heartbeat:
                for cause in run:
                    by_kind[cause.kind].append(cause)
        longest = max(by_kind.values(), key=total_duration, default=[])
        if total_duration(longest) > MIN_ELECTION_TIMEOUT / 2:
            return tuple(longest)
        network = self._stalls[_Resource(leader, _Part.NETWORK)]
        return tuple(network.between(last_heartbeat, election.ended))

    def _stage(
        self, name: str, process: str, began: float, ended: float, resources: Iterable[_Resource]
    ) -> ClusterStage:
        """Return a stage with the stalls of some resources. Earlier resources take precedence."""
        causes = []
        for resource in resources:
            for cause in self._stalls[resource].between(began, ended):
                # Both ends of a connection see its packet loss. Name the one that was waited for.
                is_network = resource.part is _Part.NETWORK
                causes.append(replace(cause, process=process) if is_network else cause)
        return ClusterStage(name, process, began, ended, tuple(_Timeline(causes).causes))


def _path_between(server: str, caller: str) -> list[_Resource]:
    """Return the resources that a round trip between two processes depends on."""
    return [
        _Resource(server, _Part.EVENT_LOOP),
        _Resource(caller, _Part.EVENT_LOOP),
        _Resource(server, _Part.NETWORK),
        _Resource(caller, _Part.NETWORK),
    ]


def _index_batches(traces: Iterable[RequestTrace]) -> dict[tuple[int, bool], list[_BatchedRange]]:
    """Return the batched requests in order, by the client's port and by whether they write."""
    index = defaultdict[tuple[int, bool], list[_BatchedRange]](list)
    for trace in traces:
        for batch in trace.batches:
            for port, first, last in batch.requests:
                index[port, batch.write].append(_BatchedRange(first, last, trace.label, batch))
    for ranges in index.values():
        ranges.sort(key=lambda batched: (batched.first, batched.last))
    return index


def _index_stalls(traces: Iterable[RequestTrace]) -> defaultdict[_Resource, _Timeline]:
    by_resource = defaultdict[_Resource, list[Cause]](list)
    for trace in traces:
        for stall in trace.stalls:
            if stall.kind is not StallCause.NO_LEADER:
                cause = Cause(stall.kind, trace.label, stall.began, stall.ended)
                by_resource[_Resource(trace.label, _stalled_part(stall))].append(cause)
    timelines = defaultdict[_Resource, _Timeline](_Timeline)
    for resource, causes in by_resource.items():
        causes.sort(key=lambda cause: _PRECEDENCE.index(cause.kind))
        timelines[resource] = _Timeline(causes)
    return timelines


def _stalled_part(stall: Stall) -> _Part:
    if stall.kind is StallCause.NETWORK:
        return _Part.NETWORK
    return _Part.EVENT_LOOP if stall.on_event_loop else _Part.WORKER_THREAD


def _group_adjacent(causes: Iterable[Cause]) -> list[list[Cause]]:
    """Group ordered causes into runs without a pause between them."""
    runs: list[list[Cause]] = []
    for cause in causes:
        if runs and cause.began - runs[-1][-1].ended <= MAX_GAP_WITHIN_STALL:
            runs[-1].append(cause)
        else:
            runs.append([cause])
    return runs
