"""ReadIndex: linearizable reads without log entries (dissertation, section 6.4)."""

from __future__ import annotations

import pytest

from kvtop.workload.raft.types import Heartbeat, HeartbeatReply, NotLeader, RaftRole, ReadState
from tests.workload.raft.harness import acks, deliver, drain, make_leader, make_node, tick


def test_a_read_needs_heartbeat_replies_from_a_quorum() -> None:
    raft = make_leader(commit=True, voters=range(5))
    raft.read_index(7)
    rounds = {message.context for message in drain(raft).of(Heartbeat)}
    assert rounds == {1}
    assert deliver(raft, HeartbeatReply(1, 0, raft.term, 1)).reads == []
    assert deliver(raft, HeartbeatReply(1, 0, raft.term, 1)).reads == []
    assert deliver(raft, HeartbeatReply(2, 0, raft.term, 1)).reads == [ReadState(7, 1)]


def test_concurrent_reads_share_a_round_and_append_no_entry() -> None:
    raft = make_leader(commit=True)
    for context in range(100):
        raft.read_index(context)
    output = drain(raft)
    assert len(output.of(Heartbeat)) == 2
    assert len(deliver(raft, HeartbeatReply(1, 0, raft.term, 1)).reads) == 100
    assert raft.log.last_index == 1


def test_a_read_that_arrives_during_a_round_waits_for_the_next() -> None:
    raft = make_leader(commit=True)
    raft.read_index(1)
    drain(raft)
    raft.read_index(2)
    assert drain(raft).of(Heartbeat) == []
    output = deliver(raft, HeartbeatReply(1, 0, raft.term, 1))
    assert output.reads == [ReadState(1, 1)]
    assert {message.context for message in output.of(Heartbeat)} == {2}
    assert deliver(raft, HeartbeatReply(2, 0, raft.term, 2)).reads == [ReadState(2, 1)]


def test_a_reply_to_an_earlier_round_confirms_nothing() -> None:
    raft = make_leader(commit=True)
    raft.read_index(1)
    drain(raft)
    assert deliver(raft, HeartbeatReply(1, 0, raft.term, 0)).reads == []


def test_a_new_leader_serves_reads_only_after_its_no_op_is_committed() -> None:
    raft = make_leader([1, 1])
    raft.read_index(1)
    assert drain(raft).of(Heartbeat) == []
    deliver(raft, *acks(raft, 3, 1))
    assert deliver(raft, HeartbeatReply(1, 0, raft.term, 1)).reads == [ReadState(1, 3)]


def test_a_lost_round_is_repeated_by_the_next_heartbeat() -> None:
    raft = make_leader(commit=True)
    raft.read_index(1)
    drain(raft)
    tick(raft, raft.settings.heartbeat_ticks)
    assert {message.context for message in drain(raft).of(Heartbeat)} == {1}
    assert deliver(raft, HeartbeatReply(2, 0, raft.term, 1)).reads == [ReadState(1, 1)]


def test_a_single_voter_confirms_reads_alone() -> None:
    raft = make_leader(voters=(0,), commit=True)
    raft.read_index(1)
    assert drain(raft).reads == [ReadState(1, 1)]


def test_a_learner_cannot_confirm_a_read() -> None:
    raft = make_leader(commit=True, learners=(3,))
    raft.read_index(1)
    drain(raft)
    assert deliver(raft, HeartbeatReply(3, 0, raft.term, 1)).reads == []


def test_a_follower_rejects_reads() -> None:
    with pytest.raises(NotLeader):
        make_node().read_index(1)


def test_a_deposed_leader_drops_its_pending_reads() -> None:
    raft = make_leader(commit=True)
    raft.read_index(1)
    drain(raft)

    deliver(raft, Heartbeat(1, 0, raft.term + 1, 0))

    assert raft.role is RaftRole.FOLLOWER
    assert not raft._reads.waiting
    assert not raft._reads.in_flight
