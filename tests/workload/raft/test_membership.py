"""Single-server membership changes and learners (dissertation, chapter 4)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.raft.membership import decode_configuration, encode_configuration
from kvtop.workload.raft.types import (
    AppendEntries,
    ChangeKind,
    ChangeRefused,
    ConfigChange,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    RaftRole,
    TimeoutNow,
)
from tests.workload.raft.harness import (
    acks,
    deliver,
    drain,
    elect,
    make_leader,
    make_node,
    role_of,
    time_out,
)

ids = st.frozensets(st.integers(0, 2**32 - 1), max_size=9)
ADD_VOTER_3 = ConfigChange(ChangeKind.ADD_VOTER, 3)


def config_entry(index: int, term: int, voters: set[int]) -> Entry:
    """Return a log entry that holds a configuration with these voters."""
    config = Configuration(frozenset(voters))
    return Entry(index, term, EntryKind.CONFIG, encode_configuration(config))


@given(ids, ids, ids)
def test_configuration_encoding_round_trips(
    voters: frozenset[int], learners: frozenset[int], removed: frozenset[int]
) -> None:
    config = Configuration(voters, learners, removed - voters - learners)
    assert decode_configuration(encode_configuration(config)) == config


@given(st.binary(max_size=40))
def test_arbitrary_bytes_decode_to_a_configuration_or_raise_value_error(data: bytes) -> None:
    try:
        config = decode_configuration(data)
    except ValueError:
        return
    assert len(config.voters) + len(config.learners) <= len(data)


def test_a_configuration_takes_effect_when_it_is_appended() -> None:
    """Section 4.1."""
    raft = make_leader(commit=True)
    index = raft.propose_config(ADD_VOTER_3)
    assert raft.configuration.voters == {0, 1, 2, 3}
    drain(raft)
    deliver(raft, *acks(raft, index, 1))
    assert raft.log.committed == index - 1, "two of four are no majority"
    deliver(raft, *acks(raft, index, 3))
    assert raft.log.committed == index


def test_truncating_a_configuration_entry_restores_the_previous_one() -> None:
    """Section 4.1."""
    raft = make_node(term=1)
    deliver(raft, AppendEntries(1, 0, 1, 0, 0, (config_entry(1, 1, {0, 1, 2, 3}),), 0))
    assert raft.configuration.voters == {0, 1, 2, 3}
    noop = Entry(1, 2, EntryKind.NOOP, b"")
    deliver(raft, AppendEntries(2, 0, 2, 0, 0, (noop,), 0))
    assert raft.configuration.voters == {0, 1, 2}


def test_only_one_change_may_be_uncommitted() -> None:
    """Section 4.1."""
    raft = make_leader(commit=True)
    raft.propose_config(ADD_VOTER_3)
    with pytest.raises(ChangeRefused, match="not committed"):
        raft.propose_config(ConfigChange(ChangeKind.ADD_VOTER, 4))


def test_a_leader_commits_an_entry_of_its_term_before_any_change() -> None:
    with pytest.raises(ChangeRefused, match="of its term"):
        make_leader([1]).propose_config(ADD_VOTER_3)


@pytest.mark.parametrize(
    "change", [ConfigChange(ChangeKind.ADD_VOTER, 1), ConfigChange(ChangeKind.REMOVE, 9)]
)
def test_a_change_without_effect_is_refused(change: ConfigChange) -> None:
    with pytest.raises(ChangeRefused):
        make_leader(commit=True).propose_config(change)


def test_the_last_voter_cannot_be_removed() -> None:
    raft = make_leader(voters=(0,), commit=True)
    with pytest.raises(ChangeRefused, match="last voter"):
        raft.propose_config(ConfigChange(ChangeKind.REMOVE, 0))


def test_a_learner_receives_entries_but_neither_counts_nor_campaigns() -> None:
    """Section 4.2.1."""
    raft = make_leader(commit=True)
    index = raft.propose_config(ConfigChange(ChangeKind.ADD_LEARNER, 3))
    assert 3 in {message.receiver for message in drain(raft).of(AppendEntries)}
    deliver(raft, *acks(raft, index, 3))
    assert raft.log.committed == index - 1
    learner = make_node(id=3, learners=(3,))
    time_out(learner)
    assert role_of(learner) is RaftRole.FOLLOWER
    deliver(learner, TimeoutNow(0, 3, 0))
    assert role_of(learner) is RaftRole.FOLLOWER


def test_a_lost_probe_to_a_new_member_is_resent() -> None:
    raft = make_leader(commit=True)
    raft.propose_config(ADD_VOTER_3)
    assert [message.receiver for message in drain(raft).of(AppendEntries)].count(3) == 1
    for _ in range(3 * raft.settings.heartbeat_ticks):
        raft.tick()
        drain(raft)
    again = deliver(raft, HeartbeatReply(3, 0, raft.term)).of(AppendEntries)
    assert [message.receiver for message in again] == [3]


def test_a_removed_peer_gets_no_entries_and_does_not_count() -> None:
    raft = make_leader(commit=True)
    index = raft.propose_config(ConfigChange(ChangeKind.REMOVE, 2))
    assert {message.receiver for message in drain(raft).of(AppendEntries)} == {1}
    deliver(raft, *acks(raft, index, 2))
    assert raft.log.committed == index - 1
    deliver(raft, *acks(raft, index, 1))
    assert raft.log.committed == index


def test_a_removed_leader_steps_down_once_its_removal_is_committed() -> None:
    """Section 4.2.2."""
    raft = make_leader(commit=True)
    index = raft.propose_config(ConfigChange(ChangeKind.REMOVE, 0))
    drain(raft)
    deliver(raft, *acks(raft, index, 1))
    assert role_of(raft) is RaftRole.LEADER, "it does not count itself any more"
    output = deliver(raft, *acks(raft, index, 2))
    assert role_of(raft) is RaftRole.FOLLOWER
    assert {message.commit for message in output.of(Heartbeat)} == {index}
    assert time_out(raft).messages == []


def test_a_node_campaigns_until_its_own_removal_is_committed() -> None:
    """Section 4.2.2. It may have the longest log, and then nobody else can be elected."""
    raft = make_node(term=1)
    deliver(raft, AppendEntries(1, 0, 1, 0, 0, (config_entry(1, 1, {1, 2}),), 0))
    assert {message.receiver for message in time_out(raft).of(PreVote)} == {1, 2}
    raft = make_node(term=1)
    deliver(raft, AppendEntries(1, 0, 1, 0, 0, (config_entry(1, 1, {1, 2}),), 1))
    assert time_out(raft).messages == []


def test_a_joining_node_does_not_campaign_before_it_is_added() -> None:
    raft = make_node(id=3, voters=())
    assert time_out(raft).messages == []
    deliver(raft, AppendEntries(0, 3, 1, 0, 0, (config_entry(1, 1, {0, 1, 2, 3}),), 1))
    assert raft.configuration.voters == {0, 1, 2, 3}


def test_the_first_entry_tells_a_joining_node_the_members() -> None:
    first_append = elect(make_node(), 1, 2).of(AppendEntries)[0]
    joiner = make_node(id=first_append.receiver, voters=())

    deliver(joiner, first_append)

    assert joiner.configuration.voters == {0, 1, 2}


def test_a_forced_new_cluster_commits_the_survivors_log() -> None:
    raft = make_node([1, 1, 2], term=2)
    raft.forget_other_members()
    committed = time_out(raft).committed
    assert role_of(raft) is RaftRole.LEADER
    assert raft.configuration.voters == {0}
    assert [entry.index for entry in committed] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("kind", [ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER])
def test_a_removed_id_is_refused(kind: ChangeKind) -> None:
    raft = make_leader([1, 1], commit=True, voters=range(4))
    removal = raft.propose_config(ConfigChange(ChangeKind.REMOVE, 3))
    deliver(raft, *acks(raft, removal, 1, 2))

    with pytest.raises(ChangeRefused, match="new number"):
        raft.propose_config(ConfigChange(kind, 3))


def test_members_that_an_older_configuration_lists_twice_are_not_removed() -> None:
    written_by_3_3 = bytes.fromhex("0200 0000 00000000 01000000 00000000 01000000")

    assert decode_configuration(written_by_3_3) == Configuration(frozenset((0, 1)))
