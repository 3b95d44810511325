"""Which changes of members a leader refuses, though Raft allows them."""

from __future__ import annotations

import pytest

from kvtop.workload.node.service import MAX_MISSING_ENTRIES, check_change
from kvtop.workload.raft.core import Raft
from kvtop.workload.raft.types import (
    AppendEntriesReply,
    ChangeKind,
    ChangeRefused,
    ConfigChange,
    HeartbeatReply,
)
from tests.workload.raft.harness import deliver, drain, make_leader

KNOWN = range(5)


def _leader(*answering: int, learner: int | None = None) -> Raft:
    """Node 0 leads 0, 1 and 2; of the others only these still answer."""
    raft = make_leader(voters=range(3))
    deliver(raft, *(AppendEntriesReply(n, 0, raft.term, True, raft.log.last_index) for n in (1, 2)))
    if learner is not None:
        raft.propose_config(ConfigChange(ChangeKind.ADD_LEARNER, learner))
        drain(raft)
        index = raft.log.last_index
        deliver(raft, *(AppendEntriesReply(n, 0, raft.term, True, index) for n in (1, 2)))
    for _ in range(3 * raft.settings.election_ticks):
        deliver(raft, *(HeartbeatReply(n, 0, raft.term) for n in answering))
        raft.tick()
    drain(raft)
    return raft


def _refusal(raft: Raft, kind: ChangeKind, node: int) -> str:
    try:
        check_change(ConfigChange(kind, node), raft, KNOWN)
    except ChangeRefused as refused:
        return str(refused)
    return ""


def test_a_majority_of_those_that_stay_must_answer() -> None:
    raft = _leader(1)
    refusal = _refusal(raft, ChangeKind.REMOVE, 1)
    assert refusal == ("no majority would be left: no answer from node2; start or remove it first")
    assert "no majority" in _refusal(raft, ChangeKind.REMOVE, 0)
    assert not _refusal(raft, ChangeKind.REMOVE, 2)
    assert not _refusal(raft, ChangeKind.ADD_LEARNER, 3)
    assert "has a vote already" in _refusal(raft, ChangeKind.ADD_LEARNER, 1)
    assert not _refusal(_leader(1, 2), ChangeKind.REMOVE, 1)


def test_a_voter_is_added_only_while_all_answer_and_with_its_data() -> None:
    raft = _leader(1, learner=3)
    assert _refusal(raft, ChangeKind.ADD_VOTER, 3) == (
        "no answer from node2, node3: start or remove it first"
    )
    raft = _leader(1, 2, 3, learner=3)
    assert _refusal(raft, ChangeKind.ADD_VOTER, 3) == (
        f"node 3 has yet to catch up: it lacks {raft.log.committed} entries"
    )
    for _ in range(2):  # the first answer brings an entry that says so
        deliver(raft, AppendEntriesReply(3, 0, raft.term, True, raft.log.last_index))
    assert not _refusal(raft, ChangeKind.ADD_VOTER, 3)
    raft.propose([b""] * (MAX_MISSING_ENTRIES + 1))
    drain(raft)
    deliver(raft, *(AppendEntriesReply(n, 0, raft.term, True, raft.log.last_index) for n in (1, 2)))
    assert "lacks 1001 entries" in _refusal(raft, ChangeKind.ADD_VOTER, 3)
    assert _refusal(raft, ChangeKind.ADD_VOTER, 4) == "node 4 is no member yet: add it first"


@pytest.mark.parametrize("kind", [ChangeKind.ADD_LEARNER, ChangeKind.ADD_VOTER])
def test_only_known_nodes_are_added(kind: ChangeKind) -> None:
    assert "node 9 is not known here" in _refusal(_leader(1, 2), kind, 9)
