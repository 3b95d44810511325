"""A request as stages, joined from what clients, leader and followers told of it.

A write is queued, sent to the leader, on disk at a majority, applied and answered. What held up the
thread or network that a stage waited for is its cause. Times are monotonic seconds.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Literal

from kvtop.events import (
    ClientRequest,
    LeaderBatch,
    RequestTrace,
    Stall,
    StallCause,
    Step,
    TimedRequest,
)


@dataclass(frozen=True, slots=True)
class Cause:
    kind: StallCause
    process: str
    """Whose thread it was: "node2"."""
    began: float
    ended: float
    thread: int = 0
    """0 for the main thread, or where it is not known."""
    reasons: tuple[Cause, ...] = ()
    """Of an election: what held the leader before."""

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    def cut(self, began: float, ended: float) -> Cause:
        part = max(began, self.began), min(ended, self.ended)
        return Cause(self.kind, self.process, *part, self.thread)


def total(causes: Iterable[Cause | Stage]) -> float:
    return sum(one.seconds for one in causes)


@dataclass(frozen=True, slots=True)
class Stage:
    """A part of a request's time; each begins where the last ended."""

    name: str
    process: str
    """The process that it waited for, '' where it is not known."""
    began: float
    ended: float
    causes: tuple[Cause, ...] = ()
    """One after the other; the rest of the time is not explained."""
    thread: int = 0

    @property
    def seconds(self) -> float:
        return self.ended - self.began


@dataclass(frozen=True, slots=True)
class Request:
    client: str
    is_write: bool
    stages: tuple[Stage, ...]
    name: str = ""
    """What the program calls it, if it has timed it itself."""
    usual_seconds: float = 0.0
    """Seconds that such a request takes, 0 where it is not known."""

    @property
    def began(self) -> float:
        return self.stages[0].began

    @property
    def ended(self) -> float:
        return self.stages[-1].ended

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    @property
    def kind(self) -> str:
        return self.name or ("write" if self.is_write else "read")

    @property
    def longest_stage(self) -> Stage:
        return max(self.stages, key=lambda stage: stage.seconds)

    @property
    def longest_stage_title(self) -> str:
        """With the process that was waited for, if that is not the client: "majority node2"."""
        where = self.longest_stage.process if self.longest_stage.process != self.client else ""
        return f"{self.longest_stage.name} {where}".rstrip()

    @property
    def causes(self) -> Iterable[Cause]:
        return (cause for stage in self.stages for cause in stage.causes)


def timed_request(label: str, told: TimedRequest) -> Request:
    """What its steps leave free is the request's own."""
    stages, at = [], told.began
    for step in (*told.steps, Step("", told.ended, told.ended)):
        began = min(max(at, step.began), told.ended)
        ended = min(max(began, step.ended), told.ended)
        if began > at:
            stages.append(Stage(told.name, label, at, began))
        if ended > began:
            stages.append(Stage(step.name, label, began, ended, thread=step.thread))
        at = ended
    return Request(label, False, tuple(stages), told.name, told.median_seconds)


Resource = tuple[str, Literal["event loop", "other thread", "network"]]
"""What a stage waits for, and the process that it belongs to: ``("node2", "event loop")``."""
_MIN_ELECTION_TIMEOUT = 0.25


