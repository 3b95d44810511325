"""One Raft node without sockets, files, clocks or seeds of its own.

The caller feeds ``tick``, ``step``, ``propose`` and ``read_index``, then drains ``ready`` and does
what each ``Ready`` says. Calls are cheap: entries proposed and messages received between two
calls of ``ready`` share one AppendEntries per peer, one write and one round of heartbeats.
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
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    NotLeader,
    PreVote,
    PreVoteReply,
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

_FROM_LEADER = (AppendEntries, Heartbeat, InstallSnapshot)
_TO_LEADER = (AppendEntriesReply, HeartbeatReply, InstallSnapshotReply)
MAX_TERM_JUMP = 1 << 32
"""A message that is further ahead is dropped: nobody can be elected after the last term."""


class Raft(ElectionRules, FollowerRules, LeaderRules):
    """One node of a cluster. Not thread-safe: one thread makes all calls."""

    @cached_property
    def _handlers(self) -> dict[type[Message], Callable[[Any], None]]:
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

    # --- what the caller asks ------------------------------------------------------------------

    @property
    def has_more_committed(self) -> bool:
        """Whether committed entries are yet to be given out in a Ready."""
        return self.log.released < self.log.committed

    @property
    def confirmed_by(self) -> int:
        """The node whose answer completed the last round of reads."""
        return self._reads.last_ack

    # --- what the caller feeds -----------------------------------------------------------------

    def tick(self, missed: int = 0) -> None:
        """Take note that a tick has passed, and ``missed`` more in which this process was busy.

        Those count for heartbeats only: messages that came meanwhile may still wait to be read.
        """
        if self.role is RaftRole.LEADER:
            self._tick_leader(missed)
        else:
            self._tick_election()

    def step(self, message: Message) -> None:
        """Handle a message; any may come late, twice, or never."""
        if message.term != self.term and not self._enter_term_of(message):
            return
        if isinstance(message, _TO_LEADER) and self.role is not RaftRole.LEADER:
            return
        self._handlers[type(message)](message)

    def propose(self, data: bytes | Sequence[bytes]) -> int:
        """Append one entry, or several in order; return the index of the first.

        The caller keeps ``term`` with the index: the entry is done when an entry of that term
        comes back in ``Ready.committed`` at that index. Raises NotLeader.
        """
        self._check_leading()
        return self._append(EntryKind.NORMAL, (data,) if isinstance(data, bytes) else data)

    def read_index(self, context: int) -> None:
        """Ask for a linearizable read; ``Ready.reads`` answers with ``context``. NotLeader."""
        if self.role is not RaftRole.LEADER:
            raise NotLeader(self.leader)
        self._reads.add(context)

    def propose_config(self, change: ConfigChange) -> int:
        self._check_leading()
        if self._configs.current_index > self.log.committed:
            raise ChangeRefused("another change is not committed yet")
        if not self._is_committed_in_term():
            # Without this two leaders' changes could have disjoint majorities (Ongaro, 2015).
            raise ChangeRefused("this leader has not committed an entry of its term yet")
        config = apply_change(self.configuration, change)
        index = self._append_config(config)
        self._update_peers(index)
        return index

    def forget_other_members(self) -> None:
        """Go on alone after the majority is lost for good; all of this log counts as committed.

        No other member may ever run again with its data: it could form a majority with others.
        """
        alone = frozenset((self.id,))
        self._append_config(Configuration(alone, bootstrapped=alone))

    def transfer_leadership(self, to: int) -> None:
        """Hand over to voter ``to`` once it has the whole log; given up after T ticks.

        Until then proposals are refused with ``to`` as the hint. NotLeader, ChangeRefused.
        """
        self._check_leading()
        if to == self.id or to not in self.configuration.voters:
            raise ChangeRefused(f"node {to} is not another voter")
        self._transferee = to
        self._transfer_elapsed = 0
        if self.peers[to].match == self.log.last_index:
            self._send(TimeoutNow(self.id, to, self.term))

    def report_unreachable(self, node: int) -> None:
        """What was sent to ``node`` is probably lost (its connection broke)."""
        progress = self.peers.get(node)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match + 1)

    def persisted(self, number: int) -> None:
        """Take note that all Readys up to ``number`` are durable."""
        index = self._writes.done(number)
        if index is not None and index > self.log.persisted:
            self.log.persisted = index
            if self.role is RaftRole.LEADER:
                before = self.log.committed
                self._record_bootstrapped()
                self._maybe_commit()
                if self.log.committed > before:
                    self.committed_by = self.id
        if self.role is RaftRole.CANDIDATE and self._is_hard_state_durable():
            # Not before: after a crash, a lone voter could lead the same term again.
            self._count_vote(self.id, True)

    def applied(self, index: int) -> None:
        self.applied_index = index

    def snapshot_meta(self, index: int) -> SnapshotMeta:
        """Return the head of a snapshot at applied ``index``; ValueError if that is compacted."""
        term = self.log.term_at(index)
        if term is None or index > self.applied_index:
            raise ValueError(f"no snapshot can be taken at {index}")
        return SnapshotMeta(index, term, self._configs.at(index))

    def compact(self, meta: SnapshotMeta, size: int) -> int:
        """A snapshot is durable, ``size`` bytes long: forget the entries that it replaces.

        Of these, the newest ``keep_entries`` with ``keep_bytes`` stay for peers that are a little
        late, and so does what is not yet durable. Returns the last index that was forgotten.
        """
        if meta.index > self._snapshot.index:
            self._snapshot = meta
            self._snapshot_size = size
            settings = self.settings
            kept = self.log.count_back(meta.index, settings.keep_entries, settings.keep_bytes)
            cut = min(meta.index - kept, self.log.persisted)
            if cut > self.log.snapshot_index:
                self.log.compact(cut)
                self._configs.compact(cut)
        return self.log.snapshot_index

    # --- what the caller gets ------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """The next round of work, or None. Call again until it is None."""
        reads: tuple[ReadState, ...] = ()
        if self.role is RaftRole.LEADER:
            self._broadcast_appends()
            if self._reads.waiting or self._reads.asked:
                self._start_read_round()
                reads = tuple(self._reads.take_confirmed(self.configuration.voters))
        truncate_from, entries = self.log.take_unstable()
        committed = self.log.take_committed(self.settings.max_committed_per_ready)
        hard_state = soft_state = None
        if self._given_hard_state != (self.term, self.vote):
            hard_state = self._given_hard_state = self.hard_state
        if self._given_soft_state != (self.role, self.leader, self.term):
            soft_state = self._given_soft_state = SoftState(self.role, self.leader, self.term)
        snapshot, self._received = self._received, None
        messages, self._messages = tuple(self._messages), []
        after_sync, self._messages_after_sync = tuple(self._messages_after_sync), []
        must_sync = bool(entries) or bool(hard_state or snapshot) or truncate_from is not None
        if not (must_sync or messages or after_sync or committed or reads or soft_state):
            return None
        self._last_ready += 1
        if must_sync:
            self._writes.add(self._last_ready, self.log.last_index, self._given_hard_state)
        return Ready(
            self._last_ready,
            must_sync,
            soft_state,
            hard_state,
            snapshot,
            truncate_from,
            entries,
            messages,
            after_sync,
            committed,
            reads,
        )

    # --- terms ---------------------------------------------------------------------------------

    def _check_leading(self) -> None:
        if self.role is not RaftRole.LEADER:
            raise NotLeader(self.leader)
        if self._transferee is not None:
            raise NotLeader(self._transferee)

    def _enter_term_of(self, message: Message) -> bool:
        """Become a follower if the message has a higher term. Return False to drop the message."""
        if message.term > self.term + MAX_TERM_JUMP:
            return False
        if isinstance(message, PreVote) or (isinstance(message, PreVoteReply) and message.granted):
            return True  # these are about a term that may never begin
        if message.term < self.term:
            self._answer_old_term(message)
            return False
        if isinstance(message, Vote) and not message.transfer and self._hears_leader():
            return False  # a node that was cut off must not depose a leader that works
        leader = message.sender if isinstance(message, _FROM_LEADER) else None
        self._become_follower(message.term, leader)
        return True

    def _answer_old_term(self, message: Message) -> None:
        """Tell the sender of the newer term, so that it steps down or asks anew."""
        if isinstance(message, _FROM_LEADER):
            self._send(AppendEntriesReply(self.id, message.sender, self.term, False, 0))
        elif isinstance(message, Vote):
            self._send(VoteReply(self.id, message.sender, self.term, False))
