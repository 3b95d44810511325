"""How a follower accepts entries, commit indexes and snapshots (Figures 2 and 13).

Each AppendEntries names the entry just before its new ones. If the follower has that entry, the
two logs are identical up to it (the Log Matching property, section 5.3), and it accepts the new
ones. Otherwise it rejects the message, and the leader retries from an earlier index.
"""

from __future__ import annotations

from kvtop.workload.raft.base import IncomingSnapshot, RaftBase
from kvtop.workload.raft.membership import ConfigHistory
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    RaftMessage,
    RaftRole,
    RaftSnapshot,
)


class FollowerRules(RaftBase):
    """The handlers for messages from the leader of the current term."""

    def _follow_sender(self, message: RaftMessage) -> bool:
        """Accept the sender as leader, reset the election timer and return True.

        Return False instead if this node is itself the leader of the term, which cannot happen in a
        correct cluster.
        """
        if self.role is RaftRole.LEADER:
            return False
        if self.role is not RaftRole.FOLLOWER or self.leader != message.sender:
            self._become_follower(message.term, message.sender)
        self._election_elapsed = 0
        return True

    def _on_append(self, message: AppendEntries) -> None:
        """Handle AppendEntries (Figure 2, rules 2 to 5). Rule 1 is in `Raft._reconcile_term`."""
        if not self._follow_sender(message):
            return
        if not self._has_previous_entry(message):
            self._reject_append(message)
            return
        self._take_entries(message)
        # Entries past this index were not compared, and may differ from the leader's.
        last_matching = message.prev_index + len(message.entries)
        self.log.commit_to(min(message.commit, last_matching))
        reply = AppendEntriesReply(
            self.id, message.sender, self.term, True, last_matching, nonce=self.nonce
        )
        self._send(reply, after_sync=True)

    def _has_previous_entry(self, message: AppendEntries) -> bool:
        if message.prev_index < self.log.snapshot_index:
            return True  # Compacted entries are committed, so they match the leader's.
        return self.log.term_at(message.prev_index) == message.prev_term

    def _take_entries(self, message: AppendEntries) -> None:
        """Append the entries that are new (Figure 2, AppendEntries rules 3 and 4).

        The log is truncated only at a real conflict. Otherwise a delayed message could erase later
        entries that this node has already acknowledged.
        """
        compacted = max(0, self.log.snapshot_index - message.prev_index)
        entries = message.entries[compacted:]
        entries = entries[self.log.first_conflict(entries) :]
        if not entries:
            return
        if entries[0].index <= self.log.last_index:
            self._truncate_from(entries[0].index)
        self.log.append(entries)
        self._configs.extend(entries)

    def _reject_append(self, message: AppendEntries) -> None:
        """Reject the message with a hint that lets the leader skip a whole term (section 5.3)."""
        conflict_term = self.log.term_at(message.prev_index)
        if conflict_term is None:
            conflict_index = self.log.last_index + 1
        else:
            conflict_index = self.log.first_index_of_term(conflict_term)
        reply = AppendEntriesReply(
            self.id,
            message.sender,
            self.term,
            accepted=False,
            index=message.prev_index,
            conflict_index=conflict_index,
            conflict_term=conflict_term,
            nonce=self.nonce,
        )
        self._send(reply)

    def _on_heartbeat(self, message: Heartbeat) -> None:
        if not self._follow_sender(message):
            return
        if message.receiver_nonce == self.nonce:
            if message.match > self.log.last_index:
                self.nonce = self._draw_nonce()  # The whole disk was rolled back.
            else:
                self.log.commit_to(message.commit)
                if message.is_proven:
                    self.nonce = 0
        self._send(HeartbeatReply(self.id, message.sender, self.term, message.context, self.nonce))

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        """Handle one chunk of a snapshot (Figure 13)."""
        if not self._follow_sender(message):
            return
        meta = message.meta
        if self.log.term_at(meta.index) == meta.term:
            # Rule 6: the log already holds everything in the snapshot, so keep the log.
            self.log.commit_to(meta.index)
        if meta.index > self.log.committed:
            data = self._add_chunk(message)
            if len(data) < message.total:
                self._reply_to_chunk(message, offset=len(data), done=False)
                return
            self._restore(RaftSnapshot(meta, bytes(data)))
        self._incoming_snapshot = None
        self._reply_to_chunk(message, offset=message.total, done=True)

    def _add_chunk(self, chunk: InstallSnapshot) -> bytearray:
        if self._incoming_snapshot is None or not self._incoming_snapshot.matches(chunk):
            self._incoming_snapshot = IncomingSnapshot(chunk)
        self._incoming_snapshot.add(chunk)
        return self._incoming_snapshot.data

    def _restore(self, snapshot: RaftSnapshot) -> None:
        """Replace the log and the configuration with the snapshot's (Figure 13, rules 7 and 8)."""
        meta = snapshot.meta
        self._writes.invalidate_from(self.log.committed + 1)
        self.log.restore(meta)
        self._configs = ConfigHistory(meta.index, meta.config, ())
        self._received_snapshot = snapshot
        self._snapshot = meta
        self._snapshot_size = len(snapshot.data)

    def _reply_to_chunk(self, chunk: InstallSnapshot, offset: int, done: bool) -> None:
        index = chunk.meta.index
        reply = InstallSnapshotReply(
            self.id, chunk.sender, self.term, index, offset, done, self.nonce
        )
        # The final reply counts as an acknowledgment of all entries in the snapshot.
        self._send(reply, after_sync=done)
