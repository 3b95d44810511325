"""The possible explanations of slow requests, as data."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.native_work import NativeWork
from kvtop.events import Hop, StallKind, StepState


@dataclass(frozen=True, slots=True)
class Affected:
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


@dataclass(frozen=True, slots=True)
class CommonStall:
    """Slow requests waited for the same kind of stall."""

    kind: StallKind
    processes: tuple[str, ...]
    affected: Affected


@dataclass(frozen=True, slots=True)
class LeaderChange:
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


@dataclass(frozen=True, slots=True)
class SlowStage:
    """Slow requests spent their time in the same stage, for no known reason."""

    stage: str
    process: str
    affected: Affected


@dataclass(frozen=True, slots=True)
class DiskBoundWrites:
    """No write stands out, because all of them wait for fdatasync."""

    share_of_latency: float


@dataclass(frozen=True, slots=True)
class SaturatedLeader:
    """All requests are slow, because they queue for the leader's event loop."""

    leader: str
    latency_seconds: float
    cpu_share: float
    run_queue_share: float


class Statistic(Enum):
    """Which of a route's latencies is quoted."""

    P50 = auto()
    P99 = auto()
    MAX = auto()
    UNANSWERED = auto()
    """The age of the oldest request, because most have no response yet."""


@dataclass(frozen=True, slots=True)
class Latency:
    """How slow a route is."""

    statistic: Statistic
    seconds: float
    unanswered: int = 0


@dataclass(frozen=True, slots=True)
class MeasuredCause:
    """Where the slow requests that the kernel measured spent most of their time.

    Shares are of the slow requests' total latency. `kvtop.events.Step` explains the fields that
    have the same names; each is empty unless it applies to most of that time.
    """

    route: str
    """Empty if the slow requests have many routes."""
    latency: Latency
    activity: StepState
    share: float
    """The share of that activity, in the last server of ``hops``."""
    median_seconds: float
    """The median latency of all requests, slow or not."""
    slow_requests: int = field(default=0, compare=False)
    all_requests: int = field(default=0, compare=False)
    episodes: int = field(default=0, compare=False)
    """The number of separate periods with slow requests."""
    hops: tuple[Hop, ...] = ()
    server_share: float = 0.0
    """The share of all activities in the last server of ``hops``."""
    is_one_call: bool = False
    """Whether most of the time in that server is for the request that ``hops`` names."""
    is_garbage_collection: bool = False
    other_thread: str = ""
    queued_at: str = ""
    behind: str = ""
    connection_limit: int = 0
    delays_others: bool = False
    """Whether requests of other routes queue behind this route's."""
    function: AppFunction | None = None
    """This and the following come from the stack samples of exactly those periods."""
    work: NativeWork | None = None
    unnamed_runtime: str = ""
    """The language, if the thread ran an interpreter whose functions kvtop cannot name."""
    waiting_function: AppFunction | None = None
    """Where the requests' own threads wait for ``other_thread``."""


Evidence = (
    CommonStall | LeaderChange | SlowStage | DiskBoundWrites | SaturatedLeader | MeasuredCause
)
