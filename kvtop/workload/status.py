"""A node's status report, and how to fetch it.

Times are in seconds and sizes in bytes. A metric that has no value yet is None.
"""

from __future__ import annotations

from functools import cache
from http import HTTPStatus
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from msgspec import Struct, to_builtins


def node_name(node: int) -> str:
    """Return the display name for a node ID."""
    return f"node{node}"


class PeerProgress(Struct, frozen=True):
    """The leader's `Progress` for one peer. ``state`` is probe, replicate or snapshot."""

    name: str
    id: int
    match: int
    next: int
    state: str
    inflight_messages: int
    inflight_bytes: int
    snapshot_offset: int | None


class NodeReport(Struct, frozen=True):
    """The state of one node at ``time`` (CLOCK_MONOTONIC). The field names are a JSON interface.

    Counters start when the process does. The fdatasync quantiles cover the last second or two.
    """

    time: float
    name: str
    id: int
    pid: int
    role: str
    """leader, follower, candidate, pre-candidate or learner."""
    term: int
    vote: int | None
    leader: str | None
    commit: int
    applied: int
    last_index: int
    first_index: int
    peers: tuple[PeerProgress, ...]
    voters: tuple[int, ...]
    learners: tuple[int, ...]
    keys: int
    sessions: int
    elections: int
    """Times this node became a candidate."""
    leader_changes: int
    fdatasyncs: int
    fdatasync_p50: float | None
    fdatasync_p99: float | None
    fdatasync_max: float | None
    wal_bytes: int
    wal_segments: int
    queued_writes: int
    queued_reads: int
    queued_syncs: int
    client_connections: int
    requests: int
    snapshot_index: int | None
    snapshot_size: int | None
    snapshot_running: bool
    uptime: float
    failure: str
    """Why the node has failed or cannot write, or "" if it is healthy."""
    fdatasync_buckets: tuple[tuple[int, int], ...] = ()
    """Pairs of N and the number of fdatasync calls that took 2**N to 2**(N+1) microseconds."""
    cluster: int = 0
    fdatasync_seconds: float | None = None
    """The total duration of all ``fdatasyncs``."""
    leader_seconds: float | None = None
    """The time since this node became leader. None if it is not the leader."""
    campaign_seconds: float | None = None
    """For a leader: from its election timeout until it was elected."""
    first_commit_seconds: float | None = None
    """For a leader: from its election until it had committed an entry, and so could serve."""

    @property
    def problem(self) -> str:
        """Why this node fails its health check, or "" if it passes."""
        return self.failure or ("" if self.leader else "knows no leader")

    def to_json(self) -> dict[str, Any]:
        """Return the report as plain data for `json.dumps`."""
        report: dict[str, Any] = to_builtins(self)
        return report

    @classmethod
    def from_json(cls, data: Any) -> NodeReport:
        """Build a report from untrusted JSON, checking every type and range. Raises ValueError."""
        try:
            report: NodeReport = _checked(cls, data)
            if any(exponent > _MAX_BUCKET_EXPONENT for exponent, _ in report.fdatasync_buckets):
                raise TypeError("a histogram bucket is out of range")
        except (KeyError, TypeError) as error:
            raise ValueError(f"invalid node status: {error!r}") from None
        return report


class RequestTotals(Struct, frozen=True):
    """The reads and writes that a node has answered since its process started."""

    reads: int
    writes: int
    latencies: tuple[tuple[str, int], ...]
    """A histogram of both, from their arrival in the node to their response. As in Prometheus, it
    has upper bounds in seconds, up to "inf", each with the number of requests up to there."""


_MAX_BUCKET_EXPONENT = 64
_MAX_NUMBER = 1 << 64
"""Cluster IDs use all 64 bits."""
_field_types = cache(get_type_hints)


def _checked(expected: Any, value: Any) -> Any:
    """Convert parsed JSON to the type ``expected``. Raises KeyError or TypeError."""
    origin, arguments = get_origin(expected), get_args(expected)
    if origin is UnionType:  # always X | None
        return None if value is None else _checked(arguments[0], value)
    if origin is tuple:
        types = [arguments[0]] * len(value) if arguments[-1] is Ellipsis else arguments
        if len(types) != len(value):
            raise TypeError(f"expected {len(types)} items")
        return tuple(map(_checked, types, value))
    if isinstance(expected, type) and issubclass(expected, Struct):
        hints = _field_types(expected)
        return expected(**{name: _checked(hint, value[name]) for name, hint in hints.items()})
    if not isinstance(value, int | float if expected is float else expected):
        raise TypeError(f"expected {expected.__name__}")
    if isinstance(value, int | float) and not 0 <= value < _MAX_NUMBER:
        raise TypeError("a number is out of range")
    return value


async def fetch_status(host: str, port: int, timeout: float = 1.0) -> NodeReport:
    """Fetch the report of a node. Raises HttpError."""
    from kvtop.util.http_client import HttpConnection, HttpError  # h11 is slow to import.

    # A node refuses Host names that it does not know, and ours may be a DNS alias.
    connection = HttpConnection(host, port, host_header="localhost")
    try:
        response = await connection.get("/status", timeout)
        if response.status != HTTPStatus.OK:
            raise ValueError(f"HTTP status {response.status}")
        return NodeReport.from_json(response.json())
    except ValueError as error:
        raise HttpError(f"no report from {connection}: {error}") from None
    finally:
        connection.close()
