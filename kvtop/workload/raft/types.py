"""The values that go into and come out of the Raft core: settings, entries, messages, `Ready`.

Node IDs are small non-negative integers. Log indexes start at 1, and index 0 with term 0 stands
for the empty log.
"""

from __future__ import annotations

from enum import Enum, IntEnum
from typing import NamedTuple

from msgspec import Struct


class Settings(Struct, frozen=True):
    """The timeouts and limits of a node. Sizes count the bytes of entry data."""

    id: int
    election_ticks: int = 10
    """The minimum election timeout. Each actual timeout is random, up to twice this value."""
    heartbeat_ticks: int = 2
    pre_vote: bool = True
    """Whether to poll the other voters before incrementing the term, so that a node that was
    partitioned does not disrupt the cluster when it returns (dissertation 9.6)."""
    check_quorum: bool = True
    """Whether a leader steps down if no quorum replies within an election timeout (dissertation
    6.2), and followers ignore candidates while their leader is alive (dissertation 4.2.3)."""
    max_message_entries: int = 1024
    max_message_bytes: int = 1 << 20
    """The size limit of the entries in one AppendEntries. A larger entry is sent alone."""
    max_inflight_messages: int = 32
    """The maximum number of unacknowledged AppendEntries messages per follower."""
    max_inflight_bytes: int = 8 << 20
    snapshot_chunk_bytes: int = 256 << 10
    max_committed_per_ready: int = 4096
    keep_entries: int = 1024
    """How many entries compaction leaves in memory, so that a slightly slow follower needs no
    snapshot."""
    keep_bytes: int = 8 << 20
    """The size limit of the entries that compaction leaves in memory."""
    replicates_at_once: bool = True
    """Whether the leader sends new entries immediately. If not, they wait for the next heartbeat,
    as in many tutorials."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeat_ticks must be positive and less than election_ticks")


class EntryKind(IntEnum):
    """What a log entry holds. The values are stored in the WAL."""

    NORMAL = 0
    """Commands for the state machine."""
    NOOP = 1
    """An empty entry. A leader starts its term with one (section 8)."""
    CONFIG = 2


class Entry(NamedTuple):
    """One entry of the replicated log. It is a tuple because a node creates so many of them."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is never called
    term: int
    kind: EntryKind
    data: bytes


class RaftRole(Enum):
    """The role of a node in its current term (Figure 4). A learner is always a follower."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class HardState(NamedTuple):
    """The state besides the log that must survive a crash (Figure 2, "Persistent state")."""

    term: int = 0
    vote: int | None = None
    is_unproven: bool = False
    """Whether the node may have forgotten entries or votes. See `membership`."""


class Configuration(Struct, frozen=True):
    """The members of the cluster."""

    voters: frozenset[int]
    learners: frozenset[int] = frozenset()
    """Members that receive the log but do not vote or count toward a quorum."""
    removed: frozenset[int] = frozenset()
    """The IDs of former members. They are never used again, because a node that has missed the
    removal would mistake the new member for the old one."""

    @property
    def members(self) -> frozenset[int]:
        """All voters and learners."""
        return self.voters | self.learners


class ChangeKind(Enum):
    """The kinds of single-server membership change (dissertation 4.1)."""

    ADD_VOTER = "add-voter"
    ADD_LEARNER = "add-learner"
    REMOVE = "remove"


class ConfigChange(Struct, frozen=True):
    """A change to one member. ADD_VOTER promotes a learner, and ADD_LEARNER demotes a voter."""

    kind: ChangeKind
    node: int


class SnapshotMeta(Struct, frozen=True):
    """The last entry that a snapshot covers, and the configuration at that entry (section 7)."""

    index: int
    term: int
    config: Configuration


class RaftSnapshot(Struct, frozen=True):
    """A serialized state machine. The core never interprets ``data``."""

    meta: SnapshotMeta
    data: bytes


class RaftMessage(Struct, frozen=True):
    """The fields common to all messages. ``term`` is the sender's term, except in pre-votes."""

    sender: int
    receiver: int
    term: int


class PreVote(RaftMessage, frozen=True):
    """Asks whether the receiver would vote for the sender in ``term``, the sender's next term.

    It changes nothing at the receiver (dissertation 9.6). The other fields are those of `Vote`.
    """

    last_index: int
    last_term: int


class PreVoteReply(RaftMessage, frozen=True):
    """The reply to `PreVote`. ``term`` is the requested term if granted, else the sender's."""

    granted: bool
    nonce: int = 0
    """The sender's `RaftBase.nonce`, as in every reply."""


class Vote(RaftMessage, frozen=True):
    """The RequestVote RPC of Figure 2."""

    last_index: int
    last_term: int
    transfer: bool = False
    """Whether the election is a leadership transfer, which may depose a live leader (dissertation
    4.2.3)."""
    nonce: int = 0
    """The candidate's `RaftBase.nonce`."""


