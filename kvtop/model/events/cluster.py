"""The status of a cluster's nodes, and the load that stress clients put on it."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from kvtop.model.events.targets import Role


class NodeState(StrEnum):
    """Whether the process of a node is running."""

    STARTING = "starting"
    UP = "up"
    PAUSED = "paused"
    DOWN = "down"
    SILENT = "silent"
    """The node does not respond. kvtop did not start it, so it cannot tell whether it is down."""
    UNSEEN = "unseen"
    """kvtop knows of it, but has never read its status. It may be perfectly well."""
    REMOVED = "removed"
    """It is no longer a member. This is its last status."""


UNSEEN_LEADER = "an unseen node"
"""The leader of a follower that has one, but does not say which."""
MIN_SLOW_SECONDS = 0.05
"""Ten times what a healthy cluster's writes and test reads take."""


class NodeStatus(Struct, frozen=True):
    """The status that a Raft node reports, or what kvtop knows about one that is down or paused."""

    time: float
    name: str
    pid: int | None
    state: NodeState
    role: Role = Role.UNKNOWN
    term: int | None = None
    leader: str | None = None
    commit: int | None = None
    applied: int | None = None
    last_index: int | None = None
    lag: int | None = None
    """Entries behind the leader's commit index."""
    fdatasync_p99: float | None = None
    fdatasyncs: int | None = None
    """The cumulative number of fdatasync calls."""
    keys: int | None = None
    error: str = ""
    db_size: int | None = None
    """The size of the database file in bytes, for stores that have one (etcd)."""
    fdatasync_buckets: tuple[tuple[int, int], ...] = ()
    """A histogram of the last 1 to 2 s: (N, calls that took 2**N to 2**(N+1) microseconds)."""
    partitioned: bool = False
    """Whether kvtop has cut the node off from its peers."""
    disk_delay: float = 0.0
    """Seconds that kvtop adds to each fdatasync of the node."""
    fdatasync_seconds: float | None = None
    """The cumulative duration of the ``fdatasyncs``."""
    leader_seconds: float | None = None
    """For how long the node has been the leader, if it is and reports that."""
    hotspot: bool = False
    """Whether kvtop has planted a hotspot in the node. The diagnosis does not read this."""
    campaign_seconds: float | None = None
    """For a leader: from its election timeout until it was elected."""
    first_commit_seconds: float | None = None
    """For a leader: from its election until it had committed an entry, and so could serve."""
    host: str = ""
    """Where it runs, if that is known to be another machine."""
    is_learner: bool = False
    silent_seconds: float | None = None
    """For a node that does not respond: since its last response."""
    alarm: str = ""
    """A problem that it reports, but that does not keep it from voting."""
    db_limit: int | None = None
    """The `db_size` from which on it refuses writes."""
    mean_fdatasync: float | None = None
    """The recent mean duration, for a store that does not count its calls."""
    pending_writes: int | None = None
    """The writes of its own clients that wait for their commit right now."""
    writes: int | None = None
    """This and the following are cumulative. They count only its own clients, without kvtop."""
    write_seconds: float | None = None
    reads: int | None = None
    refused_writes: int | None = None
    sent_bytes: int | None = None
    cpu_seconds: float | None = None
    leader_changes: int | None = None
    failed_requests: int | None = None
    """Cumulative: the requests that it has answered with an error of its own."""
    slowest_sync: float | None = None
    """The least that the slowest fdatasync since the previous status can have taken."""
    denies_access: bool = False
    """Whether `error` is that it wants a token, or a better one."""

    @property
    def has_answered(self) -> bool:
        """Whether the node itself has reported this status."""
        has_figures = self.role is not Role.UNKNOWN or self.term is not None
        return self.state is NodeState.UP and has_figures


class NodeProbes(Struct, frozen=True):
    """How long kvtop's own requests to a node took, in seconds, since the previous event."""

    time: float
    name: str
    pings: tuple[float, ...] = ()
    """Requests that need neither the node's disk nor its peers."""
    test_reads: tuple[float, ...] = ()
    """Linearizable reads, which need a majority."""
    failed_reads: int = 0
    """The number of test reads that timed out, or got a server's error."""


class ClusterSettings(Struct, frozen=True):
    """The options that would start a cluster and its clients as they run from this time on."""

    time: float
    options: tuple[tuple[str, str], ...]
    """Each flag with its value."""


class StressStats(Struct, frozen=True):
    """The totals of all stress clients in one interval. Latencies are of successful operations.

    With no ``clients``, the load is somebody else's, and it was measured at the server.
    """

    time: float
    interval: float
    operations: int
    errors: int
    reads: int
    writes: int
    p50: float | None
    p99: float | None
    p999: float | None
    clients: int
    total_operations: int
    total_errors: int
    target_rate: float | None = None
    """Operations per second that the clients aim for: 0 for unlimited, None if unknown."""
    buckets: tuple[tuple[int, int], ...] = ()
    """A histogram: (N, operations that took 2**N to 2**(N+1) microseconds)."""
    latency_seconds: float | None = None
    """The sum of the latencies in ``buckets``, or None if they are not kvtop's own clients'."""
    is_partial: bool = False
    """Whether a running client process has not reported in time, and is left out."""
    counts_commits: bool = False
    """Whether the operations are the entries that were committed, for lack of a better count."""

    @property
    def rate(self) -> float:
        """Operations per second."""
        return self.operations / self.interval if self.interval > 0 else 0.0
