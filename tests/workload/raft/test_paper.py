"""One test per rule of the Raft paper, modelled on raft_paper_test.go in etcd-io/raft.

The simulator in tests/sim finds bugs; a failure here says which rule they break. Sections and
figures refer to Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm
(Extended Version)", 2014.
"""

from __future__ import annotations

import pytest

from kvtop.workload.raft.core import Raft, Settings
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    NotLeader,
    RaftMessage,
    RaftRole,
    Vote,
    VoteReply,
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
    role_of,
    terms_of,
    tick,
    time_out,
)

# --- Figure 2: state ---


def test_term_and_vote_are_persisted_before_the_vote_is_sent() -> None:
    """Figure 2: persistent state is "updated on stable storage before responding to RPCs"."""
    raft = make_node()
    raft.step(Vote(1, 0, 3, 0, 0))
    ready = raft.ready()
    assert ready is not None
    assert ready.hard_state == HardState(3, 1)
    assert ready.messages == ()
    assert ready.messages_after_sync == (VoteReply(0, 1, 3, True),)


def test_entries_are_persisted_before_they_are_acknowledged() -> None:
    """Figure 2, persistent state."""
    raft = make_node(term=1)
    raft.step(append_entries(raft, (0, 0), [1]))
    ready = raft.ready()
    assert ready is not None
    assert ready.entries == entries([1])
    assert ready.messages == ()
    assert ready.messages_after_sync == (AppendEntriesReply(0, 1, 1, True, 1),)


def test_a_restart_keeps_term_vote_and_log_but_not_the_commit_index() -> None:
    """Figure 2, persistent and volatile state."""
    raft = make_node([1, 1, 2], term=4, vote=2)
    assert (raft.term, raft.vote, terms_of(raft)) == (4, 2, [1, 1, 2])
    assert (raft.role, raft.log.committed) == (RaftRole.FOLLOWER, 0)


def test_a_new_leader_initializes_next_index_and_match_index() -> None:
    """Figure 2, volatile state on leaders; section 5.3."""
    raft = make_node([1, 1])
    output = elect(raft, 1, 2)
    assert {message.prev_index for message in output.of(AppendEntries)} == {2}
    assert {progress.match for progress in raft.peers.values()} == {0}


# --- Figure 2: AppendEntries RPC ---


def test_append_entries_with_a_stale_term_is_rejected() -> None:
    """Figure 2, AppendEntries rule 1; section 5.1."""
    raft = make_node(term=5)
    reply = deliver(raft, append_entries(raft, (0, 0), [4], term=4)).only(AppendEntriesReply)
    assert (reply.accepted, reply.term) == (False, 5)
    assert terms_of(raft) == []


@pytest.mark.parametrize("prev", [(3, 2), (2, 2), (9, 2)])
def test_append_entries_is_rejected_if_the_previous_entry_does_not_match(
    prev: tuple[int, int],
) -> None:
    """Figure 2, AppendEntries rule 2; section 5.3."""
    raft = make_node([1, 1], term=2)
    reply = deliver(raft, append_entries(raft, prev, [2])).only(AppendEntriesReply)
    assert not reply.accepted
    assert terms_of(raft) == [1, 1]


def test_a_conflicting_entry_is_deleted_with_all_that_follow_it() -> None:
    """Figure 2, AppendEntries rule 3; section 5.3."""
    raft = make_node([1, 1, 2, 2, 2], term=3)
    raft.step(append_entries(raft, (2, 1), [3]))
    ready = raft.ready()
    assert ready is not None
    assert ready.truncate_from == 3
    assert ready.entries == entries([3], 3)
    assert terms_of(raft) == [1, 1, 3]


def test_entries_are_deleted_only_on_a_conflict() -> None:
    """Figure 2, AppendEntries rule 3; section 5.3."""
    raft = make_node([1, 1, 2, 2], term=3)
    raft.step(append_entries(raft, (1, 1), [1]))
    ready = raft.ready()
    assert ready is not None
    assert ready.truncate_from is None
    assert terms_of(raft) == [1, 1, 2, 2]


