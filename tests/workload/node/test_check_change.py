"""Membership changes that Raft allows, but that a leader refuses to protect availability."""

from __future__ import annotations

import pytest

from kvtop.workload.node.service import MAX_MISSING_ENTRIES, check_change
from kvtop.workload.raft.core import Raft
from kvtop.workload.raft.types import (
    ChangeKind,
    ChangeRefused,
    ConfigChange,
    HeartbeatReply,
    NotLeader,
)
from tests.workload.raft.harness import acks, deliver, drain, make_leader

KNOWN_NODES = range(5)


def leader_with_responsive(*peers: int, learner: int | None = None) -> Raft:
    """Return node 0 as the leader of voters 0 to 2, after only ``peers`` have kept responding."""
    raft = make_leader(commit=True)
    if learner is not None:
        raft.propose_config(ConfigChange(ChangeKind.ADD_LEARNER, learner))
        drain(raft)
        deliver(raft, *acks(raft, raft.log.last_index, 1, 2))
    for _ in range(3 * raft.settings.election_ticks):
        deliver(raft, *(HeartbeatReply(peer, 0, raft.term) for peer in peers))
        raft.tick()
    drain(raft)
    return raft


def leader_with_caught_up_learner() -> Raft:
    """Return a leader whose peers all respond, and whose learner 3 has the whole log."""
    raft = leader_with_responsive(1, 2, 3, learner=3)
    for _ in range(2):  # The first acknowledgment makes the leader append one more entry.
        deliver(raft, *acks(raft, raft.log.last_index, 3))
    return raft


def refusal(raft: Raft, kind: ChangeKind, node: int) -> str:
    """Return why the change is refused, or "" if it is allowed."""
    try:
        check_change(ConfigChange(kind, node), raft, KNOWN_NODES)
    except ChangeRefused as error:
        return str(error)
    return ""


@pytest.mark.parametrize("node", [0, 1])
def test_a_removal_that_leaves_no_responsive_majority_is_refused(node: int) -> None:
    assert refusal(leader_with_responsive(1), ChangeKind.REMOVE, node) == (
        "no majority would be left: no response from node2; start or remove it first"
    )


def test_an_unresponsive_node_can_be_removed() -> None:
    assert not refusal(leader_with_responsive(1), ChangeKind.REMOVE, 2)


def test_a_node_of_a_healthy_cluster_can_be_removed() -> None:
    assert not refusal(leader_with_responsive(1, 2), ChangeKind.REMOVE, 1)


def test_a_learner_can_be_added_while_a_voter_is_unresponsive() -> None:
    assert not refusal(leader_with_responsive(1), ChangeKind.ADD_LEARNER, 3)


def test_a_voter_cannot_be_added_as_a_learner() -> None:
    assert "already a voter" in refusal(leader_with_responsive(1), ChangeKind.ADD_LEARNER, 1)


def test_a_promotion_needs_all_voters_to_be_responsive() -> None:
    assert refusal(leader_with_responsive(1, learner=3), ChangeKind.ADD_VOTER, 3) == (
        "no response from node2, node3; start or remove it first"
    )


def test_a_learner_with_an_empty_log_is_not_promoted() -> None:
    raft = leader_with_responsive(1, 2, 3, learner=3)

    assert refusal(raft, ChangeKind.ADD_VOTER, 3) == (
        f"node 3 must catch up: it lacks {raft.log.committed} entries"
    )


def test_a_learner_that_has_caught_up_can_be_promoted() -> None:
    assert not refusal(leader_with_caught_up_learner(), ChangeKind.ADD_VOTER, 3)


def test_a_learner_that_has_fallen_behind_is_not_promoted() -> None:
    raft = leader_with_caught_up_learner()
    raft.propose([b""] * (MAX_MISSING_ENTRIES + 1))
    drain(raft)
    deliver(raft, *acks(raft, raft.log.last_index, 1, 2))

    assert f"lacks {MAX_MISSING_ENTRIES + 1} entries" in refusal(raft, ChangeKind.ADD_VOTER, 3)


def test_a_node_must_be_a_learner_before_it_becomes_a_voter() -> None:
    raft = leader_with_responsive(1, 2)

    assert refusal(raft, ChangeKind.ADD_VOTER, 4) == "node 4 is not a member yet: add it first"


@pytest.mark.parametrize("kind", [ChangeKind.ADD_LEARNER, ChangeKind.ADD_VOTER])
def test_a_node_with_an_unknown_address_is_not_added(kind: ChangeKind) -> None:
    assert "node 9 is not known here" in refusal(leader_with_responsive(1, 2), kind, 9)


def test_a_leader_that_was_just_elected_has_the_client_retry() -> None:
    with pytest.raises(NotLeader):
        refusal(make_leader(), ChangeKind.ADD_LEARNER, 3)
