"""The status of a cluster's nodes, and the load that stress clients put on it.

The *store* is the key-value server that a cluster's nodes run, such as kvtop's own Raft store or
etcd. The *stress clients* are kvtop's own load generators. Times are monotonic seconds, and
durations are in seconds. An optional field is None if the store does not report it.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from kvtop.model.events.targets import Role


class NodeState(StrEnum):
    """Whether the process of a node is running."""

    STARTING = "starting"
    UP = "up"
    """The node responds. One that kvtop has started also stays up while it is silent."""
    PAUSED = "paused"
    DOWN = "down"
    SILENT = "silent"
    """The node does not respond. kvtop did not start it, so it cannot tell whether it is down."""
    UNSEEN = "unseen"
    """kvtop knows of the node, but has never read its status. It may be perfectly well."""
    REMOVED = "removed"
    """The node is no longer a member. No further status follows."""


UNSEEN_LEADER = "an unseen node"
"""The value of `NodeStatus.leader` for a follower that has a leader, but does not say which."""


class NodeStatus(Struct, frozen=True):
    """The status that a Raft node reports, or what kvtop knows about one that is down or paused.

    The cluster collector emits one per node in each round of polling. That is once a second by
    default, twice for kvtop's own store, and four times during an election.
    """

    time: float
    name: str
    pid: int | None
    """The node's process, or None if none is known on this machine."""
    state: NodeState
    role: Role = Role.UNKNOWN
    term: int | None = None
    leader: str | None = None
    """The name of the node that this node takes for the leader."""
    commit: int | None = None
    """The index of the last log entry that the node knows to be committed."""
    applied: int | None = None
    """The index of the last log entry that the node has applied to its state machine."""
    last_index: int | None = None
    """The index of the last entry in the node's log, committed or not."""
    lag: int | None = None
    """The number of entries by which the node is behind the leader's commit index."""
    fdatasync_p99: float | None = None
    """The 99th percentile of the node's recent fdatasync calls, in seconds."""
    fdatasyncs: int | None = None
    """The cumulative number of fdatasync calls."""
    keys: int | None = None
    """The number of keys in the store."""
    error: str = ""
    """Why the status could not be read, or a failure that the node reports; empty if neither."""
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
    """For a leader, the time from its election timeout until it was elected."""
    first_commit_seconds: float | None = None
    """For a leader, the time from its election until its first commit, after which it can serve."""
    host: str = ""
    """Where the node runs, if that is known to be another machine."""
    is_learner: bool = False
    """Whether the node receives the log, but has no vote."""
    silent_seconds: float | None = None
    """For a node that does not respond, the time since its last response."""
    alarm: str = ""
    """A problem that the node reports, but that does not keep it from voting."""
    db_limit: int | None = None
    """The `db_size` in bytes from which the node refuses writes."""
    mean_fdatasync: float | None = None
    """The recent mean duration of fdatasync, for a store that does not count its calls."""
    pending_writes: int | None = None
    """The number of writes by the node's clients that wait for their commit right now."""
    writes: int | None = None
    """The cumulative number of writes by the clients that are connected to this node."""
    write_seconds: float | None = None
    """The cumulative latency of the ``writes``, by the node's own clock."""
    reads: int | None = None
    """The cumulative number of reads by the node's clients, without kvtop's test reads."""
    refused_writes: int | None = None
    """The cumulative number of writes that the node has refused."""
    sent_bytes: int | None = None
    """The cumulative number of bytes that the node has sent to its clients."""
    cpu_seconds: float | None = None
    """The cumulative CPU time that the node reports for itself."""
    leader_changes: int | None = None
    """The cumulative number of changes of the leader that the node has seen."""
    failed_requests: int | None = None
    """The cumulative number of requests that the node has answered with an error of its own."""
    slowest_sync: float | None = None
    """A lower bound on the duration of the slowest fdatasync since the previous status."""
    denies_access: bool = False
    """Whether `error` says that the node needs an access token, or rejects the one it got."""

    @property
    def has_answered(self) -> bool:
        """Whether the node itself has reported this status."""
        has_figures = self.role is not Role.UNKNOWN or self.term is not None or bool(self.commit)
        return self.state is NodeState.UP and has_figures


class NodeProbes(Struct, frozen=True):
    """How long kvtop's own requests to a node took, in seconds, since the previous event.

    There are two kinds of probe: *pings* and *test reads*. The cluster collector emits one event
    per probed node after a round of polling, about once a second.
    """

    time: float
    name: str
    pings: tuple[float, ...] = ()
    """The durations of requests that need neither the node's disk nor its peers."""
    test_reads: tuple[float, ...] = ()
    """The durations of successful linearizable reads, which need a majority of the nodes."""
    failed_reads: int = 0
    """The number of test reads that got no response, or the HTTP status 429 or 5xx."""


class Link(Struct, frozen=True):
    """One direction of all TCP connections between two members, by the kernel's counters.

    Only a local sender has segments and a send queue, and only a local receiver is seen to read.
    """

    sender: str
    receiver: str
    delivered_bytes: int = 0
    """What has reached the receiver's host during the interval."""
    read_bytes: int = 0
    """What the receiver's process has read during the interval."""
    segments: int = 0
    """The segments with data that were sent during the interval, whether new or not."""
    resent_segments: int = 0
    """Those that replaced a lost one."""
    unacknowledged_bytes: int = 0
    """What the sender had written at the end of the interval, and was not yet delivered."""
    unsent_bytes: int = 0
    """The part of that which had not left the sender's host."""
    unread_bytes: int = 0
    """What lay in the receiver's sockets at the end of the interval."""


class PeerLinks(Struct, frozen=True):
    """The traffic between members in the ``interval`` seconds before ``time``, usually one."""

    time: float
    interval: float
    links: tuple[Link, ...]


class DiskSpace(Struct, frozen=True):
    """The space of a file system, from statvfs(3)."""

    mount_point: str
    """Where kvtop sees it, which need not be where a node in a container does."""
    total_bytes: int
    available_bytes: int
    """What any user may still fill, as in the output of df."""
    reserved_bytes: int = 0
    """What is free beyond that, if the node runs as root."""
    available_inodes: int | None = None
    """None if their number has no limit."""


class NodeDisks(Struct, frozen=True):
    """The local file systems on which a node has had files open for writing.

    The collector of disk space emits one per local node each second, even after the node's exit.
    """

    time: float
    name: str
    disks: tuple[DiskSpace, ...]


class ClusterSettings(Struct, frozen=True):
    """The options that would start a cluster and its clients as they run from this time on.

    The session emits this when it starts a cluster, and when the user changes its load or tuning.
    """

    time: float
    options: tuple[tuple[str, str], ...]
    """Each command-line flag with its value, such as ``("--nodes", "3")``."""


class StressStats(Struct, frozen=True):
    """The totals of all stress clients in the ``interval`` seconds before ``time``.

    The supervisor of a cluster that kvtop started reports them twice a second. The stress clients'
    latencies are of successful operations.

    If ``clients`` is 0, the load is somebody else's, and was measured at the server: the cluster
    collector derives it from the nodes' counters as it polls them. ``errors`` is then always 0.
    """

    time: float
    interval: float
    operations: int
    errors: int
    reads: int
    writes: int
    p50: float | None
    """The median latency in seconds, or None if none was measured."""
    p99: float | None
    p999: float | None
    """The 99.9th percentile of the latency, in seconds."""
    clients: int
    total_operations: int
    """The cumulative number of operations, whereas ``operations`` covers only this interval."""
    total_errors: int
    """The cumulative number of errors."""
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