def test_a_late_append_never_shortens_the_log() -> None:
    """Section 5.5: RPCs are idempotent, so entries that are already in the log are ignored."""
    raft = make_node(term=1)
    deliver(raft, append_entries(raft, (0, 0), [1, 1, 1], commit=1))
    for late in (
        append_entries(raft, (0, 0), [1]),
        append_entries(raft, (1, 1), []),
        append_entries(raft, (0, 0), []),
    ):
        assert deliver(raft, late).only(AppendEntriesReply).accepted
    assert terms_of(raft) == [1, 1, 1]


def test_only_entries_not_already_in_the_log_are_appended() -> None:
    """Figure 2, AppendEntries rule 4."""
    raft = make_node([1, 1], term=2)
    raft.step(append_entries(raft, (0, 0), [1, 1, 2, 2]))
    ready = raft.ready()
    assert ready is not None
    assert ready.entries == entries([2, 2], 3)


@pytest.mark.parametrize(("leader_commit", "expected"), [(1, 1), (3, 3), (4, 3), (99, 3)])
def test_a_follower_commits_up_to_leader_commit_or_the_last_new_entry(
    leader_commit: int, expected: int
) -> None:
    """Figure 2, AppendEntries rule 5."""
    raft = make_node([1, 1, 1, 1, 1], term=2)
    deliver(raft, append_entries(raft, (2, 1), [1], commit=leader_commit))
    assert raft.log.committed == expected


def test_an_empty_append_commits_no_further_than_its_previous_entry() -> None:
    """Figure 2, AppendEntries rule 5. Later entries may differ from the leader's."""
    raft = make_node([1, 1, 1, 1], term=2)
    deliver(raft, append_entries(raft, (2, 1), [], commit=4))
    assert raft.log.committed == 2


# --- Figure 2: RequestVote RPC ---


def test_a_vote_request_with_a_stale_term_is_rejected() -> None:
    """Figure 2, RequestVote rule 1; section 5.1."""
    raft = make_node(term=5)
    reply = deliver(raft, Vote(1, 0, 4, 99, 99)).only(VoteReply)
    assert (reply.granted, reply.term) == (False, 5)


@pytest.mark.parametrize(("voted_for", "granted"), [(None, True), (1, True), (2, False)])
def test_a_node_votes_for_at_most_one_candidate_per_term(
    voted_for: int | None, granted: bool
) -> None:
    """Figure 2, RequestVote rule 2; section 5.2."""
    raft = make_node(term=5, vote=voted_for)
    assert deliver(raft, Vote(1, 0, 5, 0, 0)).only(VoteReply).granted is granted


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(3, 2, True), (4, 2, True), (2, 3, True), (1, 3, True), (2, 2, False), (9, 1, False)],
)
def test_a_vote_requires_a_log_that_is_at_least_as_up_to_date(
    last_index: int, last_term: int, granted: bool
) -> None:
    """Section 5.4.1, the election restriction."""
    raft = make_node([1, 1, 2], term=3)
    assert deliver(raft, Vote(1, 0, 4, last_index, last_term)).only(VoteReply).granted is granted


# --- Figure 2: rules for all servers ---


def test_committed_entries_are_applied_once_and_in_order() -> None:
    """Figure 2, all servers; section 5.3."""
    raft = make_node([1, 1, 1], term=1)
    assert deliver(raft, append_entries(raft, (3, 1), [], commit=2)).committed == list(
        entries([1, 1])
    )
    assert deliver(raft, append_entries(raft, (3, 1), [], commit=3)).committed == list(
        entries([1], 3)
    )
    assert deliver(raft, append_entries(raft, (3, 1), [], commit=3)).committed == []


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(1, 0, 9, 0, 0, (), 0),
        AppendEntriesReply(1, 0, 9, False, 0),
        Heartbeat(1, 0, 9, 0),
        Vote(1, 0, 9, 0, 0, transfer=True),
        VoteReply(1, 0, 9, False),
    ],
    ids=lambda message: type(message).__name__,
)
@pytest.mark.parametrize("role", list(RaftRole))
def test_a_higher_term_turns_any_role_into_a_follower(message: RaftMessage, role: RaftRole) -> None:
    """Figure 2, all servers; section 5.1."""
    raft = make_leader() if role is RaftRole.LEADER else make_node()
    if role is RaftRole.PRE_CANDIDATE:
        time_out(raft)
    elif role is RaftRole.CANDIDATE:
        raft = make_node(settings=Settings(0, pre_vote=False))
        time_out(raft)
    assert raft.role is role
    deliver(raft, message)
    assert (raft.role, raft.term) == (RaftRole.FOLLOWER, 9)


