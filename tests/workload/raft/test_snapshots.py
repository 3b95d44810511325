"""Log compaction and chunked snapshot transfer (Raft paper, section 7 and Figure 13)."""

from __future__ import annotations

import random

import pytest

from kvtop.workload.raft.core import Raft, Settings
from kvtop.workload.raft.log import RaftLog, entries_after
from kvtop.workload.raft.progress import ProgressState
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    RaftSnapshot,
    SnapshotMeta,
)
from tests.workload.raft.harness import (
    acks,
    append_entries,
    deliver,
    drain,
    elect,
    entries,
    make_leader,
    make_node,
    terms_of,
    tick,
)

CONFIG = Configuration(frozenset((0, 1, 2)))
DATA = bytes(range(100))


def compacted_leader() -> tuple[Raft, SnapshotMeta]:
    """Return a leader with a 100-byte snapshot at index 8, which it sends in 40-byte chunks."""
    meta = SnapshotMeta(8, 1, CONFIG)

    def read(requested: SnapshotMeta, offset: int, size: int) -> bytes | None:
        return DATA[offset : offset + size] if requested == meta else None

    settings = Settings(0, snapshot_chunk_bytes=40, keep_entries=0)
    raft = Raft(
        settings, random.Random(1), HardState(1, None), meta, entries([1, 1], 9), len(DATA), read
    )
    elect(raft, 2)
    deliver(raft, *acks(raft, raft.log.last_index, 2))
    return raft, meta


def reject_as_lagging_follower(raft: Raft) -> list[InstallSnapshot]:
    """Tell the leader that node 1 has only one entry, and return the chunks that it sends."""
    rejection = AppendEntriesReply(1, 0, raft.term, False, 10, 2, None)
    return deliver(raft, rejection).of(InstallSnapshot)


# --- sending ---


def test_a_lagging_follower_gets_the_snapshot_in_chunks_and_then_entries() -> None:
    raft, meta = compacted_leader()
    follower = make_node([1], id=1)
    [message] = reject_as_lagging_follower(raft)
    offsets = []
    restored: list[RaftSnapshot] = []
    while True:
        offsets.append(message.offset)
        follower.step(message)
        ready = follower.ready()
        assert ready is not None
        follower.persisted(ready.number)
        if ready.snapshot is not None:
            restored.append(ready.snapshot)
        replies = [*ready.messages, *ready.messages_after_sync]
        output = deliver(raft, *replies)
        if not output.of(InstallSnapshot):
            break
        message = output.only(InstallSnapshot)
    assert offsets == [0, 40, 80]
    assert restored == [RaftSnapshot(meta, DATA)]
    assert (follower.log.committed, follower.log.last_index, follower.configuration) == (
        8,
        8,
        CONFIG,
    )
    assert [m.prev_index for m in output.of(AppendEntries) if m.receiver == 1] == [8]


def test_a_lost_chunk_is_resent() -> None:
    raft, _ = compacted_leader()
    reject_as_lagging_follower(raft)
    tick(raft, 3 * raft.settings.heartbeat_ticks)
    drain(raft)
    again = deliver(raft, HeartbeatReply(1, 0, raft.term)).only(InstallSnapshot)
    assert again.offset == 0


def test_duplicate_replies_do_not_duplicate_chunks() -> None:
    raft, _ = compacted_leader()
    reject_as_lagging_follower(raft)
    reply = InstallSnapshotReply(1, 0, raft.term, 8, 40, False)
    assert len(deliver(raft, reply, reply, reply).of(InstallSnapshot)) == 1


def test_a_transfer_restarts_with_the_newest_snapshot_if_its_own_was_deleted() -> None:
    raft, _ = compacted_leader()
    newest = SnapshotMeta(10, 1, CONFIG)
    reject_as_lagging_follower(raft)
    raft._read_snapshot = lambda meta, offset, size: b"n" * size if meta == newest else None
    raft.compact(newest, 7)
    reply = InstallSnapshotReply(1, 0, raft.term, 8, 40, False)
    chunk = deliver(raft, reply).only(InstallSnapshot)
    assert (chunk.meta, chunk.offset, chunk.data) == (newest, 0, b"nnnnnnn")


def test_replication_resumes_after_a_transfer() -> None:
    raft, _ = compacted_leader()
    reject_as_lagging_follower(raft)
    assert raft.peers[1].transfer is not None
    deliver(raft, InstallSnapshotReply(1, 0, raft.term, 8, 100, True))
    assert raft.peers[1].state is ProgressState.REPLICATE
    assert raft.peers[1].match == 8


# --- receiving ---


def test_the_last_chunk_is_acknowledged_after_the_snapshot_is_durable() -> None:
    raft, meta = compacted_leader()
    follower = make_node(id=1, term=raft.term)
    follower.step(InstallSnapshot(0, 1, raft.term, meta, 0, 100, DATA))
    ready = follower.ready()
    assert ready is not None
    assert ready.must_sync and ready.messages == ()
    assert ready.messages_after_sync == (InstallSnapshotReply(1, 0, raft.term, 8, 100, True),)