class Traces:
    """Finds the leader's side of a request, and what held whom at a time."""

    def __init__(self, traces: Sequence[RequestTrace]) -> None:
        self._turns = defaultdict[tuple[int, bool], list[tuple[int, int, str, LeaderBatch]]](list)
        """By port of the client and whether they write: first and last number, leader, turn."""
        self._leaders: list[tuple[float, str]] = []
        """Who answered when."""
        self._told_until = {trace.label: trace.time for trace in traces}
        self._elections: list[Stall] = []
        held = defaultdict[Resource, list[Cause]](list)
        for trace in traces:
            for turn in trace.batches:
                self._leaders.append((turn.answered_at, trace.label))
                for port, first, last in turn.requests:
                    self._turns[port, turn.write].append((first, last, trace.label, turn))
            for hold in trace.stalls:
                cause = Cause(hold.kind, trace.label, hold.began, hold.ended)
                if hold.kind is StallCause.NO_LEADER:
                    self._elections.append(hold)
                elif hold.kind is StallCause.NETWORK:
                    held[trace.label, "network"].append(cause)
                else:
                    held[
                        trace.label, "event loop" if hold.on_event_loop else "other thread"
                    ].append(cause)
        for turns in self._turns.values():
            turns.sort(key=lambda one: one[:2])
        self._leaders.sort()
        self._held = {resource: _disjoint(causes) for resource, causes in held.items()}

    def request(self, client: str, told: ClientRequest) -> Request:
        leader, turn = self._turn_of(told)
        way: list[Resource] = [(leader, "event loop"), (client, "event loop")]
        way += [(leader, "network"), (client, "network")]
        stages = []
        if told.retry_reason:
            stages.append(self._retries(told, leader, way))
        elif told.sent_at > told.began:
            stages.append(self._stage("queued", "", told.began, told.sent_at, way))
        if turn is None:
            stage = self._stage("cluster", leader, told.sent_at, told.ended, way)
            was_free = all(cause.process != leader for cause in stage.causes)
            # A leader tells its slowest turns: this one was not among them, or is yet to come.
            if told.ended <= self._told_until.get(leader, 0.0) and was_free:
                stage = replace(stage, name="outside the leader", process=client)
            return Request(client, told.write, (*stages, stage))
        voter = turn.completed_by
        vote: list[Resource] = [(voter, "other thread")] if told.write else []
        vote += [(voter, "event loop"), (leader, "event loop")]
        vote += [(voter, "network"), (leader, "network")]
        began = told.sent_at
        for name, label, ended, resources in (
            ("to the leader", leader, turn.received_at, way),
            ("majority", voter, turn.quorum_at, vote),
            ("apply" if told.write else "read", leader, turn.answered_at, way[:1]),
            ("response", client, told.ended, way),
        ):
            ended = min(max(began, ended), told.ended)
            stages.append(self._stage(name, label, began, ended, resources))
            began = ended
        return Request(client, told.write, tuple(stages))

    def _turn_of(self, told: ClientRequest) -> tuple[str, LeaderBatch | None]:
        """The leader, and the turn of its loop that took the request, if it was told."""
        turns = self._turns.get((told.port, told.write), [])
        at = bisect_right(turns, told.number, key=lambda one: one[0])
        if at:
            _, last, label, turn = turns[at - 1]
            if told.number <= last and told.sent_at <= turn.answered_at <= told.ended:
                return label, turn
        return self.leader_at(told.ended), None

    def leader_at(self, time: float) -> str:
        """Who answered requests last before; '' where nobody had."""
        at = bisect_right(self._leaders, time, key=lambda one: one[0])
        return self._leaders[at - 1][1] if at else ""

    def _retries(self, told: ClientRequest, leader: str, way: list[Resource]) -> Stage:
        before = self.leader_at(told.began)
        elections = [
            one for one in self._elections if told.began < one.ended and one.began < told.sent_at
        ]
        if before == leader and not elections:
            return self._stage("retry", "", told.began, told.sent_at, way)
        reasons = self._lost(before, elections[0]) if elections else ()
        cause = Cause(StallCause.NO_LEADER, before, told.began, told.sent_at, reasons=reasons)
        return Stage("no leader", before, told.began, told.sent_at, (cause,))

    def _lost(self, leader: str, election: Stall) -> tuple[Cause, ...]:
        """What held the leader after it was heard last, of several kinds the longest; else its
        network."""
        heard = election.began
        stalls: list[list[Cause]] = []
        for one in self._held.get((leader, "event loop"), ()):
            if not stalls or one.began - stalls[-1][-1].ended > 0.01:
                stalls.append([])
            stalls[-1].append(one)
        kinds: defaultdict[StallCause, list[Cause]] = defaultdict(list)
        for stall in stalls:
            if stall[0].began < heard + _MIN_ELECTION_TIMEOUT and stall[-1].ended > heard:
                for one in stall:
                    kinds[one.kind].append(one)
        longest = max(kinds.values(), key=total, default=[])
        if total(longest) <= _MIN_ELECTION_TIMEOUT / 2:
            longest = _within(self._held.get((leader, "network"), []), heard, election.ended)
        return tuple(longest)

    def _stage(
        self, name: str, label: str, began: float, ended: float, resources: Iterable[Resource]
    ) -> Stage:
        """A stage that waited for these resources: what held the first counts before the others."""
        causes: list[Cause] = []
        for resource in resources:
            for cause in _within(self._held.get(resource, []), began, ended):
                # Both ends of a connection lose packets: whose answer was late is what matters.
                _add(causes, replace(cause, process=label) if resource[1] == "network" else cause)
        return Stage(name, label, began, ended, tuple(causes))


_PRIORITY = (
    *(StallCause.PAUSED, StallCause.NO_CPU, StallCause.GC, StallCause.LARGE, StallCause.FDATASYNC),
    *(StallCause.APPLY, StallCause.SNAPSHOT, StallCause.GIL, StallCause.CODE, StallCause.BLOCKED),
    StallCause.NETWORK,
)
"""Who has no CPU seems to wait for all else, too; a late event loop is told whatever the reason."""


def _disjoint(causes: Iterable[Cause]) -> list[Cause]:
    found: list[Cause] = []
    for cause in sorted(causes, key=lambda one: _PRIORITY.index(one.kind)):
        _add(found, cause)
    return found


def _add(causes: list[Cause], new: Cause) -> None:
    """Add what ``causes`` leave free; they are disjoint and in order."""
    at = new.began
    for taken in _within(causes, new.began, new.ended):
        if taken.began > at:
            insort(causes, new.cut(at, taken.began), key=_BEGAN)
        at = taken.ended
    if new.ended > at:
        insort(causes, new.cut(at, new.ended), key=_BEGAN)


_BEGAN, _ENDED = attrgetter("began"), attrgetter("ended")


def _within(causes: list[Cause], began: float, ended: float) -> list[Cause]:
    """Their parts in [began, ended]; ``causes`` are disjoint and in order."""
    found = []
    for at in range(bisect_right(causes, began, key=_ENDED), len(causes)):
        if causes[at].began >= ended:
            break
        found.append(causes[at].cut(began, ended))
    return found
