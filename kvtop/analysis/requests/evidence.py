"""The possible explanations of the slow requests to kvtop's own Raft cluster, as data."""

from __future__ import annotations

from msgspec import Struct

from kvtop.model.events import StallKind


class Affected(Struct, frozen=True):
    """The slow requests that spent most of their time in one way."""

    count: int
    slow_requests: int
    """All slow requests of this ``operation``, affected or not."""
    operation: str
    """Either "read" or "write", or "request" for a mix of both."""
    delay_seconds: float
    """The median time that they lost in this way."""
    latency_seconds: float
    """Their median latency."""


class CommonStall(Struct, frozen=True):
    """Slow requests waited for the same kind of stall."""

    kind: StallKind
    processes: tuple[str, ...]
    affected: Affected


class LeaderChange(Struct, frozen=True):
    """Slow requests waited for a new leader."""

    old_leader: str
    affected: Affected
    fault: str = ""
    """The text of the marker that ended the old leader, if there is one."""
    election: str = ""
    """The text of the marker of the election, if there is one."""
    stall: StallKind | None = None
    stall_seconds: float = 0.0
    """Without a fault: what kept the old leader from sending heartbeats, if that is known."""


class SlowStage(Struct, frozen=True):
    """Slow requests spent their time in the same stage, for no known reason."""

    stage: str
    process: str
    affected: Affected


class DiskBoundWrites(Struct, frozen=True):
    """No write stands out, because all of them wait for fdatasync."""

    share_of_latency: float


class SaturatedLeader(Struct, frozen=True):
    """All requests are slow, because they queue for the leader's event loop."""

    leader: str
    latency_seconds: float
    cpu_share: float
    run_queue_share: float


Evidence = CommonStall | LeaderChange | SlowStage | DiskBoundWrites | SaturatedLeader
