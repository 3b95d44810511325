"""Known Raft bugs, each a subclass of the correct core that breaks one rule.

test_planted_bugs.py requires the simulator to find every one of them. Figures and sections refer to
the Raft paper. "The original project" is KVstorageBaseRaft-cpp, which this store re-creates.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from kvtop.workload.raft.core import Raft
from kvtop.workload.raft.membership import quorum_index
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    ConfigChange,
    Configuration,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    PreVote,
    RaftMessage,
    RaftRole,
    Ready,
    Vote,
    VoteReply,
)
from tests.sim.parameters import NetworkQuality, Parameters


class VoteNotPersisted(Raft):
    """The term is persisted but the vote is not, so the node can vote again after a crash."""

    def ready(self) -> Ready | None:
        ready = super().ready()
        if ready is None or ready.hard_state is None:
            return ready
        return replace(ready, hard_state=ready.hard_state._replace(vote=None))


class TermNotPersisted(Raft):
    """Neither the term nor the vote is persisted, as in the original project."""

    def ready(self) -> Ready | None:
        ready = super().ready()
        return None if ready is None else replace(ready, hard_state=None)


class DoubleVote(Raft):
    """Every candidate with an up-to-date log gets a vote, even the second one in a term."""

    def _on_vote(self, message: Vote) -> None:
        self.vote = None
        super()._on_vote(message)


class VoteForStaleLog(Raft):
    """The election restriction of section 5.4.1 is missing."""

    def step(self, message: RaftMessage) -> None:
        if isinstance(message, (Vote, PreVote)):
            last_index, last_term = self.log.last_index, self.log.last_term
            message = replace(message, last_index=last_index, last_term=last_term)
        super().step(message)


class LongerLogWins(Raft):
    """Logs are compared by length alone, not by the last term first."""

    def step(self, message: RaftMessage) -> None:
        if isinstance(message, (Vote, PreVote)) and message.last_index >= self.log.last_index:
            message = replace(message, last_term=max(message.last_term, self.log.last_term))
        super().step(message)


class CommitOfOldTerm(Raft):
    """Figure 8: entries of earlier terms are committed by counting replicas."""

    def _maybe_commit(self) -> None:
        self.log.commit_to(quorum_index(self.configuration.voters, self._match_of, self.unproven))


class StaleTailKept(Raft):
    """A conflict overwrites entries but keeps those after them, as in the original project."""

    def _truncate_from(self, index: int) -> None:
        self._kept_tail = list(self.log.entries_between(index, self.log.last_index))
        super()._truncate_from(index)

    def _take_entries(self, message: AppendEntries) -> None:
        self._kept_tail = []
        super()._take_entries(message)
        last = self.log.last_index
        self.log.append([entry for entry in self._kept_tail if entry.index > last])


class CommitBeyondMatched(Raft):
    """Followers commit up to their last index, including entries that were never matched."""

    def _broadcast_heartbeat(self) -> None:
        matches = {node: progress.match for node, progress in self.peers.items()}
        for progress in self.peers.values():
            progress.match = self.log.committed
        super()._broadcast_heartbeat()
        for node, progress in self.peers.items():
            progress.match = matches[node]


class AckBeforeSync(Raft):
    """A follower acknowledges entries before they are durable."""

    def _send(self, message: RaftMessage, after_sync: bool = False) -> None:
        super()._send(message, after_sync and not isinstance(message, AppendEntriesReply))


class VoteBeforeSync(Raft):
    """Votes and vote requests are sent before the vote is durable."""

    def _is_hard_state_durable(self) -> bool:
        return True


class LeaderCountsUnsynced(Raft):
    """A leader counts its own copy of an entry before it is durable."""

    def _match_of(self, node: int) -> int:
        return self.log.last_index if node == self.id else super()._match_of(node)


class ReadWithoutQuorum(Raft):
    """A leader serves reads without confirming that it has not been deposed."""

    def _start_read_round(self) -> None:
        super()._start_read_round()
        for node in self.configuration.voters:
            self._reads.acknowledge(node, self._reads.round)


class ReadBeforeOwnCommit(Raft):
    """A new leader serves reads at a commit index from before its election."""

    def _is_committed_in_term(self) -> bool:
        return True


class TruncateOnStaleAppend(Raft):
    """A delayed AppendEntries truncates later entries although they do not conflict."""

    def _take_entries(self, message: AppendEntries) -> None:
        super()._take_entries(message)
        end = message.prev_index + len(message.entries)
        if max(end, self.log.committed) < self.log.last_index:
            self._truncate_from(max(end, self.log.committed) + 1)


class NoConsistencyCheck(Raft):
    """AppendEntries is accepted without checking the previous entry (Figure 2, rule 2)."""

    def _on_append(self, message: AppendEntries) -> None:
        if message.prev_index <= self.log.last_index:
            term = self.log.term_at(message.prev_index)
            message = replace(message, prev_term=0 if term is None else term)
        super()._on_append(message)


class OldTermAccepted(Raft):
    """AppendEntries from a deposed leader is accepted (Figure 2, rule 1)."""

    def step(self, message: RaftMessage) -> None:
        if isinstance(message, AppendEntries) and message.term < self.term:
            message = replace(message, term=self.term)
        super().step(message)


class VotesOfOldTermCount(Raft):
    """A candidate counts votes from its earlier terms."""

    def step(self, message: RaftMessage) -> None:
        if isinstance(message, VoteReply) and message.term < self.term:
            message = replace(message, term=self.term)
        super().step(message)


class HalfIsEnough(Raft):
    """Half of the voters count as a majority."""

    def _maybe_commit(self) -> None:
        voters = self.configuration.voters
        matches = sorted((self._match_of(node) for node in voters), reverse=True)
        index = matches[max(0, len(voters) // 2 - 1)]
        if self.log.term_at(index) == self.term:
            self.log.commit_to(index)


class MembersChangeTogether(Raft):
    """A membership change can start before the previous one is committed."""

    def propose_config(self, change: ConfigChange) -> int:
        committed, self.log.committed = self.log.committed, self.log.last_index
        try:
            return super().propose_config(change)
        finally:
            self.log.committed = committed


class SnapshotKeepsLog(Raft):
    """InstallSnapshot keeps the entries after the snapshot even if the log conflicts with it."""

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        log = self.log
        tail = [
            entry
            for entry in log.entries_between(log.snapshot_index + 1, log.last_index)
            if entry.index > message.meta.index
        ]
        super()._on_install_snapshot(message)
        if tail and log.last_index == message.meta.index == log.snapshot_index:
            log.append(tail)


class ReadsPostponeHeartbeats(Raft):
    """Read rounds reset the heartbeat timer, so lost messages are never resent under load."""

    def _broadcast_heartbeat(self) -> None:
        super()._broadcast_heartbeat()
        self._heartbeat_elapsed = 0


class OldProgressKept(Raft):
    """A re-elected leader keeps the followers' match indexes from its earlier term."""

    def _enter_role(self, role: RaftRole, leader: int | None) -> None:
        peers = self.peers
        super()._enter_role(role, leader)
        self.peers = peers


