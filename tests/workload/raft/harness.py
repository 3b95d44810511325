"""Helpers that build one Raft core in a given state, feed it messages and collect its output.

Logs are written as lists of terms, as in the paper's figures: [1, 1, 2] has three entries.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from kvtop.workload.raft.core import Raft, Settings
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    PreVoteReply,
    RaftMessage,
    RaftRole,
    ReadState,
    SnapshotMeta,
    VoteReply,
)


@dataclass(slots=True)
class Output:
    """Everything that a core produced during one `drain`."""

    messages: list[RaftMessage] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    reads: list[ReadState] = field(default_factory=list)

    def of[M: RaftMessage](self, message_type: type[M]) -> list[M]:
        """Return the messages of one type."""
        return [message for message in self.messages if isinstance(message, message_type)]

    def only[M: RaftMessage](self, message_type: type[M]) -> M:
        """Return the message of this type, and fail unless there is exactly one."""
        [message] = self.of(message_type)
        return message


def entries(terms: Sequence[int], first: int = 1) -> tuple[Entry, ...]:
    """Return one entry per term. Entries with the same index and term have the same data."""
    return tuple(
        Entry(index, term, EntryKind.NORMAL, b"%d in %d" % (index, term))
        for index, term in enumerate(terms, first)
    )


def make_node(
    log: Sequence[int] = (),
    *,
    id: int = 0,
    term: int | None = None,
    vote: int | None = None,
    voters: Sequence[int] = (0, 1, 2),
    learners: Sequence[int] = (),
    snapshot: SnapshotMeta | None = None,
    settings: Settings | None = None,
    seed: int = 1,
    is_unproven: bool = False,
) -> Raft:
    """Return a follower that has just started. Its term defaults to that of its last entry."""
    config = Configuration(frozenset(voters), frozenset(learners))
    meta = snapshot or SnapshotMeta(0, 0, config)
    if term is None:
        term = log[-1] if log else meta.term
    return Raft(
        settings or Settings(id),
        random.Random(seed),
        HardState(term, vote, is_unproven),
        meta,
        entries(log, meta.index + 1),
    )


def make_leader(log: Sequence[int] = (), commit: bool = False, **options: Any) -> Raft:
    """Return a newly elected leader. With ``commit``, all voters have acknowledged its no-op."""
    raft = make_node(log, **options)
    others = sorted(raft.configuration.voters - {raft.id})
    elect(raft, *others)
    if commit:
        deliver(raft, *acks(raft, raft.log.last_index, *others))
    return raft


def drain(raft: Raft, *, sync: bool = True) -> Output:
    """Process every pending Ready. Without ``sync``, no disk write ever completes."""
    output = Output()
    while (ready := raft.ready()) is not None:
        output.messages += ready.messages
        if sync:
            raft.persisted(ready.number)
            output.messages += ready.messages_after_sync
        output.committed += ready.committed
        output.reads += ready.reads
        if ready.snapshot is not None:
            raft.applied(ready.snapshot.meta.index)
        if ready.committed:
            raft.applied(ready.committed[-1].index)
    return output


def deliver(raft: Raft, *messages: RaftMessage) -> Output:
    """Step the core with each message, then drain it."""
    for message in messages:
        raft.step(message)
    return drain(raft)


def append_entries(
    raft: Raft,
    prev: tuple[int, int],
    terms: Sequence[int],
    commit: int = 0,
    *,
    term: int | None = None,
    sender: int = 1,
) -> AppendEntries:
    """Return a message for ``raft`` with entries of these terms after ``prev`` (index, term)."""
    term = raft.term if term is None else term
    return AppendEntries(sender, raft.id, term, *prev, entries(terms, prev[0] + 1), commit)


def acks(raft: Raft, index: int, *senders: int) -> list[AppendEntriesReply]:
    """Return each sender's acknowledgment of the entries up to ``index``."""
    return [AppendEntriesReply(sender, raft.id, raft.term, True, index) for sender in senders]


def tick(raft: Raft, count: int) -> None:
    """Advance the core's clock without draining it."""
    for _ in range(count):
        raft.tick()


def time_out(raft: Raft) -> Output:
    """Tick until the node campaigns or the longest election timeout has passed, then drain it."""
    for _ in range(2 * raft.settings.election_ticks):
        raft.tick()
        if raft.role is not RaftRole.FOLLOWER:
            break
    return drain(raft)


def elect(raft: Raft, *voters: int) -> Output:
    """Make the node leader with the votes of ``voters``, and return its first output as leader."""
    time_out(raft)
    if raft.role is RaftRole.PRE_CANDIDATE:
        deliver(raft, *[PreVoteReply(voter, raft.id, raft.term + 1, True) for voter in voters])
    assert role_of(raft) is (RaftRole.CANDIDATE if voters else RaftRole.LEADER)
    output = deliver(raft, *[VoteReply(voter, raft.id, raft.term, True) for voter in voters])
    assert raft.role is RaftRole.LEADER
    return output


def role_of(raft: Raft) -> RaftRole:
    """Return the current role. Unlike ``raft.role``, type checkers do not narrow it."""
    return raft.role


def terms_of(raft: Raft) -> list[int]:
    """Return the term of each entry in the log."""
    log = raft.log
    return [entry.term for entry in log.entries_between(log.snapshot_index + 1, log.last_index)]
