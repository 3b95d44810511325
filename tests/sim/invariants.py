"""The safety properties that are checked throughout a run. Figures refer to the Raft paper."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from kvtop.workload.raft.membership import has_quorum
from kvtop.workload.raft.types import (
    Entry,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RaftRole,
    Vote,
    VoteReply,
)

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.node import Node


class Violation(Exception):
    """A property was violated. The message starts with its name and a colon."""


class Invariant:
    """The base class of safety checks, which observe a run by overriding its hooks."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def after_event(self, node: Node) -> None:
        """Called after every step of ``node``."""

    def on_message(self, message: RaftMessage) -> None:
        """Called when a message is sent."""

    def on_apply(self, node: Node, entry: Entry) -> None:
        """Called after ``node`` has applied an entry."""

    def on_restore(self, node: Node) -> None:
        """Called after ``node`` has restored its state machine from a snapshot."""

    def require(self, condition: bool, message: str) -> None:
        if not condition:
            self.fail(message)

    def fail(self, message: str) -> NoReturn:
        raise Violation(f"{type(self).__name__}: {message}")


class ElectionSafety(Invariant):
    """At most one leader is elected in a term (Figure 3).

    A node that crashes and leads the same term again counts as another leader.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._leaders: dict[int, tuple[int, int]] = {}

    def after_event(self, node: Node) -> None:
        if node.raft.role is not RaftRole.LEADER:
            return
        leader = (node.id, node.incarnation)
        other = self._leaders.setdefault(node.raft.term, leader)
        if other != leader:
            self.fail(f"node {node.id} and node {other[0]} lead term {node.raft.term}")


class OneVote(Invariant):
    """A node votes at most once per term, even across crashes (Figure 2, RequestVote).

    A vote counts when it is sent, and requesting votes counts as voting for oneself. A node with a
    new disk is treated as a different voter. ElectionSafety detects whether that does harm.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._votes: dict[tuple[str, int], int] = {}

    def on_message(self, message: RaftMessage) -> None:
        if isinstance(message, Vote):
            candidate = message.sender
        elif isinstance(message, VoteReply) and message.granted:
            candidate = message.receiver
        else:
            return
        disk = self.cluster.nodes[message.sender].disk.name
        other = self._votes.setdefault((disk, message.term), candidate)
        self.require(
            other == candidate,
            f"node {message.sender} votes for {other} and {candidate} in term {message.term}",
        )


class LeaderAppendOnly(Invariant):
    """A leader never overwrites or deletes entries of its log (Figure 3).

    It tracks only each leader's last entry. LogMatching covers the entries before it.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._last: dict[int, tuple[int, int, int]] = {}

    def after_event(self, node: Node) -> None:
        raft = node.raft
        if raft.role is not RaftRole.LEADER:
            self._last.pop(node.id, None)
            return
        log = raft.log
        term, index, last_term = self._last.get(node.id, (0, 0, 0))
        if term == raft.term:
            is_kept = index < log.snapshot_index or log.term_at(index) == last_term
            self.require(is_kept, f"leader {node.id} of term {term} lost its entry {index}")
        self._last[node.id] = (raft.term, log.last_index, log.last_term)


class LogMatching(Invariant):
    """Logs that hold an entry of the same index and term are equal up to it (Figure 3).

    This follows by induction if an index and a term always have the same data and the same
    preceding term, in every log of the run.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._known: dict[tuple[int, int], tuple[int, Entry]] = {}
        self._seen: dict[int, tuple[int, Sequence[Entry]]] = {}
        """The snapshot index and the entries of each node when it was last checked."""

    def after_event(self, node: Node) -> None:
        log = node.raft.log
        entries = log.entries_between(log.snapshot_index + 1, log.last_index)
        seen_start, seen = self._seen.get(node.id, (0, ()))
        self._seen[node.id] = (log.snapshot_index, entries)
        only_grew = seen_start == log.snapshot_index and entries[: len(seen)] == seen
        checked = len(seen) if only_grew else 0
        previous_term = entries[checked - 1].term if checked else log.snapshot_term
        for entry in entries[checked:]:
            known = self._known.setdefault((entry.index, entry.term), (previous_term, entry))
            if known != (previous_term, entry):
                self.fail(f"node {node.id} has {entry} after term {previous_term}, not {known}")
            previous_term = entry.term


