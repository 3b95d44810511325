"""The interface of one Raft node. It has no sockets, files, clocks or random seeds of its own.

The caller provides input with `Raft.tick`, `Raft.step`, `Raft.propose` and `Raft.read_index`. It
then calls `Raft.ready` and carries out the result. All input between two calls of `Raft.ready` is
batched: it shares one AppendEntries per peer, one disk write and one round of heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from kvtop.workload.raft.base import SnapshotReader, bootstrap
from kvtop.workload.raft.election import ElectionRules
from kvtop.workload.raft.follower import FollowerRules
from kvtop.workload.raft.leader import LeaderRules
from kvtop.workload.raft.membership import apply_change
from kvtop.workload.raft.progress import ProgressState
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    ChangeRefused,
    ConfigChange,
    Configuration,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    NotLeader,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RaftRole,
    ReadState,
    Ready,
    Settings,
    SnapshotMeta,
    SoftState,
    TimeoutNow,
    Vote,
    VoteReply,
)

__all__ = ["Raft", "Settings", "SnapshotReader", "bootstrap"]

MAX_TERM_JUMP = 1 << 32
"""How far a message's term may be ahead of this node's. Messages beyond that are dropped. Terms
have 64 bits, so one corrupt message with the largest term would otherwise make every later election
impossible.
"""

_FROM_LEADER = (AppendEntries, Heartbeat, InstallSnapshot)
_TO_LEADER = (AppendEntriesReply, HeartbeatReply, InstallSnapshotReply)


class Raft(ElectionRules, FollowerRules, LeaderRules):
    """One node of a cluster. It is not thread-safe."""

    @cached_property
    def _handlers(self) -> dict[type[RaftMessage], Callable[[Any], None]]:
        return {
            PreVote: self._on_pre_vote,
            PreVoteReply: self._on_pre_vote_reply,
            Vote: self._on_vote,
            VoteReply: self._on_vote_reply,
            AppendEntries: self._on_append,
            AppendEntriesReply: self._on_append_reply,
            Heartbeat: self._on_heartbeat,
            HeartbeatReply: self._on_heartbeat_reply,
            InstallSnapshot: self._on_install_snapshot,
            InstallSnapshotReply: self._on_install_snapshot_reply,
            TimeoutNow: self._on_timeout_now,
        }

    @property
    def has_more_committed(self) -> bool:
        """Whether there are committed entries that no Ready has returned yet."""
        return self.log.applying < self.log.committed

    @property
    def confirmed_by(self) -> int:
        """The node whose heartbeat reply completed the last ReadIndex round, for tracing."""
        return self._reads.last_ack

    # --- input ---------------------------------------------------------------------------------

    def tick(self, missed: int = 0) -> None:
        """Advance the clock by one tick.

        ``missed`` is the number of ticks that were skipped because the process stalled. They count
        toward the heartbeat timer, but not the election timer, because the leader's messages may be
        waiting unread in a socket.
        """
        if self.role is RaftRole.LEADER:
            self._tick_leader(missed)
        else:
            self._tick_election()

    def step(self, message: RaftMessage) -> None:
        """Handle a message. Messages may be late, duplicated or lost.

        Raises LogCorrupted if this node's data cannot be trusted.
        """
        if message.term != self.term and not self._reconcile_term(message):
            return
        if isinstance(message, _TO_LEADER) and self.role is not RaftRole.LEADER:
            return
        self._handlers[type(message)](message)

    def propose(self, data: bytes | Sequence[bytes]) -> int:
        """Append one entry, or several in order, and return the first index. Raises NotLeader.

        The proposal has succeeded only if an entry with the same index and term appears in
        `Ready.committed`, so the caller must remember the current term.
        """
        self._require_leadership()
        return self._append(EntryKind.NORMAL, (data,) if isinstance(data, bytes) else data)

    def read_index(self, context: int) -> None:
        """Request a linearizable read, identified by the number ``context``. Raises NotLeader.

        Once a quorum has confirmed this node's leadership, the read appears in `Ready.reads`.
        """
        if self.role is not RaftRole.LEADER:
            raise NotLeader(self.leader)
        self._reads.add(context)

    def propose_config(self, change: ConfigChange) -> int:
        """Append a membership change and return its index. Raises NotLeader, ChangeRefused.

        Invariant: consecutive configurations differ by one member, so any two of their majorities
        overlap (dissertation 4.1).
        """
        self._require_leadership()
        if self._configs.current_index > self.log.committed:
            raise ChangeRefused("another change is not committed yet")
        if not self._is_committed_in_term():
            # Otherwise the changes of two leaders could have disjoint majorities. See Ongaro,
            # "bug in single-server membership changes", raft-dev mailing list, July 2015.
            raise ChangeRefused("this leader has not committed an entry of its term yet")
        index = self._append_config(apply_change(self.configuration, change))
        self._update_peers(index)
        return index

    def forget_other_members(self) -> None:
        """Make this node the only member, to recover from the permanent loss of a majority.

        Its whole log will be committed. This is unsafe if the other members ever run again with
        their data, because they could form a second majority.
        """
        self._append_config(Configuration(frozenset((self.id,))))

    def transfer_leadership(self, to: int) -> None:
        """Make voter ``to`` the leader once it has the whole log (dissertation 3.10).

        Proposals are redirected to it meanwhile. The transfer is aborted after an election
        timeout. Raises NotLeader, ChangeRefused.
        """
        self._require_leadership()
        if to == self.id:
            raise ChangeRefused(f"node {to} is already the leader")
        if to not in self.configuration.voters:
            raise ChangeRefused(f"node {to} is not a voter")
        self._transferee = to
        self._transfer_elapsed = 0
        if self.peers[to].match == self.log.last_index:
            self._send(TimeoutNow(self.id, to, self.term))

    def change_settings(self, settings: Settings) -> None:
        """Apply new timeouts and limits. None of them affects safety."""
        has_new_timeout = settings.election_ticks != self.settings.election_ticks
        self.settings = settings
        if has_new_timeout:
            self._reset_election_timer()

    def report_unreachable(self, node: int) -> None:
        """Report that the connection to ``node`` broke, so messages in flight are probably lost."""
        progress = self.peers.get(node)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match + 1)

    def persisted(self, number: int) -> None:
        """Report that every `Ready` up to ``number`` has been stored durably."""
        index = self._writes.complete(number)
        if index is not None and index > self.log.persisted:
            self.log.persisted = index
            if self.role is RaftRole.LEADER:
                self._on_match_advanced(self.id, index)
        if self.role is RaftRole.CANDIDATE and self._is_hard_state_durable():
            # If its own vote counted earlier, a sole voter could crash and lead one term twice.
            self._count_vote(self.id, True, self.nonce)

    def applied(self, index: int) -> None:
        """Report that the state machine has applied all entries up to ``index``."""
        self.applied_index = index

    # --- snapshots -----------------------------------------------------------------------------

    def snapshot_meta(self, index: int) -> SnapshotMeta:
        """Return the metadata for a snapshot at ``index``.

        Raises ValueError if that entry is not applied yet, or already compacted away.
        """
        term = self.log.term_at(index)
        if term is None or index > self.applied_index:
            raise ValueError(f"no snapshot can be taken at {index}")
        return SnapshotMeta(index, term, self._configs.at(index))

    def compact(self, meta: SnapshotMeta, size: int) -> int:
        """Report a durable snapshot of ``size`` bytes, and discard the entries that it covers.

        The newest entries (`Settings.keep_entries`) and those that are not yet durable are kept.
        Returns the last index that was discarded.
        """
        if meta.index > self._snapshot.index:
            self._snapshot = meta
            self._snapshot_size = size
            settings = self.settings
            kept = self.log.count_back(meta.index, settings.keep_entries, settings.keep_bytes)
            last_discarded = min(meta.index - kept, self.log.persisted)
            if last_discarded > self.log.snapshot_index:
                self.log.compact(last_discarded)
                self._configs.compact(last_discarded)
        return self.log.snapshot_index

    # --- output --------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the next batch of work, or None if there is none."""
        reads: tuple[ReadState, ...] = ()
        if self.role is RaftRole.LEADER:
            self._broadcast_appends()
            if self._reads.waiting or self._reads.in_flight:
                self._start_read_round()
                reads = self._reads.take_confirmed(self.configuration.voters, self.unproven)
        truncate_from, entries = self.log.take_unstable()
        committed = self.log.take_committed(self.settings.max_committed_per_ready)
        hard_state = self._take_changed_hard_state()
        soft_state = self._take_changed_soft_state()
        snapshot, self._received_snapshot = self._received_snapshot, None
        messages, self._messages = tuple(self._messages), []
        messages_after_sync, self._messages_after_sync = tuple(self._messages_after_sync), []

        must_sync = any((entries, hard_state, snapshot, truncate_from))
        if not any((must_sync, messages, messages_after_sync, committed, reads, soft_state)):
            return None
        self._ready_number += 1
        if must_sync:
            self._writes.add(self._ready_number, self.log.last_index, self._reported_hard_state)
        return Ready(
            number=self._ready_number,
            must_sync=must_sync,
            soft_state=soft_state,
            hard_state=hard_state,
            snapshot=snapshot,
            truncate_from=truncate_from,
            entries=entries,
            messages=messages,
            messages_after_sync=messages_after_sync,
            committed=committed,
            reads=reads,
        )

    def _take_changed_hard_state(self) -> HardState | None:
        if self._reported_hard_state == (self.term, self.vote, self.nonce != 0):
            return None
        self._reported_hard_state = self.hard_state
        return self._reported_hard_state

    def _take_changed_soft_state(self) -> SoftState | None:
        if self._reported_soft_state == (self.role, self.leader, self.term):
            return None
        self._reported_soft_state = SoftState(self.role, self.leader, self.term)
        return self._reported_soft_state

    # --- terms ---------------------------------------------------------------------------------

    def _require_leadership(self) -> None:
        if self.role is not RaftRole.LEADER:
            raise NotLeader(self.leader)
        if self._transferee is not None:
            raise NotLeader(self._transferee)

    def _reconcile_term(self, message: RaftMessage) -> bool:
        """Apply section 5.1 to a message from another term, and return whether to handle it.

        A newer term usually makes this node a follower. The handlers can then assume that every
        message except a pre-vote has the current term.
        """
        if message.term > self.term + MAX_TERM_JUMP:
            return False
        if _has_hypothetical_term(message):
            return True
        if message.term < self.term:
            self._reject_stale_term(message)
            return False
        if isinstance(message, Vote) and not message.transfer and self._has_live_leader():
            # A removed or partitioned node must not depose a live leader (dissertation 4.2.3).
            return False
        leader = message.sender if isinstance(message, _FROM_LEADER) else None
        self._become_follower(message.term, leader)
        return True

    def _reject_stale_term(self, message: RaftMessage) -> None:
        """Tell a stale leader or candidate the current term, so that it steps down."""
        if isinstance(message, _FROM_LEADER):
            reply = AppendEntriesReply(
                self.id, message.sender, self.term, False, 0, nonce=self.nonce
            )
            self._send(reply)
        elif isinstance(message, Vote):
            self._reply_to_vote(message, granted=False)


def _has_hypothetical_term(message: RaftMessage) -> bool:
    if isinstance(message, PreVoteReply):
        return message.granted
    return isinstance(message, PreVote)
