"""The state of a Raft node, and the transitions that all roles share.

The rules of each role are in `election`, `follower` and `leader`. `core.Raft` combines them.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence

from msgspec import Struct

from kvtop.workload.raft.log import RaftLog, entries_after
from kvtop.workload.raft.membership import ConfigHistory, encode_configuration
from kvtop.workload.raft.progress import Progress
from kvtop.workload.raft.read_index import ReadRounds
from kvtop.workload.raft.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    PreVote,
    RaftMessage,
    RaftRole,
    RaftSnapshot,
    Settings,
    SnapshotMeta,
    SoftState,
)

SnapshotReader = Callable[[SnapshotMeta, int, int], bytes | None]
"""A function that takes a snapshot's metadata, an offset and a size. It returns those bytes, or
None if the snapshot is gone."""


def bootstrap(voters: Sequence[int], learners: Sequence[int] = ()) -> SnapshotMeta:
    """Return the snapshot metadata for a new node's empty log: index 0 and the initial members.

    A node that joins an existing cluster passes no voters.
    """
    return SnapshotMeta(0, 0, Configuration(frozenset(voters), frozenset(learners)))


class RaftBase:
    """All state of a node (Figure 2, "State"). Times are counted in ticks."""

    def __init__(
        self,
        settings: Settings,
        rng: random.Random,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry] = (),
        snapshot_size: int = 0,
        read_snapshot: SnapshotReader | None = None,
    ) -> None:
        """Start as a follower from the durable state: the newest snapshot and the stored entries.

        A new node passes ``HardState()`` and ``bootstrap(voters)``. The leader uses
        ``snapshot_size`` and ``read_snapshot`` to send the snapshot to lagging followers. Entries
        that `entries_after` discards must also be discarded from the caller's stored log.
        """
        self.settings = settings
        self.id = settings.id
        self.term = hard_state.term
        """The latest term that this node has seen. It never decreases."""
        self.vote = hard_state.vote
        """The candidate that got this node's vote in ``term``. Only a new term resets it."""
        self.role = RaftRole.FOLLOWER
        self.leader: int | None = None
        entries = entries_after(snapshot, entries)
        self.log = RaftLog(snapshot.index, snapshot.term, entries)
        self.applied_index = snapshot.index
        """The last entry that the caller has applied. Invariant: <= ``log.applying``."""
        self._rng = rng
        self._configs = ConfigHistory(snapshot.index, snapshot.config, entries)
        self._writes = UnsyncedWrites(hard_state)
        self.nonce = self._draw_nonce() if hard_state.is_unproven else 0
        """0 if this node is proven (see `membership`). Otherwise a random number that is new at
        each start, and tells the node's messages from those that it sent before it lost data."""

        # Snapshots
        self._snapshot = snapshot
        """The newest snapshot. Invariant: its index >= ``log.snapshot_index``."""
        self._snapshot_size = snapshot_size
        self._read_snapshot = read_snapshot
        self._incoming_snapshot: IncomingSnapshot | None = None

        # Output for the next Ready
        self._messages: list[RaftMessage] = []
        self._messages_after_sync: list[RaftMessage] = []
        self._received_snapshot: RaftSnapshot | None = None

        # What earlier Readys have reported
        self._ready_number = 0
        self._reported_hard_state = hard_state
        self._reported_soft_state: SoftState | None = None

        # Elections
        self._votes: dict[int, bool] = {}
        self._voter_nonces: dict[int, int] = {}
        """The nonce of each unproven node in ``_votes``."""
        self._election_elapsed = 0
        """Ticks since the election timer was reset. On a leader, since the last quorum check."""
        self._election_timeout = 0

        # Leader only
        self.peers: dict[int, Progress] = {}
        """One entry per other member of the configuration. Empty unless this node is leader."""
        self.unproven: dict[int, int] = {}
        """The members that are known to be unproven, each with the index of the entry that will
        prove it. This node may be one of them."""
        self.committed_by = settings.id
        """The node whose acknowledgment or sync last advanced the commit index, for tracing."""
        self._thrifty_quorum: list[int] = []
        """The fastest majority of the voters (the thrifty quorum), which gets new entries
        immediately. The other peers get them on the next tick."""
        self._broadcast_index = 0
        """The last log index that may be sent to every peer. Later entries go only to the fastest
        majority of the voters, ``_thrifty_quorum``.
        """
        self._must_choose_quorum = False
        self._reads = ReadRounds()
        self._heartbeat_elapsed = 0
        self._transferee: int | None = None
        """The target of the leadership transfer in progress. Proposals are refused meanwhile."""
        self._transfer_elapsed = 0

        self._reset_election_timer()

    @property
    def configuration(self) -> Configuration:
        """The newest configuration in the log, committed or not (dissertation 4.1)."""
        return self._configs.current

    @property
    def hard_state(self) -> HardState:
        """The current term and vote. They may not be durable yet."""
        return HardState(self.term, self.vote, self.nonce != 0)

    def _draw_nonce(self) -> int:
        return self._rng.randrange(1, 1 << 64)

    def _send(self, message: RaftMessage, after_sync: bool = False) -> None:
        """Queue a message for the next Ready.

        Invariant: no message reveals a term or vote that a crash could undo. Otherwise the node
        could vote twice in one term. A PreVote is exempt because it promises nothing.
        """
        may_send_now = self._is_hard_state_durable() or isinstance(message, PreVote)
        if may_send_now and not after_sync:
            self._messages.append(message)
        else:
            self._messages_after_sync.append(message)

    def _is_hard_state_durable(self) -> bool:
        durable = self._writes.durable_hard_state
        return durable.term == self.term and durable.vote == self.vote

    def _reset_election_timer(self) -> None:
        """Draw a new random timeout, which makes split votes rare (section 5.2)."""
        ticks = self.settings.election_ticks
        self._election_elapsed = 0
        self._election_timeout = self._rng.randrange(ticks, 2 * ticks)

    def _become_follower(self, term: int, leader: int | None) -> None:
        if term > self.term:
            self.term = term
            self.vote = None
        self._enter_role(RaftRole.FOLLOWER, leader)

    def _become_leader(self) -> None:
        """Take office and append a no-op entry.

        A leader can commit entries of earlier terms only together with one of its own (section
        5.4.2), and does not know the true commit index before that (section 8).
        """
        voter_nonces = self._voter_nonces
        self._enter_role(RaftRole.LEADER, self.id)
        self._heartbeat_elapsed = 0
        if self.log.last_index:
            index = self._append_no_op()
        else:
            # A node that joins with an empty directory learns the members only from the log.
            index = self._append_config(self.configuration)
        self._update_peers(index)
        for node in voter_nonces.keys() & self.peers.keys():
            self.peers[node].nonce = voter_nonces[node]
        self.unproven = dict.fromkeys(voter_nonces.keys() & {self.id, *self.peers}, index)

    def _enter_role(self, role: RaftRole, leader: int | None) -> None:
        self.role = role
        self.leader = leader
        self._votes = {}
        self._voter_nonces = {}
        self.peers = {}
        self.unproven = {}
        self._reads = ReadRounds()
        self._transferee = None
        self._reset_election_timer()

    def _open_log_to_all_peers(self) -> None:
        """Allow sending the whole log to every peer, not just to the fastest majority.

        The first nodes to store the log become the new fastest majority.
        """
        # Without new entries there is no race that would show which peers are fastest.
        if self._broadcast_index != self.log.last_index:
            self._broadcast_index = self.log.last_index
            self._must_choose_quorum = True

    def _update_peers(self, next_index: int) -> None:
        others = self.configuration.members - {self.id}
        for node in self.peers.keys() - others:
            del self.peers[node]
            self.unproven.pop(node, None)
        for node in sorted(others - self.peers.keys()):
            self.peers[node] = Progress(next_index)
        self._open_log_to_all_peers()

    def _append(self, kind: EntryKind, batch: Sequence[bytes]) -> int:
        first = self.log.last_index + 1
        term = self.term
        self.log.append([Entry(index, term, kind, data) for index, data in enumerate(batch, first)])
        return first

    def _append_no_op(self) -> int:
        return self._append(EntryKind.NOOP, (b"",))

    def _append_config(self, config: Configuration) -> int:
        index = self._append(EntryKind.CONFIG, (encode_configuration(config),))
        self._configs.extend(self.log.entries_between(index, index))
        return index

    def _truncate_from(self, index: int) -> None:
        self.log.truncate_from(index)
        self._writes.invalidate_from(index)
        self._configs.truncate_from(index)