def test_a_rejection_tells_a_stale_leader_the_current_term() -> None:
    """Section 5.1: "current terms are exchanged whenever servers communicate"."""
    raft = make_node(term=9)
    reply = deliver(raft, append_entries(raft, (0, 0), [1], term=2)).only(AppendEntriesReply)
    assert reply.term == 9


# --- Figure 2: rules for followers ---


def test_a_follower_responds_to_candidates_and_leaders() -> None:
    """Figure 2, followers; section 5.2."""
    raft = make_node()
    assert deliver(raft, Vote(1, 0, 1, 0, 0)).only(VoteReply).granted
    assert deliver(raft, append_entries(raft, (0, 0), [1])).only(AppendEntriesReply).accepted


def test_a_follower_campaigns_only_after_its_election_timeout() -> None:
    """Section 5.2."""
    raft = make_node()
    tick(raft, raft.settings.election_ticks - 1)
    assert role_of(raft) is RaftRole.FOLLOWER
    time_out(raft)
    assert role_of(raft) is RaftRole.PRE_CANDIDATE


def test_a_follower_that_receives_heartbeats_does_not_campaign() -> None:
    """Section 5.2."""
    raft = make_node()
    for _ in range(10 * raft.settings.election_ticks):
        raft.tick()
        deliver(raft, Heartbeat(1, 0, 1, 0))
    assert (raft.role, raft.leader) == (RaftRole.FOLLOWER, 1)


def test_granting_a_vote_resets_the_election_timer() -> None:
    """Figure 2, followers."""
    raft = make_node(seed=3)
    while raft._election_elapsed < raft._election_timeout - 1:
        raft.tick()
    deliver(raft, Vote(1, 0, 1, 0, 0))
    tick(raft, raft.settings.election_ticks - 1)
    assert role_of(raft) is RaftRole.FOLLOWER


def test_election_timeouts_are_randomized() -> None:
    """Section 5.2. Timeouts range from `election_ticks` to twice that."""
    timeouts = set()
    for raft in [make_node(seed=seed) for seed in range(200)]:
        ticks = 0
        while raft.role is RaftRole.FOLLOWER:
            raft.tick()
            ticks += 1
        timeouts.add(ticks)
    assert timeouts == set(range(10, 20))


# --- Figure 2: rules for candidates ---


def test_a_candidate_increments_its_term_votes_for_itself_and_requests_votes() -> None:
    """Figure 2, candidates; section 5.2."""
    raft = make_node([1, 2], term=2, settings=Settings(0, pre_vote=False))
    output = time_out(raft)
    assert (raft.role, raft.hard_state) == (RaftRole.CANDIDATE, HardState(3, 0))
    assert output.of(Vote) == [
        Vote(0, 1, 3, 2, 2),
        Vote(0, 2, 3, 2, 2),
    ]


def test_a_candidate_resets_its_election_timer() -> None:
    """Figure 2, candidates."""
    raft = make_node(settings=Settings(0, pre_vote=False))
    time_out(raft)
    assert raft._election_elapsed == 0


def test_a_candidate_with_a_majority_becomes_leader() -> None:
    """Section 5.2, outcome (a)."""
    raft = make_node(voters=range(5), settings=Settings(0, pre_vote=False))
    time_out(raft)
    deliver(raft, VoteReply(1, 0, 1, True))
    assert role_of(raft) is RaftRole.CANDIDATE
    deliver(raft, VoteReply(1, 0, 1, True))  # The same vote twice is one vote.
    assert role_of(raft) is RaftRole.CANDIDATE
    deliver(raft, VoteReply(2, 0, 1, True))
    assert role_of(raft) is RaftRole.LEADER


def test_a_candidate_follows_a_leader_of_its_own_term() -> None:
    """Section 5.2, outcome (b)."""
    raft = make_node(settings=Settings(0, pre_vote=False))
    time_out(raft)
    deliver(raft, append_entries(raft, (0, 0), [1]))
    assert (raft.role, raft.leader, raft.term, raft.vote) == (RaftRole.FOLLOWER, 1, 1, 0)