class NoOpMissing(Raft):
    """A new leader appends no entry, so those of earlier terms may never be committed."""

    def _become_leader(self) -> None:
        super()._become_leader()
        if self.log.last_index > 1:
            last = self.log.last_index
            noop = self.log.entries_between(last, last)[0]
            if noop.kind is EntryKind.NOOP and self.role is RaftRole.LEADER:
                self.log.truncate_from(last)


class EmptyDiskTrusted(Raft):
    """A node with an empty log counts toward a majority, as in the paper."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self.log.last_index == 0:
            self.nonce = 0


class BackupTrusted(Raft):
    """A node that was just restored from a backup counts toward a majority."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if (self.log.last_index, self.log.last_term) == (1, 0):
            self.nonce = 0


class CopyTrusted(Raft):
    """A node that finds entries on its disk counts toward a majority, even if they are a copy."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self.log.last_term:
            self.nonce = 0


class ProvenByAnyLeader(Raft):
    """A node counts as proven as soon as it hears from a leader."""

    def _on_heartbeat(self, message: Heartbeat) -> None:
        super()._on_heartbeat(replace(message, is_proven=True))


class RemovedNumberReused(Raft):
    """A removed ID can be added again, and the node that joins under it is trusted at once.

    Both are needed to lose a write, because the quorum rule also covers a reused ID.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if not self.configuration.voters:
            self.nonce = 0

    def _append_config(self, config: Configuration) -> int:
        return super()._append_config(replace(config, removed=frozenset()))


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """A bug, and how the simulator is expected to find it."""

    bug: type[Raft]
    detected_by: frozenset[str]
    """The names of the properties that can detect the bug. It must violate one of them."""
    overrides: dict[str, object] = field(default_factory=dict)
    """Parameters that make the bug likely to show."""

    def parameters(self, seed: int) -> Parameters:
        """Return the seed's parameters with the overrides applied."""
        return dataclasses.replace(Parameters.from_seed(seed), **self.overrides)  # type: ignore[arg-type]


def _planted(bug: type[Raft], detected_by: str, **overrides: object) -> PlantedBug:
    return PlantedBug(bug, frozenset(detected_by.split()), overrides)


_CONTESTED_ELECTIONS = {"pre_vote": False, "election_ticks": 4, "heartbeat_ticks": 1}
_LOST_WRITE = (
    "LeaderCompleteness ElectionSafety StateMachineSafety CommittedImmutable LogCorrupted "
    "Linearizability"
)
_DATA_LOSSES = (
    (EmptyDiskTrusted, "lose_disk"),
    (BackupTrusted, "restore_again"),
    (CopyTrusted, "put_back_copy"),
    (RemovedNumberReused, "reuse_number"),
)
"""Each way to lose data, with the bug that switches its protection off."""

