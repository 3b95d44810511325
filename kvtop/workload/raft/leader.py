"""How a leader replicates entries, advances the commit index and confirms reads (section 5.3).

The leader tracks each peer in a `Progress`. An entry of its own term is committed once a quorum
(see `membership`) has it on disk.

Replication is thrifty (Moraru et al., "There Is More Consensus in Egalitarian Parliaments", 2013):
new entries go at once only to the fastest majority. The other peers get them on the next tick, in
one batch, because a message costs a follower far more than an entry does. That broadcast is also a
race, whose winners form the next thrifty quorum. A slow member therefore delays commits only
until the next tick.
"""

from __future__ import annotations

from kvtop.workload.raft.base import RaftBase
from kvtop.workload.raft.membership import has_quorum, majority, quorum_index
from kvtop.workload.raft.progress import Progress, ProgressState, SnapshotTransfer
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    TimeoutNow,
)


class LeaderRules(RaftBase):
    """The leader's part of Raft: timers, replication and the handling of replies."""

    # --- timers --------------------------------------------------------------------------------

    def _tick_leader(self, missed: int) -> None:
        if self.settings.replicates_at_once:
            self._open_log_to_all_peers()
        self._election_elapsed += 1
        if self._election_elapsed >= self.settings.election_ticks:
            self._election_elapsed = 0
            if self.settings.check_quorum and not self._check_quorum():
                self._become_follower(self.term, None)
                return
        if self._transferee is not None:
            self._transfer_elapsed += 1
            if self._transfer_elapsed >= self.settings.election_ticks:
                self._transferee = None
        self._heartbeat_elapsed += 1 + missed
        if self._heartbeat_elapsed >= self.settings.heartbeat_ticks:
            # The heartbeats of read rounds must not reset this timer. It also detects lost
            # messages, which would go unnoticed under a constant read load.
            self._heartbeat_elapsed = 0
            for progress in self.peers.values():
                progress.check_for_stall()
            self._open_log_to_all_peers()
            self._broadcast_heartbeat()

    def _check_quorum(self) -> bool:
        """Return whether a quorum has replied since the last check (dissertation 6.2)."""
        active = {node for node, progress in self.peers.items() if progress.recent_active}
        for progress in self.peers.values():
            progress.start_quorum_interval()
        return has_quorum(self.configuration.voters, active | {self.id}, self.unproven)

    # --- sending -------------------------------------------------------------------------------

    def _broadcast_heartbeat(self) -> None:
        for node, progress in self.peers.items():
            self._send_heartbeat(node, progress)

    def _send_heartbeat(self, node: int, progress: Progress) -> None:
        heartbeat = Heartbeat(
            self.id,
            node,
            self.term,
            # Beyond its match index, a follower's entries may differ from the committed ones.
            commit=min(progress.match, self.log.committed),
            context=self._reads.round,
            match=progress.match,
            receiver_nonce=progress.nonce,
            is_proven=node not in self.unproven,
        )
        self._send(heartbeat)

    def _broadcast_appends(self) -> None:
        last_index, settings = self.log.last_index, self.settings
        if self._must_choose_quorum and self.log.committed >= self._broadcast_index:
            self._choose_thrifty_quorum()
        served_at_once = self._thrifty_quorum if settings.replicates_at_once else ()
        for node, progress in self.peers.items():
            if progress.next > self._broadcast_index and node not in served_at_once:
                continue
            while progress.next <= last_index and progress.may_send(
                settings.max_inflight_messages, settings.max_inflight_bytes
            ):
                self._send_append(node, progress, settings.max_message_entries)

    def _choose_thrifty_quorum(self) -> None:
        self._must_choose_quorum = False
        # The leader wins ties, because writing to its own disk needs no message.
        voters = sorted(self.configuration.voters, key=lambda node: node != self.id)
        voters.sort(key=self._match_of, reverse=True)
        voters.sort(key=self.unproven.__contains__)
        self._thrifty_quorum = voters[: majority(voters)]

    def _send_append(self, node: int, progress: Progress, max_entries: int) -> None:
        prev_index = progress.next - 1
        prev_term = self.log.term_at(prev_index)
        if prev_term is None:
            self._start_snapshot_transfer(node, progress)
            return
        entries, size = self.log.batch(progress.next, max_entries, self.settings.max_message_bytes)
        commit = self.log.committed
        self._send(AppendEntries(self.id, node, self.term, prev_index, prev_term, entries, commit))
        if entries:
            progress.record_sent(prev_index + len(entries), size)

    def _start_snapshot_transfer(self, node: int, progress: Progress) -> None:
        progress.become_snapshot(SnapshotTransfer(self._snapshot, self._snapshot_size))
        self._send_chunk(node, progress)

    def _send_chunk(self, node: int, progress: Progress) -> None:
        transfer = progress.transfer
        if transfer is None or self._read_snapshot is None:
            return
        size = min(self.settings.snapshot_chunk_bytes, transfer.total - transfer.offset)
        data = self._read_snapshot(transfer.meta, transfer.offset, size)
        if data is None:
            if transfer.meta != self._snapshot:
                self._start_snapshot_transfer(node, progress)
            return
        chunk = InstallSnapshot(
            self.id, node, self.term, transfer.meta, transfer.offset, transfer.total, data
        )
        self._send(chunk)

    def _retransmit(self, node: int, progress: Progress) -> None:
        """Recover from lost messages to a peer that replies to heartbeats but makes no progress."""
        if progress.state is ProgressState.SNAPSHOT:
            self._send_chunk(node, progress)
        elif progress.state is ProgressState.PROBE and progress.next <= self.log.last_index:
            progress.probe_sent = False
        elif progress.match < self.log.last_index:
            # The peer accepts an empty append if only its reply was lost, and else rejects it.
            self._send_append(node, progress, max_entries=0)

    # --- replies -------------------------------------------------------------------------------

    def _mark_active(
        self, reply: AppendEntriesReply | HeartbeatReply | InstallSnapshotReply
    ) -> Progress | None:
        progress = self.peers.get(reply.sender)
        if progress is None:
            return None
        if reply.nonce != progress.nonce:
            progress = self._on_new_nonce(reply.sender, reply.nonce)
        progress.recent_active = True
        return progress

    def _on_new_nonce(self, node: int, nonce: int) -> Progress:
        """Return the peer's progress, which starts anew unless the peer has just been proven.

        A late reply with an earlier nonce also ends up here. That costs only time, because the
        acknowledgments under different nonces are never combined.
        """
        if not nonce and node not in self.unproven:
            self.peers[node].nonce = 0
            return self.peers[node]
        self._reads.forget(node)
        if nonce:
            self.unproven[node] = self._append_no_op()
            self._open_log_to_all_peers()
        else:
            del self.unproven[node]
        self.peers[node] = Progress(self.log.last_index, nonce)
        return self.peers[node]

    def _on_append_reply(self, message: AppendEntriesReply) -> None:
        progress = self._mark_active(message)
        if progress is None:
            return
        if not message.accepted:
            if not progress.is_stale_rejection(message.index):
                progress.become_probe(self._next_index_after_rejection(message))
            return
        has_advanced = progress.record_ack(message.index)
        can_use_log = progress.match >= self.log.snapshot_index
        if can_use_log and progress.state is not ProgressState.REPLICATE:
            progress.become_replicate()
        if has_advanced:
            self._on_match_advanced(message.sender, progress.match)

    def _next_index_after_rejection(self, message: AppendEntriesReply) -> int:
        """Return the next index to probe, skipping the conflicting term (end of section 5.3)."""
        next_index = message.conflict_index
        if message.conflict_term is not None:
            last_of_term = self.log.last_index_of_term(message.conflict_term)
            if self.log.term_at(last_of_term) == message.conflict_term:
                # Both logs have entries of that term, and agree up to the leader's last one.
                next_index = last_of_term + 1
        return min(next_index, message.index)

    def _on_heartbeat_reply(self, message: HeartbeatReply) -> None:
        progress = self._mark_active(message)
        if progress is None:
            return
        self._reads.acknowledge(message.sender, message.context)
        if progress.stalled:
            progress.stalled = False
            self._retransmit(message.sender, progress)

    def _on_install_snapshot_reply(self, message: InstallSnapshotReply) -> None:
        progress = self._mark_active(message)
        if progress is None:
            return
        if message.done:
            if progress.record_ack(message.index):
                self._on_match_advanced(message.sender, progress.match)
            if progress.state is ProgressState.SNAPSHOT:
                progress.become_replicate()
            return
        transfer = progress.transfer
        if transfer is None or transfer.meta.index != message.index:
            return
        has_advanced = message.offset > transfer.offset
        transfer.offset = message.offset
        # Without progress, the reply is a duplicate or the peer has restarted. _retransmit handles
        # both.
        if has_advanced:
            self._send_chunk(message.sender, progress)

    # --- committing ----------------------------------------------------------------------------

    def _on_match_advanced(self, node: int, match: int) -> None:
        committed_before = self.log.committed
        if match > committed_before or node == self.id:
            self._maybe_commit()
        while self.unproven and self._prove_members():
            self._maybe_commit()
        if self.log.committed > committed_before:
            self.committed_by = node
        if node == self._transferee and match == self.log.last_index:
            self._send(TimeoutNow(self.id, node, self.term))

    def _prove_members(self) -> bool:
        """Tell the unproven members that have caught up, and return whether there were any."""
        caught_up = [
            node
            for node, index in sorted(self.unproven.items())
            if index <= min(self._match_of(node), self.log.committed)
        ]
        for node in caught_up:
            del self.unproven[node]
            if node == self.id:
                self.nonce = 0
            else:
                self._send_heartbeat(node, self.peers[node])
        return bool(caught_up)

    def _match_of(self, node: int) -> int:
        if node == self.id:
            return self.log.persisted
        progress = self.peers.get(node)
        return progress.match if progress is not None else 0

    def _maybe_commit(self) -> None:
        """Commit the highest index that is on a quorum (Figure 2, last rule for leaders)."""
        voters = self._configs.current.voters
        index = quorum_index(voters, self._match_of, self.unproven)
        if index <= self.log.committed:
            return
        if self.log.term_at(index) != self.term:
            return  # A later leader could still overwrite it (section 5.4.2, Figure 8).
        self.log.commit_to(index)
        if self.id not in voters and index >= self._configs.current_index:
            self._step_down_after_removal()

    def _step_down_after_removal(self) -> None:
        """Announce that this leader's own removal is committed, and resign (dissertation 4.2.2)."""
        self._open_log_to_all_peers()
        self._broadcast_appends()
        self._broadcast_heartbeat()
        self._become_follower(self.term, None)

    # --- reads ---------------------------------------------------------------------------------

    def _is_committed_in_term(self) -> bool:
        return self.log.term_at(self.log.committed) == self.term

    def _start_read_round(self) -> None:
        """Start a ReadIndex round for the waiting reads, if possible (dissertation 6.4)."""
        if not self._reads.waiting or self._reads.in_flight:
            return
        if not self._is_committed_in_term():
            return  # Until then, its commit index may be behind that of the previous leader.
        self._reads.start(self.log.committed, self.id)
        if self.configuration.voters != {self.id}:
            self._broadcast_heartbeat()