def test_a_candidate_starts_a_new_election_after_a_timeout() -> None:
    """Section 5.2, outcome (c)."""
    raft = make_node(settings=Settings(0, pre_vote=False))
    time_out(raft)
    tick(raft, 2 * raft.settings.election_ticks)
    assert (raft.role, raft.term) == (RaftRole.CANDIDATE, 2)


def test_a_candidate_ignores_votes_from_an_earlier_term() -> None:
    """Section 5.1."""
    raft = make_node(settings=Settings(0, pre_vote=False))
    time_out(raft)
    time_out(raft)
    tick(raft, 2 * raft.settings.election_ticks)
    drain(raft)
    assert raft.term > 1
    deliver(raft, VoteReply(1, 0, 1, True))
    assert role_of(raft) is RaftRole.CANDIDATE


# --- Figure 2: rules for leaders ---


def test_a_new_leader_replicates_a_no_op_entry() -> None:
    """Figure 2, leaders; section 8."""
    raft = make_node([1], term=1)
    sent = elect(raft, 1, 2).of(AppendEntries)
    noop = Entry(2, 2, EntryKind.NOOP, b"")
    assert sent == [AppendEntries(0, peer, 2, 1, 1, (noop,), 0) for peer in (1, 2)]


def test_an_idle_leader_sends_heartbeats() -> None:
    """Figure 2, leaders; section 5.2."""
    raft = make_leader(commit=True)
    tick(raft, raft.settings.heartbeat_ticks)
    assert {message.receiver for message in drain(raft).of(Heartbeat)} == {1, 2}


def test_a_command_is_applied_only_after_a_majority_has_stored_it() -> None:
    """Section 5.3."""
    raft = make_leader(commit=True)
    index = raft.propose(b"x")
    assert drain(raft).committed == []
    assert deliver(raft, *acks(raft, index, 1)).committed == [
        Entry(index, raft.term, EntryKind.NORMAL, b"x")
    ]


def test_a_follower_rejects_proposals_and_names_the_leader() -> None:
    """Section 8."""
    raft = make_node()
    with pytest.raises(NotLeader) as unknown:
        raft.propose(b"x")
    assert unknown.value.leader is None
    deliver(raft, Heartbeat(2, 0, 1, 0))
    with pytest.raises(NotLeader) as known:
        raft.propose(b"x")
    assert known.value.leader == 2


def test_a_leader_sends_entries_starting_at_next_index() -> None:
    """Figure 2, leaders."""
    raft = make_leader(commit=True)
    first = raft.propose([b"x", b"y"])
    sent = [message for message in drain(raft).of(AppendEntries) if message.receiver == 1]
    assert [(m.prev_index, [e.data for e in m.entries]) for m in sent] == [
        (first - 1, [b"x", b"y"])
    ]


def test_an_acknowledgment_advances_match_index_and_next_index() -> None:
    """Figure 2, leaders; section 5.3."""
    raft = make_leader(commit=True)
    raft.propose([b"x", b"y"])
    drain(raft)
    deliver(raft, *acks(raft, 3, 1))
    assert (raft.peers[1].match, raft.peers[1].next) == (3, 4)


def test_a_rejection_makes_the_leader_retry_from_an_earlier_index() -> None:
    """Figure 2, leaders; section 5.3."""
    raft = make_leader([1, 1, 1])
    output = deliver(raft, AppendEntriesReply(1, 0, raft.term, False, 3, 2, None))
    retry = output.only(AppendEntries)
    assert (retry.receiver, retry.prev_index) == (1, 1)
    assert [entry.term for entry in retry.entries] == [1, 1, 2]


def test_a_leader_commits_an_entry_that_a_majority_has_stored() -> None:
    """Figure 2, leaders; section 5.3."""
    raft = make_leader(voters=range(5))
    deliver(raft, *acks(raft, 1, 1))
    assert raft.log.committed == 0
    deliver(raft, *acks(raft, 1, 2))
    assert raft.log.committed == 1


