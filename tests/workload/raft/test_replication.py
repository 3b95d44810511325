"""Pipelining, flow control, retransmission and durability (dissertation, section 10.2)."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.workload.raft.core import Settings
from kvtop.workload.raft.progress import ProgressState
from kvtop.workload.raft.types import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    Vote,
)
from tests.workload.raft.harness import (
    Output,
    acks,
    append_entries,
    deliver,
    drain,
    entries,
    make_leader,
    make_node,
    tick,
)


def indexes_sent_to_node_1(output: Output) -> list[list[int]]:
    """Return the entry indexes of each AppendEntries message to node 1."""
    return [
        [entry.index for entry in message.entries]
        for message in output.of(AppendEntries)
        if message.receiver == 1
    ]


# --- batching and flow control ---


def test_entries_are_pipelined() -> None:
    raft = make_leader(commit=True)
    for _ in range(3):
        raft.propose(b"x")
        sent = indexes_sent_to_node_1(drain(raft))
    assert sent == [[4]]
    assert raft.peers[1].inflight == 3


def test_proposals_between_two_readys_are_batched() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    raft.propose([b"y", b"z"])
    assert indexes_sent_to_node_1(drain(raft)) == [[2, 3, 4]]


def test_new_entries_go_to_the_thrifty_quorum_first_and_to_the_rest_on_a_tick() -> None:
    def receivers() -> set[int]:
        raft.propose(b"x")
        return {message.receiver for message in drain(raft).of(AppendEntries)}

    raft = make_leader(commit=True)
    assert receivers() == {1}
    raft.tick()
    assert receivers() == {1, 2}
    deliver(raft, *acks(raft, raft.log.last_index, 2))  # Node 1 does not answer.
    assert receivers() == {2}
    # An idle tick, when all have everything, is no reason to choose others.
    for sender in (2, 1):
        deliver(raft, *acks(raft, raft.log.last_index, sender))
        raft.tick()
        drain(raft)
    assert receivers() == {2}


def test_inflight_messages_are_limited() -> None:
    settings = Settings(0, max_inflight_messages=2, max_message_entries=1)
    raft = make_leader(commit=True, settings=settings)
    raft.propose([b"x"] * 5)
    assert indexes_sent_to_node_1(drain(raft)) == [[2], [3]]
    assert indexes_sent_to_node_1(deliver(raft, *acks(raft, 2, 1))) == [[4]]
    assert indexes_sent_to_node_1(deliver(raft, *acks(raft, 4, 1))) == [[5], [6]]


def test_inflight_bytes_are_limited() -> None:
    settings = Settings(0, max_inflight_bytes=250, max_message_bytes=100)
    raft = make_leader(commit=True, settings=settings)
    raft.propose([bytes(100)] * 6)
    assert indexes_sent_to_node_1(drain(raft)) == [[2], [3], [4]]
    assert raft.peers[1].inflight_bytes == 300
    assert indexes_sent_to_node_1(deliver(raft, *acks(raft, 3, 1))) == [[5], [6]]


def test_an_entry_larger_than_the_message_limit_is_sent_alone() -> None:
    raft = make_leader(commit=True, settings=Settings(0, max_message_bytes=10))
    raft.propose([bytes(100), b"x", b"y"])
    assert indexes_sent_to_node_1(drain(raft)) == [[2], [3, 4]]


def test_a_probed_peer_gets_one_message_until_it_replies() -> None:
    raft = make_leader([1, 1])
    raft.propose(b"x")
    assert indexes_sent_to_node_1(drain(raft)) == []
    assert indexes_sent_to_node_1(deliver(raft, *acks(raft, 3, 1))) == [[4]]
    assert raft.peers[1].state is ProgressState.REPLICATE


def test_a_peer_that_makes_progress_is_not_probed() -> None:
    raft = make_leader(commit=True)
    deliver(raft, *acks(raft, 1, 2))
    for _ in range(20):
        raft.propose(b"x")
        drain(raft)
        for _ in range(raft.settings.heartbeat_ticks):
            raft.tick()
        output = deliver(
            raft, *acks(raft, raft.log.last_index, 1, 2), HeartbeatReply(1, 0, raft.term)
        )
        assert indexes_sent_to_node_1(output) == []


def test_an_idle_leader_sends_only_heartbeats() -> None:
    raft = make_leader(commit=True)
    deliver(raft, *acks(raft, 1, 2))
    sent = []
    for _ in range(5 * raft.settings.heartbeat_ticks):
        raft.tick()
        heartbeats = drain(raft).messages
        sent += (
            heartbeats
            + deliver(raft, *(HeartbeatReply(m.receiver, 0, 1) for m in heartbeats)).messages
        )
    assert [(type(message), message.receiver) for message in sent] == [
        (Heartbeat, 1),
        (Heartbeat, 2),
    ] * 5


def test_committed_entries_per_ready_are_limited() -> None:
    raft = make_node([1] * 10, term=1, settings=Settings(0, max_committed_per_ready=4))
    raft.step(Heartbeat(1, 0, 1, 10))
    sizes = []
    while (ready := raft.ready()) is not None:
        sizes.append(len(ready.committed))
    assert sizes == [4, 4, 2]


# --- lost and late messages ---


def test_an_unreachable_peer_is_probed_again() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    drain(raft)
    raft.report_unreachable(1)
    assert indexes_sent_to_node_1(drain(raft)) == [[2]]


def test_lost_entries_are_detected_by_heartbeats_and_resent() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    drain(raft)
    tick(raft, 3 * raft.settings.heartbeat_ticks)
    drain(raft)
    probe = deliver(raft, HeartbeatReply(1, 0, raft.term)).only(AppendEntries)
    assert (probe.prev_index, probe.entries) == (2, ())
    resent = deliver(raft, AppendEntriesReply(1, 0, raft.term, False, 2, 2, None))
    assert indexes_sent_to_node_1(resent) == [[2]]


def test_lost_entries_are_resent_under_a_constant_read_load() -> None:
    raft = make_leader()  # node 1 never got the first entry
    deliver(raft, *acks(raft, 1, 2))
    resent: list[list[int]] = []
    for context in range(3 * raft.settings.heartbeat_ticks):
        raft.tick()
        raft.read_index(context)
        heartbeat = drain(raft).of(Heartbeat)[-1]
        replies = (HeartbeatReply(node, 0, raft.term, heartbeat.context) for node in (1, 2))
        resent += indexes_sent_to_node_1(deliver(raft, *replies))
    assert [1] in resent


def test_late_and_duplicate_replies_are_ignored() -> None:
    raft = make_leader(commit=True)
    raft.propose([b"x"] * 3)
    drain(raft)
    deliver(raft, *acks(raft, 4, 1))
    late = AppendEntriesReply(1, 0, raft.term, False, 1, 1, None)
    assert indexes_sent_to_node_1(deliver(raft, late, late, *acks(raft, 2, 1))) == []
    assert (raft.peers[1].match, raft.peers[1].next) == (4, 5)


def test_a_heartbeat_never_commits_past_the_followers_match_index() -> None:
    raft = make_leader(commit=True)
    raft.propose([b"x"] * 3)
    drain(raft)
    deliver(raft, *acks(raft, 4, 1))
    tick(raft, raft.settings.heartbeat_ticks)
    heartbeats = {message.receiver: message.commit for message in drain(raft).of(Heartbeat)}
    assert (raft.log.committed, heartbeats) == (4, {1: 4, 2: 1})


# --- durability (section 10.2.1) ---


def test_a_leader_sends_entries_before_it_has_persisted_them() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    ready = raft.ready()
    assert ready.must_sync
    assert {type(message) for message in ready.messages} == {AppendEntries}
    assert ready.messages_after_sync == ()


def test_a_leader_counts_itself_only_for_entries_it_has_persisted() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    ready = raft.ready()
    assert ready is not None
    assert {type(message) for message in ready.messages} == {AppendEntries}
    raft.step(*acks(raft, 2, 1))
    assert raft.log.committed == 1
    raft.persisted(ready.number)
    assert raft.log.committed == 2


def test_a_quorum_of_followers_commits_without_the_leaders_disk() -> None:
    raft = make_leader(commit=True)
    raft.propose(b"x")
    drain(raft, sync=False)
    for reply in acks(raft, 2, 1, 2):
        raft.step(reply)
    output = drain(raft, sync=False)
    assert [entry.index for entry in output.committed] == [2]
    assert raft.log.persisted == 1


def test_one_sync_can_cover_several_readys() -> None:
    raft = make_leader(commit=True)
    numbers = []
    for _ in range(3):
        raft.propose(b"x")
        ready = raft.ready()
        assert ready is not None
        numbers.append(ready.number)
    raft.persisted(numbers[1])
    assert raft.log.persisted == 3
    raft.persisted(numbers[2])
    assert raft.log.persisted == 4


def test_a_completed_write_of_replaced_entries_does_not_count() -> None:
    raft = make_node(term=1)
    raft.step(append_entries(raft, (0, 0), [1, 1, 1]))
    first = raft.ready()
    raft.step(append_entries(raft, (1, 1), [2], term=2, sender=2))
    second = raft.ready()
    assert first is not None and second is not None
    assert (second.truncate_from, second.entries) == (2, entries([2], 2))
    raft.persisted(first.number)
    assert raft.log.persisted == 1
    raft.persisted(second.number)
    assert raft.log.persisted == 2


def test_no_message_reveals_a_term_that_is_not_yet_durable() -> None:
    raft = make_node(term=1)
    raft.step(Vote(1, 0, 5, 0, 0))
    raft.ready()
    raft.step(Heartbeat(1, 0, 5, 0))
    ready = raft.ready()
    assert ready is not None
    assert ready.messages == ()
    assert ready.messages_after_sync == (HeartbeatReply(0, 1, 5, 0),)


def test_heartbeat_replies_and_rejections_do_not_wait_for_the_disk() -> None:
    raft = make_node(term=1)
    raft.step(append_entries(raft, (0, 0), [1]))
    assert raft.ready() is not None
    raft.step(Heartbeat(1, 0, 1, 0, 5))
    ready = raft.ready()
    assert ready.messages == (HeartbeatReply(0, 1, 1, 5),)
    raft.step(append_entries(raft, (7, 1), [1]))
    rejected = raft.ready()
    assert [type(message) for message in rejected.messages] == [AppendEntriesReply]


def test_a_leader_can_be_set_to_hold_entries_back_until_its_heartbeat() -> None:
    raft = make_leader(commit=True)
    raft.change_settings(replace(raft.settings, replicates_at_once=False, heartbeat_ticks=4))
    raft.propose(b"x")
    sent = []
    for _ in range(4):
        sent.append(bool(drain(raft).of(AppendEntries)))
        tick(raft, 1)
    assert not any(sent) and drain(raft).of(AppendEntries)
