"""A node's status report.

Times are in seconds and sizes in bytes. A metric that has no value yet is None.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct, ValidationError, convert, to_builtins

# A report is untrusted, and a huge number or a NaN would break the arithmetic of its readers.
_MAX_NUMBER = (1 << 63) - 1
_Count = Annotated[int, Meta(ge=0, le=_MAX_NUMBER)]
_Seconds = Annotated[float, Meta(ge=0, le=_MAX_NUMBER)]
_Exponent = Annotated[int, Meta(ge=0, le=64)]

UNPROVEN = (
    "has new or copied data: until it has caught up, its vote counts only if all voters are running"
)
"""What it means that a node is unproven, as a phrase to print after its name."""


def node_name(node: int) -> str:
    """Return the display name for a node ID."""
    return f"node{node}"


class PeerProgress(Struct, frozen=True):
    """The leader's `Progress` for one peer. ``state`` is probe, replicate or snapshot."""

    name: str
    id: _Count
    match: _Count
    next: _Count
    state: str
    inflight_messages: _Count
    inflight_bytes: _Count
    snapshot_offset: _Count | None


class NodeReport(Struct, frozen=True):
    """The state of one node at ``time`` (CLOCK_MONOTONIC). The field names are a JSON interface.

    Counters start when the process does. The fdatasync quantiles cover the last second or two.
    """

    time: _Seconds
    name: str
    id: _Count
    pid: _Count
    role: str
    """The node's role: leader, follower, candidate, pre-candidate or learner."""
    term: _Count
    vote: _Count | None
    leader: str | None
    commit: _Count
    applied: _Count
    last_index: _Count
    first_index: _Count
    peers: tuple[PeerProgress, ...]
    voters: tuple[_Count, ...]
    learners: tuple[_Count, ...]
    keys: _Count
    sessions: _Count
    elections: _Count
    """How many times this node became a candidate."""
    leader_changes: _Count
    fdatasyncs: _Count
    fdatasync_p50: _Seconds | None
    fdatasync_p99: _Seconds | None
    fdatasync_max: _Seconds | None
    wal_bytes: _Count
    wal_segments: _Count
    queued_writes: _Count
    queued_reads: _Count
    queued_syncs: _Count
    client_connections: _Count
    requests: _Count
    snapshot_index: _Count | None
    snapshot_size: _Count | None
    snapshot_running: bool
    uptime: _Seconds
    failure: str
    """Why the node has failed or cannot write, or "" if it is healthy."""
    fdatasync_buckets: tuple[tuple[_Exponent, _Count], ...] = ()
    """Pairs of N and the number of fdatasync calls that took 2**N to 2**(N+1) microseconds."""
    cluster: int = 0
    """The cluster ID that all nodes share. Unlike a `_Count`, it may use all 64 bits, because it is
    never used in arithmetic.
    """
    fdatasync_seconds: _Seconds | None = None
    """The total duration of the calls counted in ``fdatasyncs``."""
    leader_seconds: _Seconds | None = None
    """The time since this node became leader. None if it is not the leader."""
    campaign_seconds: _Seconds | None = None
    """The time from the leader's election timeout until it was elected. None on other nodes."""
    first_commit_seconds: _Seconds | None = None
    """The time from the leader's election until it first committed an entry, and so could serve.
    None on other nodes."""
    unproven: bool = False
    """Whether the node's data is new, restored or copied, and the node has not caught up yet."""
    removed: tuple[_Count, ...] = ()
    """The IDs of former members, which cannot be used again."""

    @property
    def problem(self) -> str:
        """Why this node fails its health check, or "" if it passes."""
        if self.failure:
            return self.failure
        if self.unproven:
            return "is catching up" if self.leader else f"knows no leader, and {UNPROVEN}"
        return "" if self.leader else "knows no leader"

    def to_json(self) -> dict[str, Any]:
        """Return the report as plain data for `json.dumps`."""
        report: dict[str, Any] = to_builtins(self)
        return report

    @classmethod
    def from_json(cls, data: Any) -> NodeReport:
        """Build a report from untrusted JSON, checking every type and range. Raises ValueError."""
        try:
            return convert(data, cls)
        except ValidationError as error:
            raise ValueError(f"invalid node status: {error}") from None


class RequestTotals(Struct, frozen=True):
    """The reads and writes that a node has answered since its process started."""

    reads: int
    writes: int
    latencies: tuple[tuple[str, int], ...]
    """A cumulative histogram of read and write latency, from arrival at the node to the response.
    As in Prometheus, each pair is an upper bound in seconds (the last is "inf") and a request
    count."""
