"""A node that may have lost data does not help to form a bare majority until it has caught up."""

from __future__ import annotations

import pytest

from kvtop.workload.raft.core import Raft, Settings
from kvtop.workload.raft.membership import has_quorum
from kvtop.workload.raft.types import (
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    RaftRole,
    Vote,
    VoteReply,
)
from tests.workload.raft.harness import (
    acks,
    deliver,
    drain,
    make_leader,
    make_node,
    role_of,
    time_out,
)

NONCE = 77


def candidate(is_unproven: bool = False) -> Raft:
    raft = make_node([1], settings=Settings(0, pre_vote=False), is_unproven=is_unproven)
    time_out(raft)
    return raft


def unproven_ack(leader: Raft, sender: int) -> AppendEntriesReply:
    return AppendEntriesReply(sender, 0, leader.term, True, leader.log.last_index, nonce=NONCE)


def leader_with_unproven_node_2() -> Raft:
    leader = make_leader([1], commit=True)
    deliver(leader, HeartbeatReply(2, 0, leader.term, nonce=NONCE))
    return leader


@pytest.mark.parametrize(
    ("voters", "nodes", "unproven", "expected"),
    [
        (3, {0, 1}, set(), True),
        (3, {0, 1}, {2}, True),
        (3, {0, 1}, {1}, False),
        (3, {0, 1, 2}, {0, 1, 2}, True),
        (5, {0, 1, 2, 3}, {3}, True),
        (5, {0, 1, 2, 3}, {2, 3}, False),
        (1, {0}, {0}, True),
        (0, {0}, {0}, False),
    ],
)
def test_a_quorum_is_a_proven_majority_or_all_voters(
    voters: int, nodes: set[int], unproven: set[int], expected: bool
) -> None:
    assert has_quorum(range(voters), nodes, unproven) is expected


def test_an_unproven_vote_counts_only_if_all_voters_take_part() -> None:
    raft = candidate()
    deliver(raft, VoteReply(1, 0, raft.term, True, NONCE))
    assert role_of(raft) is RaftRole.CANDIDATE

    deliver(raft, VoteReply(2, 0, raft.term, True, NONCE))
    assert role_of(raft) is RaftRole.LEADER


def test_a_candidate_ignores_the_votes_that_it_got_before_it_lost_data() -> None:
    raft = candidate(is_unproven=True)

    deliver(raft, *[VoteReply(voter, 0, raft.term, True) for voter in (1, 2)])

    assert raft.role is RaftRole.CANDIDATE


def test_an_unproven_candidate_gets_no_second_vote_in_one_term() -> None:
    raft = make_node([1], term=2, vote=1)

    assert deliver(raft, Vote(1, 0, 2, 1, 1, nonce=NONCE)).messages == []


def test_an_unproven_acknowledgment_commits_nothing() -> None:
    leader = leader_with_unproven_node_2()

    assert deliver(leader, unproven_ack(leader, 2)).committed == []


def test_an_unproven_node_confirms_no_read() -> None:
    leader = leader_with_unproven_node_2()
    leader.read_index(1)
    context = drain(leader).of(Heartbeat)[0].context

    assert deliver(leader, HeartbeatReply(2, 0, leader.term, context, NONCE)).reads == []
    assert deliver(leader, HeartbeatReply(1, 0, leader.term, context)).reads


def test_a_node_counts_again_once_the_others_have_committed_an_entry_that_it_has() -> None:
    leader = leader_with_unproven_node_2()
    assert deliver(leader, unproven_ack(leader, 2)).of(Heartbeat) == []

    heartbeat = deliver(leader, *acks(leader, leader.log.last_index, 1)).only(Heartbeat)

    assert (heartbeat.receiver, heartbeat.receiver_nonce, heartbeat.is_proven) == (2, NONCE, True)
    leader.propose(b"next")
    drain(leader)
    assert deliver(leader, unproven_ack(leader, 2)).committed


def test_a_heartbeat_for_the_nodes_earlier_data_neither_commits_nor_proves() -> None:
    raft = make_node([1, 1], is_unproven=True)

    deliver(raft, Heartbeat(1, 0, 1, commit=2, match=2, is_proven=True))

    assert (raft.log.committed, raft.hard_state.is_unproven) == (0, True)


def test_a_node_whose_disk_was_rolled_back_learns_that_from_the_leader() -> None:
    raft = make_node([1, 1])

    reply = deliver(raft, Heartbeat(1, 0, 1, commit=5, match=5, is_proven=True)).only(
        HeartbeatReply
    )

    assert reply.nonce
    assert (raft.log.committed, raft.hard_state.is_unproven) == (0, True)
