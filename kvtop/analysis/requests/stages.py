"""A request as a sequence of stages, each with the stalls that delayed it.

A write is queued, sent to the leader, synced to disk by a majority, applied and answered. If the
thread or the network that a stage depends on stalls at that time, that stall is a `Cause`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvtop.events import (
    StallKind,
    Step,
    ThreadState,
    TimedRequest,
)

QUEUED = "queued"
"""The name of the stage in which a request waits for the same client's previous request."""


@dataclass(frozen=True)
class Cause:
    """A period in which one process was stalled for a known reason."""

    kind: StallKind
    process: str
    """The label of the stalled process, such as "node2"."""
    began: float
    ended: float
    thread: int = 0
    """The TID; 0 for the main thread, or if unknown."""
    reasons: tuple[Cause, ...] = ()
    """For an election: the stalls that kept the old leader from sending heartbeats."""

    @property
    def seconds(self) -> float:
        """The duration."""
        return self.ended - self.began

    def clip(self, began: float, ended: float) -> Cause:
        """Return the part that lies within a time range."""
        began, ended = max(began, self.began), min(ended, self.ended)
        return Cause(self.kind, self.process, began, ended, self.thread)


@dataclass(frozen=True)
class Stage:
    """One part of a request's latency. Each stage begins where the previous one ended."""

    name: str
    process: str
    """The label of the process that it waited for; empty if unknown."""
    began: float
    ended: float
    causes: tuple[Cause, ...] = ()
    """They are in order and do not overlap. The time between them is unexplained."""
    thread: int = 0
    """The TID, if the program reported one."""
    step: Step | None = None
    """Set if the kernel measured it."""

    @property
    def seconds(self) -> float:
        """The duration."""
        return self.ended - self.began


@dataclass(frozen=True)
class Request:
    """A completed request. It has at least one stage."""

    client: str
    """The label of the process that measured it."""
    is_write: bool
    stages: tuple[Stage, ...]
    name: str = ""
    """The program's name for it, if it comes from the program's own spans or log."""
    usual_seconds: float = 0.0
    """The median latency of requests with this name; 0 if unknown."""
    is_unanswered: bool = False

    @property
    def began(self) -> float:
        """The time at which the client wanted to send it."""
        return self.stages[0].began

    @property
    def ended(self) -> float:
        """The time at which the client had the response."""
        return self.stages[-1].ended

    @property
    def seconds(self) -> float:
        """The latency."""
        return self.ended - self.began

    @property
    def kind(self) -> str:
        """Its name, or else "read" or "write"."""
        return self.name or ("write" if self.is_write else "read")

    @property
    def longest_stage(self) -> Stage:
        """The stage that took the most time."""
        return max(self.stages, key=lambda stage: stage.seconds)

    @property
    def longest_stage_title(self) -> str:
        """That stage's name, and its process unless that is the client: "majority node2"."""
        stage = self.longest_stage
        if stage.process in ("", self.client):
            return stage.name
        return f"{stage.name} {stage.process}"

    @property
    def causes(self) -> Iterable[Cause]:
        """The causes of all stages, in order."""
        return (cause for stage in self.stages for cause in stage.causes)


def total_duration(periods: Iterable[Cause | Stage | Request]) -> float:
    """Return the sum of some durations, in seconds."""
    return sum(period.seconds for period in periods)


def from_timed_request(process: str, timed: TimedRequest) -> Request:
    """Convert a request that the kernel or the program timed, such as an OpenTelemetry trace.

    Steps are clipped so that they do not overlap. Gaps between them get the request's own name.
    """
    stages = []
    position = timed.began
    for step in timed.steps:
        began = min(max(position, step.began), timed.ended)
        ended = min(max(began, step.ended), timed.ended)
        if began > position:
            stages.append(Stage(timed.name, process, position, began))
        if ended > began:
            stages.append(_stage_of(step, process, began, ended))
        position = ended
    if timed.ended > position:
        stages.append(Stage(timed.name, process, position, timed.ended))
    usual_seconds = timed.median_seconds
    return Request(process, False, tuple(stages), timed.name, usual_seconds, timed.is_unanswered)


def _stage_of(step: Step, process: str, began: float, ended: float) -> Stage:
    if step.activity is None:
        return Stage(step.name, process, began, ended, thread=step.thread)
    name = step.name
    if step.activity is ThreadState.UPSTREAM and step.hops and step.hops[-1].request:
        name = step.hops[-1].request
    if step.other_thread:
        name = f"{step.other_thread} thread {name}"
    if step.queued_at:
        name = f"queued behind {step.behind}: {name}" if step.behind else f"queued: {name}"
    server = step.hops[-1].server if step.hops else process
    return Stage(name, server, began, ended, thread=step.thread, step=step)
