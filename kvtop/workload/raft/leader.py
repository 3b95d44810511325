"""Rules of leaders: send entries, count answers, commit, confirm reads.

For each other node the leader has a `Progress`, whose ``match`` is the last entry that is equal and
stored there. An entry of this term is committed once a majority has it. A node whose ``match`` is
not known yet gets one message at a time, a probe; any other gets entries ahead of its answers.

New entries go at once to a majority only, the voters that were the first to store earlier ones. The
others get them at the next tick, many in one message: each message costs a node more than an entry.
"""

from __future__ import annotations

from dataclasses import replace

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
    def _tick_leader(self, missed: int) -> None:
        self._send_log_to_all()
        self._election_elapsed += 1
        if self._election_elapsed >= self.settings.election_ticks:
            self._election_elapsed = 0
            if self.settings.check_quorum and not self._heard_quorum():
                self._become_follower(self.term, None)
                return
        if self._transferee is not None:
            self._transfer_elapsed += 1
            if self._transfer_elapsed >= self.settings.election_ticks:
                self._transferee = None
        self._heartbeat_elapsed += 1 + missed
        if self._heartbeat_elapsed >= self.settings.heartbeat_ticks:
            # Reads also send heartbeats. If those put this off, no lost message would be noticed.
            self._heartbeat_elapsed = 0
            for progress in self.peers.values():
                progress.mark_interval()
            self._broadcast_heartbeat()

    def _heard_quorum(self) -> bool:
        heard = {node for node, progress in self.peers.items() if progress.active}
        for progress in self.peers.values():
            progress.end_quorum_check()
        return has_quorum(self.configuration.voters, heard | {self.id})

    def _broadcast_heartbeat(self) -> None:
        for node, progress in self.peers.items():
            commit = min(max(progress.match, self._stored_index_of(node)), self.log.committed)
            self._send(Heartbeat(self.id, node, self.term, commit, self._reads.round))

    def _broadcast_appends(self) -> None:
        last_index, settings = self.log.last_index, self.settings
        if self._must_choose_voters and self.log.committed >= self._sent_to_all:
            self._must_choose_voters = False
            # This node comes first of those that are as quick: its own disk costs no message.
            voters = sorted(self.configuration.voters, key=lambda node: node != self.id)
            voters.sort(key=self._match_of, reverse=True)
            self._quick_voters = voters[: majority(voters)]
        for node, progress in self.peers.items():
            if progress.next > self._sent_to_all and node not in self._quick_voters:
                continue
            while progress.next <= last_index and progress.may_send(
                settings.max_inflight_messages, settings.max_inflight_bytes
            ):
                self._send_next(node, progress, settings.max_message_entries)

    def _send_next(self, node: int, progress: Progress, max_entries: int) -> None:
        """Send the next entries. Without any, this asks whether the peer has all that was sent."""
        prev = progress.next - 1
        prev_term = self.log.term_at(prev)
        if prev_term is None:
            self._start_snapshot(node, progress)
            return
        max_bytes, commit = self.settings.max_message_bytes, self.log.committed
        entries, size = self.log.batch(progress.next, max_entries, max_bytes)
        self._send(AppendEntries(self.id, node, self.term, prev, prev_term, entries, commit))
        if entries:
            progress.sent(prev + len(entries), size)

    def _start_snapshot(self, node: int, progress: Progress) -> None:
        progress.become_snapshot(SnapshotTransfer(self._snapshot, self._snapshot_size))
        self._send_chunk(node, progress)

    def _send_chunk(self, node: int, progress: Progress) -> None:
        """Send the chunk at the transfer's offset; with a newer snapshot if the old one is gone."""
        transfer = progress.transfer
        if transfer is None or self._read_snapshot is None:
            return
        size = min(self.settings.snapshot_chunk_bytes, transfer.total - transfer.offset)
        data = self._read_snapshot(transfer.meta, transfer.offset, size)
        if data is None:
            if transfer.meta != self._snapshot:
                self._start_snapshot(node, progress)
            return
        chunk = InstallSnapshot(
            self.id, node, self.term, transfer.meta, transfer.offset, transfer.total, data
        )
        self._send(chunk)

    def _on_append_reply(self, message: AppendEntriesReply) -> None:
        progress = self.peers.get(message.sender)
        if progress is None:
            return
        progress.active = True
        if not message.accepted:
            if not progress.is_stale_rejection(message.index):
                progress.become_probe(self._next_after_rejection(message))
            return
        advanced = progress.accepted(message.index)
        if progress.state is not ProgressState.REPLICATE and (
            progress.match >= self.log.snapshot_index
        ):
            progress.become_replicate()
        if advanced:
            self._on_match(message.sender, progress)

    def _next_after_rejection(self, message: AppendEntriesReply) -> int:
        """Return the next index to try; it skips a whole term at a time (section 5.3)."""
        next_index = message.conflict_index
        if message.conflict_term is not None:
            last = self.log.last_index_of_term(message.conflict_term)
            if self.log.term_at(last) == message.conflict_term:
                next_index = last + 1
        return min(next_index, message.index)

    def _on_match(self, node: int, progress: Progress) -> None:
        before = self.log.committed
        self._record_bootstrapped()
        if progress.match > before:
            self._maybe_commit()
        if self.log.committed > before:
            self.committed_by = node
        if node == self._transferee and progress.match == self.log.last_index:
            self._send(TimeoutNow(self.id, node, self.term))

    def _record_bootstrapped(self) -> None:
        """Log which members have stored entries, before their answers count."""
        config = self._configs.current
        if len(config.bootstrapped) == len(config.voters) + len(config.learners):
            return
        stored = config.bootstrapped | {node for node in config.members if self._match_of(node)}
        if stored != config.bootstrapped:
            self._append_config(replace(config, bootstrapped=stored))

    def _match_of(self, node: int) -> int:
        """Return the last index that ``node`` has on disk for sure."""
        if node == self.id:
            return self.log.persisted
        progress = self.peers.get(node)
        return progress.match if progress is not None else 0

    def _maybe_commit(self) -> None:
        """Commit what a majority has, if it is of the current term (Figure 2, leaders, last rule).

        The majority must have the newest configuration, too, which says who stored earlier entries.
        """
        voters = self._configs.current.voters
        index = quorum_index(voters, self._match_of)
        if index <= self.log.committed or self.log.term_at(index) != self.term:
            return
        if index < self._configs.current_index:
            return
        self.log.commit_to(index)
        if self.id not in voters:
            # This node's own removal is committed: tell the others, then leave office (4.2.2).
            self._send_log_to_all()
            self._broadcast_appends()
            self._broadcast_heartbeat()
            self._become_follower(self.term, None)

    def _on_heartbeat_reply(self, message: HeartbeatReply) -> None:
        progress = self.peers.get(message.sender)
        if progress is None:
            return
        progress.active = True
        self._reads.acknowledge(message.sender, message.context)
        if progress.stalled:
            progress.stalled = False
            self._resend(message.sender, progress)

    def _resend(self, node: int, progress: Progress) -> None:
        """Send again to a peer that answers, but has made no progress for an interval."""
        if progress.state is ProgressState.SNAPSHOT:
            self._send_chunk(node, progress)
        elif progress.state is ProgressState.PROBE and progress.next <= self.log.last_index:
            progress.probe_sent = False
        elif progress.match < self.log.last_index:
            self._send_next(node, progress, max_entries=0)

    def _on_install_snapshot_reply(self, message: InstallSnapshotReply) -> None:
        progress = self.peers.get(message.sender)
        if progress is None:
            return
        progress.active = True
        if message.done:
            if progress.accepted(message.index):
                self._on_match(message.sender, progress)
            if progress.state is ProgressState.SNAPSHOT:
                progress.become_replicate()
            return
        transfer = progress.transfer
        if transfer is None or transfer.meta.index != message.index:
            return
        has_more = message.offset > transfer.offset
        transfer.offset = message.offset
        if has_more:  # else the reply is a repeat, or the peer lost data: the next stall resends
            self._send_chunk(message.sender, progress)

    def _is_committed_in_term(self) -> bool:
        return self.log.term_at(self.log.committed) == self.term

    def _start_read_round(self) -> None:
        """Ask for confirmation of the reads that wait, unless a round is under way."""
        if self._reads.waiting and not self._reads.asked and self._is_committed_in_term():
            self._reads.start(self.log.committed, self.id)
            if self.configuration.voters != {self.id}:
                self._broadcast_heartbeat()