BUGS: tuple[PlantedBug, ...] = (
    _planted(
        VoteNotPersisted,
        "OneVote ElectionSafety",
        **_CONTESTED_ELECTIONS,
        voters=3,
        disk_latency=(100, 500),
        network=NetworkQuality(0.1, 0.05, (1_000, 20_000), 0.1),
        faults=("crash", "crash_all", "crash_leader"),
        fault_gap=(5_000, 60_000),
    ),
    _planted(TermNotPersisted, "Monotonic"),
    _planted(DoubleVote, "OneVote ElectionSafety"),
    _planted(VoteForStaleLog, "LeaderCompleteness"),
    _planted(LongerLogWins, "LeaderCompleteness", faults=("crash_in_burst", "isolate_in_burst")),
    _planted(
        CommitOfOldTerm,
        "LeaderCompleteness",
        **_CONTESTED_ELECTIONS,
        voters=5,
        spares=0,
        max_message_entries=1,
        max_inflight_messages=1,
        network=NetworkQuality(0.0, 0.0, (1_000, 10_000), 0.1),
        faults=("crash_leader", "crash_in_burst", "isolate_in_burst"),
        fault_gap=(20_000, 120_000),
    ),
    _planted(StaleTailKept, "LogMatching"),
    _planted(CommitBeyondMatched, "StateMachineSafety CommittedImmutable StaysProven"),
    _planted(AckBeforeSync, "CommittedOnQuorum"),
    _planted(VoteBeforeSync, "Monotonic"),
    _planted(LeaderCountsUnsynced, "CommittedOnQuorum"),
    _planted(
        ReadWithoutQuorum,
        "Linearizability",
        voters=3,
        spares=0,
        disk_latency=(100, 500),
        clients=6,
        keys=1,
        think_time=5_000,
        client_timeout=20_000,
        check_quorum=False,
        faults=("pause_leader", "isolate_leader", "skew_clock"),
        fault_gap=(5_000, 80_000),
    ),
    _planted(ReadBeforeOwnCommit, "Linearizability"),
    _planted(TruncateOnStaleAppend, "CommittedOnQuorum Liveness StaysProven"),
    _planted(NoConsistencyCheck, "LogMatching StateMachineSafety"),
    _planted(
        OldTermAccepted,
        "LogCorrupted LogMatching CommittedImmutable StateMachineSafety StaysProven",
        voters=3,
        spares=0,
        faults=("isolate_in_burst", "isolate_leader", "pause_leader"),
        fault_gap=(20_000, 200_000),
    ),
    _planted(
        VotesOfOldTermCount,
        "ElectionSafety",
        **_CONTESTED_ELECTIONS,
        voters=5,
        spares=0,
        network=NetworkQuality(0.1, 0.2, (1_000, 30_000), 0.15),
        faults=("crash_leader", "isolate_leader"),
        fault_gap=(5_000, 80_000),
    ),
    _planted(HalfIsEnough, "CommittedOnQuorum"),
    _planted(
        MembersChangeTogether,
        "LeaderCompleteness ElectionSafety",
        voters=3,
        spares=0,
        check_quorum=False,
        faults=("change_members", "isolate_leader"),
        fault_gap=(5_000, 80_000),
    ),
    _planted(
        SnapshotKeepsLog,
        "LogMatching",
        voters=3,
        spares=0,
        snapshot_every=5,
        keep_entries=0,
        faults=("isolate_in_burst",),
        fault_gap=(50_000, 500_000),
    ),
    _planted(
        OldProgressKept,
        "CommittedImmutable CommittedOnQuorum StaysProven LeaderCompleteness StateMachineSafety",
        **_CONTESTED_ELECTIONS,
        voters=5,
        spares=0,
        faults=("isolate_in_burst", "isolate_leader", "partition"),
        fault_gap=(5_000, 80_000),
    ),
    _planted(NoOpMissing, "Liveness"),
    _planted(
        ReadsPostponeHeartbeats,
        "Liveness",
        voters=3,
        spares=0,
        heartbeat_ticks=2,
        snapshot_every=1_000_000,
        disk_latency=(100, 500),
        clients=6,
        think_time=2_000,
        duration=300_000,
    ),
    _planted(
        ProvenByAnyLeader,
        f"{_LOST_WRITE} CommittedOnQuorum",
        voters=3,
        spares=0,
        check_quorum=False,
        is_formed_first=True,
        faults=("lose_disk", "isolate_leader", "partition"),
        fault_gap=(20_000, 200_000),
    ),
    *(
        _planted(
            bug,
            _LOST_WRITE,
            voters=voters,
            is_restored=bug is BackupTrusted,
            faults=(fault, "crash_leader", "partition"),
            fault_gap=(5_000, 80_000),
        )
        for bug, fault in _DATA_LOSSES
        for voters in (3, 5)
    ),
)
