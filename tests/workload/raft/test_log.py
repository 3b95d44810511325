"""The in-memory log and quorum arithmetic, checked against simple models."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.raft.log import LogCorrupted, RaftLog
from kvtop.workload.raft.membership import has_quorum, quorum_index
from kvtop.workload.raft.types import AppendEntries, Heartbeat, SnapshotMeta
from tests.workload.raft.harness import append_entries, deliver, entries, make_node, terms_of

terms = st.lists(st.integers(1, 5), max_size=12).map(sorted)


@given(st.data(), terms, terms)
def test_messages_in_any_order_leave_a_prefix_of_the_leaders_log(
    data: st.DataObject, follower_terms: list[int], leader_terms: list[int]
) -> None:
    """Raft paper, section 5.3: the Log Matching property."""
    common = 0
    while follower_terms[common : common + 1] == leader_terms[common : common + 1] != []:
        common += 1
    # Without a common past equal (index, term) could mean different entries: cut the follower.
    conflicting = [
        index
        for index in range(common, min(len(follower_terms), len(leader_terms)))
        if follower_terms[index] == leader_terms[index]
    ]
    follower_terms = follower_terms[: min(conflicting, default=len(follower_terms))]
    raft = make_node(follower_terms, term=9)
    messages: list[AppendEntries] = []
    for _ in range(data.draw(st.integers(1, 8))):
        first = data.draw(st.integers(0, len(leader_terms)))
        last = data.draw(st.integers(first, len(leader_terms)))
        prev = (first, leader_terms[first - 1] if first else 0)
        messages.append(append_entries(raft, prev, leader_terms[first:last]))
    matched = common
    for message in messages:
        accepted = message.prev_index <= matched
        deliver(raft, message)
        if accepted:
            matched = max(matched, message.prev_index + len(message.entries))
        assert terms_of(raft)[:matched] == leader_terms[:matched]
        if matched == common:
            assert terms_of(raft) == follower_terms, "cut without a conflict"


def test_a_conflict_with_a_committed_entry_stops_the_node() -> None:
    follower = make_node([1, 1], term=2)
    deliver(follower, Heartbeat(1, 0, 2, 2))
    with pytest.raises(LogCorrupted):
        follower.step(append_entries(follower, (0, 0), [2]))


@given(terms, st.integers(0, 12), st.integers(0, 6))
def test_searches_by_term_agree_with_a_scan(log_terms: list[int], start: int, term: int) -> None:
    cut = min(start, len(log_terms))
    base = log_terms[cut - 1] if cut else 0
    log = RaftLog(cut, base, entries(log_terms[cut:], cut + 1))
    rest = list(enumerate(log_terms[cut:], cut + 1))
    assert log.first_index_of_term(term) == next(
        (index for index, entry_term in rest if entry_term >= term), len(log_terms) + 1
    )
    assert log.last_index_of_term(term) == max(
        (index for index, entry_term in rest if entry_term <= term), default=cut
    )


def test_restoring_a_snapshot_discards_the_log() -> None:
    raft = make_node([1, 1, 1], term=1)
    raft.log.restore(SnapshotMeta(7, 2, raft.configuration))
    assert (raft.log.last_index, raft.log.last_term, raft.log.committed) == (7, 2, 7)
    assert raft.log.take_unstable() == (None, ())


@given(st.lists(st.integers(0, 9), min_size=1, max_size=7))
def test_quorum_index_is_the_highest_index_on_a_majority(matches: list[int]) -> None:
    voters = range(len(matches))
    index = quorum_index(voters, matches.__getitem__)
    assert has_quorum(voters, [v for v in voters if matches[v] >= index])
    assert not has_quorum(voters, [v for v in voters if matches[v] > index])


def test_an_empty_configuration_has_no_quorum() -> None:
    assert quorum_index((), lambda node: 9) == 0
    assert not has_quorum((), ())