class VoteReply(RaftMessage, frozen=True):
    """The reply to `Vote`."""

    granted: bool
    nonce: int = 0
    candidate_nonce: int = 0
    """Echoes `Vote.nonce`, so that a candidate ignores the votes that it got before it lost its
    data."""


class AppendEntries(RaftMessage, frozen=True):
    """The AppendEntries RPC of Figure 2. Without entries, it only checks that the logs match."""

    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int


class AppendEntriesReply(RaftMessage, frozen=True):
    """The reply to `AppendEntries`. An acceptance is sent only after the entries are durable."""

    accepted: bool
    index: int
    """If accepted, the last index known to match the leader's log. If rejected, the request's
    ``prev_index``."""
    conflict_index: int = 0
    """In a rejection, the follower's first index of ``conflict_term``, or its last index + 1 if its
    log is too short."""
    conflict_term: int | None = None
    """If rejected, the follower's term at ``prev_index``, or None if its log is shorter. With it
    the leader skips a whole term per rejection (end of section 5.3)."""
    nonce: int = 0


class Heartbeat(RaftMessage, frozen=True):
    """Resets the follower's election timer and carries the commit index.

    Unlike the paper's empty AppendEntries, it has no log consistency check. The leader therefore
    caps ``commit`` at the index that the follower has acknowledged.
    """

    commit: int
    context: int = 0
    """The number of the leader's latest ReadIndex round."""
    match: int = 0
    """The last index that the receiver has acknowledged. A shorter log has been rolled back."""
    receiver_nonce: int = 0
    """The nonce in the receiver's last reply. If the receiver now has another nonce, then
    ``commit``, ``match`` and ``is_proven`` describe a log that it no longer has."""
    is_proven: bool = False
    """Whether the receiver has caught up, so that it counts toward a majority."""


class HeartbeatReply(RaftMessage, frozen=True):
    """The reply to `Heartbeat`, which echoes the ReadIndex round number in ``context``.

    It proves that the sender still followed the leader after that round had started.
    """

    context: int = 0
    nonce: int = 0


class InstallSnapshot(RaftMessage, frozen=True):
    """The chunk at ``offset`` of a snapshot of ``total`` bytes (Figure 13)."""

    meta: SnapshotMeta
    offset: int
    total: int
    data: bytes


class InstallSnapshotReply(RaftMessage, frozen=True):
    """Reports that the first ``offset`` bytes of the snapshot at ``index`` have arrived."""

    index: int
    offset: int
    done: bool
    """Whether the follower has durably stored everything up to ``index``, and needs no more
    chunks."""
    nonce: int = 0


class TimeoutNow(RaftMessage, frozen=True):
    """Tells the target of a leadership transfer to start an election (dissertation 3.10)."""


class ReadState(Struct, frozen=True):
    """A confirmed read. ``context`` is its ID, and it may be served once ``index`` is applied."""

    context: int
    index: int


class SoftState(NamedTuple):
    """The state that the caller watches but need not persist.

    When the role or the term changes, the Raft core drops its unconfirmed reads, and its
    uncommitted proposals may be overwritten. The caller must then fail those reads and proposals.
    """

    role: RaftRole
    leader: int | None
    term: int


class Ready(Struct, frozen=True):
    """A batch of work that the caller must carry out, in this order.

    1. Send ``messages``. A leader's entries are sent while its own disk is still writing them
       (dissertation 10.2.1).
    2. If there is a ``snapshot``, store it durably, discard the whole stored log, and load it into
       the state machine.
    3. Delete the stored entries from ``truncate_from`` on, append ``entries``, store
       ``hard_state``, and sync. Readys must become durable in the order of their ``number``.
    4. After the sync, call `Raft.persisted` and send ``messages_after_sync``. These messages also
       wait for all earlier Readys, even if this one has nothing to store.
    5. Apply ``committed`` and call `Raft.applied`. This need not wait for step 3.
    6. Serve each of ``reads`` once its index has been applied.

    ``soft_state`` and ``hard_state`` are None if they have not changed.
    """

    number: int
    must_sync: bool
    """Whether there is a snapshot, a log change or a hard state to store durably."""
    soft_state: SoftState | None
    hard_state: HardState | None
    snapshot: RaftSnapshot | None
    truncate_from: int | None
    entries: tuple[Entry, ...]
    messages: tuple[RaftMessage, ...]
    messages_after_sync: tuple[RaftMessage, ...]
    committed: tuple[Entry, ...]
    reads: tuple[ReadState, ...]


class NotLeader(Exception):
    """This node cannot take the request. ``leader`` is the node to ask instead, if known."""

    def __init__(self, leader: int | None) -> None:
        hint = "try again later" if leader is None else f"ask node {leader}"
        super().__init__(f"not the leader: {hint}")
        self.leader = leader


class ChangeRefused(Exception):
    """The leader cannot start this membership change or leadership transfer now."""
