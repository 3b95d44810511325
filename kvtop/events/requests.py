"""Traces of individual requests, and the stalls that may explain why they were slow."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from kvtop.events.field_types import Label, ProcessId, Timestamp


class StallCause(StrEnum):
    """Why a thread, or a whole node, made no progress."""

    FDATASYNC = "fdatasync"
    GC = "garbage collection"
    APPLY = "apply"
    """The state machine was applying writes."""
    SNAPSHOT = "snapshot"
    NO_CPU = "no CPU"
    NO_LEADER = "no leader"
    """The cluster had no leader, as reported by the node that was elected next."""
    PAUSED = "paused"
    """A signal had stopped the process."""
    CODE = "other code"
    BLOCKED = "a blocking call"
    GIL = "the GIL"
    """Another thread of the process held the GIL."""
    LARGE = "a large value"
    NETWORK = "the network"
    """Packets were lost and retransmitted."""
    STEP = "a step of the request"
    """A part of the request that the program timed and named."""
    QUEUE = "other requests"


@dataclass(frozen=True, slots=True)
class Stall:
    """A period in which a thread could not make progress. Stalls under 2 ms are not reported."""

    kind: StallCause
    began: Timestamp
    ended: Timestamp
    on_event_loop: bool
    """Whether the event loop's thread stalled, which delays every request.

    This has no meaning for ``NO_LEADER`` and ``NETWORK``.
    """


@dataclass(frozen=True, slots=True)
class ClientRequest:
    """A request as its client saw it, including retries."""

    began: Timestamp
    ended: Timestamp
    write: bool
    port: int
    """The client's local port in the last attempt."""
    number: int
    """The sequence number of the last attempt on its connection."""
    sent_at: Timestamp
    """When the last attempt was sent."""
    retry_reason: str = ""
    """Why the previous attempt failed, or "" if there was only one."""

    @property
    def seconds(self) -> float:
        """The latency of the request."""
        return self.ended - self.began


@dataclass(frozen=True, slots=True)
class LeaderBatch:
    """The writes or reads that the leader accepted in one iteration of its event loop."""

    received_at: Timestamp
    quorum_at: Timestamp
    """When a majority had the writes on disk or, for reads, had confirmed the leadership."""
    answered_at: Timestamp
    completed_by: str
    """The node whose acknowledgement completed the majority."""
    write: bool
    requests: tuple[tuple[int, int, int], ...]
    """For each client: its port, and the numbers of its first and last request."""


@dataclass(frozen=True, slots=True)
class Step:
    """A part of a request that the program timed and named."""

    name: str
    began: Timestamp
    ended: Timestamp
    thread: ProcessId = 0
    """The kernel's ID of the thread that executed it, or 0 if unknown."""


@dataclass(frozen=True, slots=True)
class TimedRequest:
    """A request that the program timed itself. Its steps do not overlap."""

    name: str
    began: Timestamp
    ended: Timestamp
    steps: tuple[Step, ...] = ()
    median_seconds: float = 0.0
    """The median duration of requests with this name, or 0 if unknown."""


@dataclass(frozen=True, slots=True)
class RequestTrace:
    """The slowest requests of one second, plus a few typical ones, as one process saw them."""

    time: Timestamp
    label: Label
    requests: tuple[ClientRequest, ...] = ()
    batches: tuple[LeaderBatch, ...] = ()
    stalls: tuple[Stall, ...] = ()
    timed: tuple[TimedRequest, ...] = ()