class CommittedImmutable(Invariant):
    """All nodes commit the same entry at each index, and never commit beyond their log."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._entries: dict[int, Entry] = {}
        self._commits: dict[tuple[int, int], int] = {}

    def after_event(self, node: Node) -> None:
        log = node.raft.log
        process = (node.id, node.incarnation)
        last = self._commits.get(process, 0)
        if log.committed == last:
            return
        self._commits[process] = log.committed
        self.require(
            log.committed <= log.last_index,
            f"node {node.id} committed {log.committed} but its log ends at {log.last_index}",
        )
        for entry in log.entries_between(max(last, log.snapshot_index) + 1, log.committed):
            known = self._entries.setdefault(entry.index, entry)
            self.require(
                known == entry, f"node {node.id} commits {entry}, another node committed {known}"
            )


class CommittedOnQuorum(Invariant):
    """A leader commits an entry only when it is durable on a majority of the voters.

    It inspects the disks, including those of crashed nodes, so unsynced data does not count. A lost
    disk does count, because its node's acknowledgment may have been in flight.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._highest = 0

    def after_event(self, node: Node) -> None:
        raft = node.raft
        index = raft.log.committed
        if raft.role is not RaftRole.LEADER or index <= self._highest:
            return
        self._highest = index
        term = raft.log.term_at(index)
        assert term is not None
        holders = [
            other.id
            for other in self.cluster.nodes
            if other.disk.holds(index, term) or other.lost_disk
        ]
        voters = sorted(raft.configuration.voters)
        self.require(
            has_quorum(voters, holders),
            f"leader {node.id} commits {index}, but of voters {voters} only {holders} hold it",
        )


class LeaderCompleteness(Invariant):
    """An entry committed in a term is in the logs of the leaders of all later terms (Figure 3).

    It records the term in which each index was first seen to be committed.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._committed: list[tuple[int, int]] = [(0, 0)]  # By index: (commit term, entry term).
        self._checked: set[tuple[int, int]] = set()

    def after_event(self, node: Node) -> None:
        raft = node.raft
        log = raft.log
        if raft.role is RaftRole.LEADER and (node.id, raft.term) not in self._checked:
            self._checked.add((node.id, raft.term))
            self._check_leader(node)
        for index in range(len(self._committed), log.committed + 1):
            term = log.term_at(index)
            if term is None:
                # The entry is already compacted, although no node was seen to commit it.
                self.fail(f"node {node.id} commits unknown entry {index}")
            else:
                self._committed.append((raft.term, term))

    def _check_leader(self, node: Node) -> None:
        log = node.raft.log
        for index in range(log.snapshot_index + 1, len(self._committed)):
            commit_term, term = self._committed[index]
            if commit_term < node.raft.term:
                self.require(
                    log.term_at(index) == term,
                    f"leader {node.id} of term {node.raft.term} lacks entry {index} of term "
                    f"{term}, committed in term {commit_term}",
                )


class StateMachineSafety(Invariant):
    """No two nodes apply different entries at one index, and equal indexes mean equal states.

    It compares the digest of all applied entries, which snapshots carry as well.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._digests: dict[int, int] = {}

    def on_apply(self, node: Node, entry: Entry) -> None:
        self._compare(node)

    def on_restore(self, node: Node) -> None:
        self._compare(node)

    def _compare(self, node: Node) -> None:
        machine = node.machine
        known = self._digests.setdefault(machine.applied, machine.digest)
        self.require(known == machine.digest, f"node {node.id} differs at {machine.applied}")


class Monotonic(Invariant):
    """The term, the commit index and the applied index never decrease while a node runs.

    A term must also be durable before it is sent to others, or a crash could revert it.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._last: dict[tuple[int, int], tuple[int, int, int]] = {}

    def after_event(self, node: Node) -> None:
        raft = node.raft
        committed, applied = raft.log.committed, node.machine.applied
        state = (raft.term, committed, applied)
        last = self._last.setdefault((node.id, node.incarnation), state)
        if state == last:
            return
        self._last[node.id, node.incarnation] = state
        self.require(
            all(new >= old for new, old in zip(state, last, strict=True)),
            f"node {node.id}: (term, commit, applied) {last} became {state}",
        )
        self.require(applied <= committed, f"node {node.id} applied past its commit index")

    def on_message(self, message: RaftMessage) -> None:
        if isinstance(message, (PreVote, PreVoteReply)):
            return
        durable = self.cluster.nodes[message.sender].disk.state.hard_state.term
        self.require(
            message.term <= durable,
            f"node {message.sender} sends term {message.term}, but only {durable} is durable",
        )


class StaysProven(Invariant):
    """A node that keeps its disk never becomes unproven, which would cost availability.

    `Disk` checks the same for restarts.
    """

    def after_event(self, node: Node) -> None:
        if node.raft.nonce and not node.disk.state.hard_state.is_unproven:
            self.require(node.lost_disk, f"node {node.id} lacks entries that it has acknowledged")


ALL: tuple[type[Invariant], ...] = (
    ElectionSafety,
    OneVote,
    LeaderAppendOnly,
    LogMatching,
    CommittedImmutable,
    CommittedOnQuorum,
    LeaderCompleteness,
    StateMachineSafety,
    Monotonic,
    StaysProven,
)