def test_a_leader_counts_replicas_only_for_entries_of_its_own_term() -> None:
    """Section 5.4.2."""
    raft = make_leader([1, 2], voters=range(5))
    assert raft.term == 3
    deliver(raft, *acks(raft, 2, 1, 2, 3, 4))
    assert raft.log.committed == 0
    deliver(raft, *acks(raft, 3, 1, 2))
    assert raft.log.committed == 3


# --- Figure 7: log repair ---

LEADER = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
FOLLOWERS = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


@pytest.mark.parametrize("name", FOLLOWERS)
@pytest.mark.parametrize("batch", [1, 1024])
def test_figure_7_the_leader_makes_any_follower_log_equal_to_its_own(name: str, batch: int) -> None:
    """Section 5.3. The leader skips a whole conflicting term per rejection."""
    follower = make_node(FOLLOWERS[name], id=1)
    leader = make_node(LEADER, id=0, term=7, settings=Settings(0, max_message_entries=batch))
    queue = elect(leader, 2).of(AppendEntries)
    rejections = []

    while queue:
        message = queue.pop(0)
        if message.receiver == follower.id:
            replies = deliver(follower, message).of(AppendEntriesReply)
            rejections += [reply for reply in replies if not reply.accepted]
            queue += deliver(leader, *replies).of(AppendEntries)

    assert terms_of(follower) == terms_of(leader) == [*LEADER, 8]
    assert follower.log.entries_between(1, 11) == leader.log.entries_between(1, 11)
    assert len(rejections) <= 2


@pytest.mark.parametrize(
    ("name", "granted"),
    [("a", True), ("b", True), ("c", False), ("d", False), ("e", True), ("f", True)],
)
def test_figure_7_followers_with_a_more_up_to_date_log_deny_their_vote(
    name: str, granted: bool
) -> None:
    """Section 5.4.1."""
    leader = make_node(LEADER, id=0)
    follower = make_node(FOLLOWERS[name], id=1)
    log = leader.log
    assert follower.log.is_up_to_date(log.last_index, log.last_term) is granted


# --- Figure 8: entries from earlier terms ---

FIVE_VOTERS = range(5)


def figure_8_c() -> Raft:
    """Return S1 as leader of term 4, after it has replicated entry 2 (term 2) to a majority."""
    s1 = make_node([1, 2], term=3, voters=FIVE_VOTERS)
    elect(s1, 1, 2)
    deliver(s1, *acks(s1, 2, 1, 2))
    return s1


def test_figure_8_c_an_old_entry_on_a_majority_is_not_committed() -> None:
    """Section 5.4.2."""
    s1 = figure_8_c()
    assert s1.term == 4
    assert [s1.peers[peer].match for peer in (1, 2)] == [2, 2]
    assert s1.log.committed == 0


def test_figure_8_d_a_later_leader_can_overwrite_the_old_entry() -> None:
    """Section 5.4.2."""
    s3 = make_node([1, 2], id=2, term=4, voters=FIVE_VOTERS)
    granted = deliver(s3, Vote(4, 2, 5, 2, 3)).only(VoteReply)
    assert granted.granted
    reply = deliver(s3, append_entries(s3, (1, 1), [3], sender=4)).only(AppendEntriesReply)
    assert reply.accepted
    assert terms_of(s3) == [1, 3]


def test_figure_8_e_committing_a_current_entry_commits_all_earlier_ones() -> None:
    """Section 5.4.2. After that, S5 cannot win an election."""
    s1 = figure_8_c()
    output = deliver(s1, *acks(s1, 3, 1, 2))
    assert s1.log.committed == 3
    assert [entry.term for entry in output.committed] == [1, 2, 4]
    s3 = make_node([1, 2, 4], id=2, term=4, voters=FIVE_VOTERS)
    assert not deliver(s3, Vote(4, 2, 5, 2, 3)).only(VoteReply).granted


def test_figure_8_old_entries_keep_their_terms_when_they_are_replicated() -> None:
    """Section 5.4.2."""
    s1 = make_node([1, 2], term=3, voters=FIVE_VOTERS)
    first = elect(s1, 1, 2).of(AppendEntries)
    assert {message.prev_index for message in first} == {2}
    output = deliver(s1, AppendEntriesReply(3, 0, 4, False, 2, 1, None))
    drain(s1)
    [message] = output.of(AppendEntries)
    assert [entry.term for entry in message.entries] == [1, 2, 4]