def test_a_follower_ignores_duplicate_and_out_of_order_chunks() -> None:
    meta = SnapshotMeta(8, 1, CONFIG)
    follower = make_node(id=1, term=1)

    def offer(offset: int) -> int:
        chunk = InstallSnapshot(0, 1, 1, meta, offset, 100, DATA[offset : offset + 40])
        return deliver(follower, chunk).only(InstallSnapshotReply).offset

    assert [offer(0), offer(80), offer(0), offer(40), offer(0), offer(40)] == [
        40,
        40,
        40,
        80,
        80,
        80,
    ]
    deliver(follower, InstallSnapshot(0, 1, 1, meta, 80, 100, DATA[80:]))
    assert follower.log.committed == 8


def test_chunks_from_different_leaders_are_never_mixed() -> None:
    meta = SnapshotMeta(8, 1, CONFIG)
    follower = make_node(id=1, term=1)
    deliver(follower, InstallSnapshot(0, 1, 1, meta, 0, 100, DATA[:40]))
    reply = deliver(follower, InstallSnapshot(2, 1, 2, meta, 40, 100, DATA[40:80]))
    assert reply.only(InstallSnapshotReply).offset == 0


def test_a_snapshot_of_a_prefix_of_the_log_keeps_the_log() -> None:
    """Figure 13, rule 6."""
    follower = make_node([1] * 10, id=1, term=1)
    output = deliver(follower, InstallSnapshot(0, 1, 1, SnapshotMeta(8, 1, CONFIG), 0, 100, b"x"))
    assert output.only(InstallSnapshotReply).done
    assert (follower.log.committed, follower.log.last_index) == (8, 10)
    assert len(output.committed) == 8


def test_a_snapshot_replaces_a_conflicting_log() -> None:
    """Figure 13, rule 7."""
    follower = make_node([1, 1, 1, 1], id=1, term=3)
    snapshot = InstallSnapshot(0, 1, 3, SnapshotMeta(3, 2, CONFIG), 0, 1, b"x")
    deliver(follower, snapshot)
    assert (terms_of(follower), follower.log.snapshot_term, follower.log.committed) == ([], 2, 3)


def test_a_snapshot_behind_the_commit_index_is_ignored() -> None:
    follower = make_node([1] * 5, id=1, term=1)
    deliver(follower, Heartbeat(0, 1, 1, 5))
    output = deliver(follower, InstallSnapshot(0, 1, 1, SnapshotMeta(3, 1, CONFIG), 0, 9, b""))
    assert output.only(InstallSnapshotReply).done
    assert follower.log.last_index == 5


def test_appended_entries_may_overlap_the_snapshot() -> None:
    follower = make_node([1, 1], id=1, snapshot=SnapshotMeta(8, 1, CONFIG))
    output = deliver(follower, append_entries(follower, (5, 1), [1, 1, 1, 1, 1, 1], commit=11))
    assert output.only(AppendEntriesReply).accepted
    assert (follower.log.last_index, follower.log.committed) == (11, 11)


# --- compaction ---


def test_compaction_keeps_recent_entries_for_slow_followers() -> None:
    raft = make_leader(commit=True, settings=Settings(0, keep_entries=5))
    raft.propose([b"x"] * 20)
    drain(raft)
    deliver(raft, *acks(raft, 21, 1))
    meta = raft.snapshot_meta(20)
    assert meta == SnapshotMeta(20, raft.term, CONFIG)
    assert raft.compact(meta, 10) == 15
    assert raft.log.term_at(16) == raft.term
    assert raft.log.term_at(14) is None


def test_compaction_keeps_entries_that_are_not_durable() -> None:
    raft = make_leader(commit=True, settings=Settings(0, keep_entries=0))
    raft.propose([b"x"] * 20)
    drain(raft, sync=False)
    for reply in acks(raft, 21, 1, 2):
        raft.step(reply)
    drain(raft, sync=False)
    assert raft.compact(raft.snapshot_meta(21), 10) == 1


def test_a_snapshot_of_unapplied_entries_is_refused() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    with pytest.raises(ValueError, match="no snapshot"):
        raft.snapshot_meta(2)


# --- recovery ---


def test_recovery_keeps_entries_that_continue_the_snapshot() -> None:
    meta = SnapshotMeta(3, 1, CONFIG)
    assert entries_after(meta, entries([1, 1, 1, 2, 2])) == entries([2, 2], 4)
    assert entries_after(meta, entries([2, 2], 4)) == entries([2, 2], 4)


def test_recovery_drops_a_log_that_ends_before_the_snapshot_or_differs_from_it() -> None:
    meta = SnapshotMeta(3, 2, CONFIG)
    assert entries_after(meta, entries([1, 1])) == ()
    assert entries_after(meta, entries([1, 1, 1, 1])) == ()


def test_recovery_refuses_a_gap_between_the_snapshot_and_the_log() -> None:
    with pytest.raises(ValueError, match="entries 4 to 4 are missing"):
        entries_after(SnapshotMeta(3, 1, CONFIG), entries([1], 5))


def test_recovery_refuses_a_gap_within_the_log() -> None:
    with pytest.raises(ValueError, match="entry 3 where 2"):
        RaftLog(0, 0, (*entries([1]), *entries([1], 3)))
