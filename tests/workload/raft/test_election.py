"""Extensions to elections: pre-vote, check-quorum and leadership transfer.

Sections refer to Ongaro's dissertation, "Consensus: Bridging Theory and Practice", 2014.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.workload.raft.core import MAX_TERM_JUMP, Settings
from kvtop.workload.raft.types import (
    AppendEntries,
    ChangeRefused,
    HardState,
    Heartbeat,
    HeartbeatReply,
    NotLeader,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RaftRole,
    TimeoutNow,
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
    tick,
    time_out,
)

MAX_TERM = 2**64 - 1

# --- pre-vote (section 9.6) ---


def test_a_pre_vote_round_does_not_change_the_candidates_term() -> None:
    raft = make_node(term=7)
    output = time_out(raft)
    assert output.of(PreVote) == [
        PreVote(0, 1, 8, 0, 0),
        PreVote(0, 2, 8, 0, 0),
    ]
    assert raft.hard_state == HardState(7, None)


def test_a_pre_vote_does_not_change_the_receivers_state() -> None:
    raft = make_node(term=3, vote=2)
    reply = deliver(raft, PreVote(1, 0, 9, 0, 0)).only(PreVoteReply)
    assert (reply.granted, reply.term) == (True, 9)
    assert (raft.term, raft.vote) == (3, 2)


def test_a_pre_vote_is_denied_for_an_outdated_log_or_a_stale_term() -> None:
    raft = make_node([1, 2], term=3)
    worse = deliver(raft, PreVote(1, 0, 4, 1, 1)).only(PreVoteReply)
    old = deliver(raft, PreVote(1, 0, 3, 9, 9)).only(PreVoteReply)
    assert (worse.granted, old.granted, old.term) == (False, False, 3)


def test_a_pre_candidate_needs_a_majority_to_increment_its_term() -> None:
    raft = make_node(voters=range(5))
    time_out(raft)
    deliver(raft, PreVoteReply(1, 0, 1, True))
    assert (role_of(raft), raft.term) == (RaftRole.PRE_CANDIDATE, 0)
    sent = deliver(raft, PreVoteReply(2, 0, 1, True)).of(Vote)
    assert (role_of(raft), raft.term, len(sent)) == (RaftRole.CANDIDATE, 1, 4)


def test_a_pre_candidate_denied_by_a_majority_becomes_a_follower() -> None:
    raft = make_node(term=1)
    time_out(raft)
    deliver(raft, PreVoteReply(1, 0, 1, False), PreVoteReply(2, 0, 1, False))
    assert (role_of(raft), raft.term) == (RaftRole.FOLLOWER, 1)


def test_a_denied_pre_vote_tells_the_candidate_the_current_term() -> None:
    raft = make_node(term=1)
    time_out(raft)
    deliver(raft, PreVoteReply(1, 0, 7, False))
    assert (role_of(raft), raft.term) == (RaftRole.FOLLOWER, 7)


def test_a_new_election_timeout_applies_at_once() -> None:
    raft = make_node()
    ticks = raft.settings.election_ticks
    raft.change_settings(replace(raft.settings, election_ticks=4 * ticks))
    tick(raft, 3 * ticks)
    assert role_of(raft) is RaftRole.FOLLOWER


# --- check-quorum (sections 4.2.3 and 6.2) ---


@pytest.mark.parametrize("request_type", [PreVote, Vote])
def test_vote_requests_are_ignored_while_the_leader_is_alive(
    request_type: type[PreVote] | type[Vote],
) -> None:
    raft = make_node(term=1)
    deliver(raft, Heartbeat(1, 0, 1, 0))
    assert deliver(raft, request_type(2, 0, 9, 99, 9)).messages == []
    assert raft.term == 1
    tick(raft, raft.settings.election_ticks)
    assert deliver(raft, request_type(2, 0, 9, 99, 9)).messages != []


def test_a_leader_without_a_quorum_steps_down_and_keeps_its_term() -> None:
    raft = make_leader(commit=True)
    term = raft.term
    for _ in range(2 * raft.settings.election_ticks):
        raft.tick()
        drain(raft)
    assert (role_of(raft), raft.leader, raft.term) == (RaftRole.FOLLOWER, None, term)


def test_a_leader_with_a_quorum_stays_leader() -> None:
    raft = make_leader(commit=True, voters=range(5))
    for _ in range(5 * raft.settings.election_ticks):
        raft.tick()
        deliver(raft, HeartbeatReply(1, 0, raft.term), HeartbeatReply(2, 0, raft.term))
    assert role_of(raft) is RaftRole.LEADER


def test_missed_ticks_trigger_heartbeats_but_no_election() -> None:
    """After a stall, the leader's messages may be waiting in the follower's socket."""
    raft = make_leader()
    for _ in range(5):
        raft.tick(missed=1000)
        assert {message.receiver for message in drain(raft).of(Heartbeat)} == {1, 2}
    follower = make_node(term=1)
    deliver(follower, Heartbeat(1, 0, 1, 0))
    follower.tick(missed=1000)
    assert (role_of(raft), role_of(follower)) == (RaftRole.LEADER, RaftRole.FOLLOWER)


def test_a_deposed_leader_ignores_replies_from_its_old_term() -> None:
    raft = make_leader(commit=True)
    old = acks(raft, 1, 1)
    deliver(raft, AppendEntries(2, 0, raft.term + 1, 0, 0, (), 0))
    assert deliver(raft, *old).messages == []


# --- leadership transfer (section 3.10) ---


def test_transfer_to_an_up_to_date_follower_starts_at_once() -> None:
    raft = make_leader(commit=True)
    raft.transfer_leadership(1)
    assert drain(raft).of(TimeoutNow) == [TimeoutNow(0, 1, raft.term)]


def test_transfer_waits_for_the_target_to_catch_up_and_rejects_proposals() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    drain(raft)
    raft.transfer_leadership(2)
    assert drain(raft).of(TimeoutNow) == []
    with pytest.raises(NotLeader) as rejected:
        raft.propose(b"y")
    assert rejected.value.leader == 2
    assert deliver(raft, *acks(raft, 2, 2)).of(TimeoutNow) == [TimeoutNow(0, 2, raft.term)]


def test_transfer_is_aborted_after_an_election_timeout() -> None:
    raft = make_leader(commit=True)
    raft.transfer_leadership(1)
    for _ in range(raft.settings.election_ticks):
        raft.tick()
        deliver(raft, HeartbeatReply(1, 0, raft.term))
    raft.propose(b"x")


@pytest.mark.parametrize("target", [0, 3, 9], ids=["itself", "learner", "unknown node"])
def test_the_target_of_a_transfer_must_be_another_voter(target: int) -> None:
    raft = make_leader(commit=True, learners=(3,))
    with pytest.raises(ChangeRefused):
        raft.transfer_leadership(target)


def test_a_transfer_election_succeeds_although_the_leader_is_alive() -> None:
    chosen, other = make_node([1], id=1, term=1), make_node([1], id=2, term=1)
    for raft in (chosen, other):
        deliver(raft, Heartbeat(0, raft.id, 1, 0))
    votes = deliver(chosen, TimeoutNow(0, 1, 1)).of(Vote)
    [vote] = [message for message in votes if message.receiver == 2]
    assert vote.transfer
    assert deliver(other, vote).only(VoteReply).granted


# --- durability and hostile input ---


def test_a_candidates_own_vote_counts_only_once_it_is_durable() -> None:
    raft = make_node(voters=(0,))
    tick(raft, 2 * raft.settings.election_ticks)
    ready = raft.ready()
    assert role_of(raft) is RaftRole.CANDIDATE
    assert ready is not None and ready.hard_state == raft.hard_state
    raft.persisted(ready.number)
    assert role_of(raft) is RaftRole.LEADER


def test_vote_requests_are_sent_after_the_candidates_own_vote_is_durable() -> None:
    raft = make_node(settings=Settings(0, pre_vote=False))
    tick(raft, 2 * raft.settings.election_ticks)
    ready = raft.ready()
    assert ready is not None
    assert ready.messages == ()
    assert {type(message) for message in ready.messages_after_sync} == {Vote}


@pytest.mark.parametrize(
    "message",
    [
        *(
            Vote(1, 0, MAX_TERM, 9, 9, True),
            VoteReply(1, 0, MAX_TERM, False),
            PreVote(1, 0, MAX_TERM, 9, 9),
        ),
        *(AppendEntries(1, 0, MAX_TERM, 0, 0, (), 0), Heartbeat(1, 0, MAX_TERM, 0)),
    ],
)
def test_a_message_with_an_absurd_term_is_dropped(message: RaftMessage) -> None:
    """No leader could ever be elected after the largest term."""
    raft = make_node(term=3)
    assert deliver(raft, message).messages == []
    assert raft.term == 3
    deliver(raft, Heartbeat(1, 0, 3 + MAX_TERM_JUMP, 0))
    assert raft.term == 3 + MAX_TERM_JUMP