class IncomingSnapshot:
    """The chunks of a snapshot that have arrived so far (Figure 13, rules 2 to 4)."""

    def __init__(self, chunk: InstallSnapshot) -> None:
        self._identity = (chunk.term, chunk.meta, chunk.total)
        self.data = bytearray()

    def matches(self, chunk: InstallSnapshot) -> bool:
        """Return whether the chunk belongs to this snapshot.

        The sender's term must match too, because two leaders may serialize the same state
        differently.
        """
        return self._identity == (chunk.term, chunk.meta, chunk.total)

    def add(self, chunk: InstallSnapshot) -> None:
        """Append the chunk if it is the next one. Duplicates and gaps are ignored."""
        if chunk.offset == len(self.data):
            self.data += chunk.data


class _Write(Struct):
    number: int
    last_index: int
    hard_state: HardState


class UnsyncedWrites:
    """Tracks the Readys that are not durable yet. They complete in order, often many at once."""

    def __init__(self, hard_state: HardState) -> None:
        self._queue: deque[_Write] = deque()
        self.durable_hard_state = hard_state

    def add(self, number: int, last_index: int, hard_state: HardState) -> None:
        """Record that Ready ``number`` stores ``hard_state`` and the log up to ``last_index``."""
        self._queue.append(_Write(number, last_index, hard_state))

    def invalidate_from(self, index: int) -> None:
        """Record that the log entries from ``index`` on were replaced.

        Disk writes in progress still hold the old entries, so their completion must not mark the
        new entries as durable.
        """
        for write in self._queue:
            write.last_index = min(write.last_index, index - 1)

    def complete(self, number: int) -> int | None:
        """Mark the Readys up to ``number`` as durable, and return their last log index.

        Return None if none of them was pending.
        """
        last_index: int | None = None
        while self._queue and self._queue[0].number <= number:
            write = self._queue.popleft()
            last_index = write.last_index
            self.durable_hard_state = write.hard_state
        return last_index
