"""The Raft scenarios of MIT 6.5840's lab 3, on a simulated cluster.

The simulator checks the safety properties of Figure 3 after every event, so each test also fails
if one of those is violated. Sections and figures refer to the Raft paper.
"""

from __future__ import annotations

import random

import pytest

from kvtop.workload.raft.types import AppendEntries
from tests.workload.raft.lab import ELECTION, Lab

# --- lab 3A: leader election ---


def test_a_leader_is_elected_and_keeps_its_term() -> None:
    """Section 5.2."""
    lab = Lab(3)
    term = lab.wait_for_leader().raft.term
    assert term >= 1
    lab.run(5 * ELECTION)
    assert lab.wait_for_leader().raft.term == term, "the term changed without a failure"


def test_a_new_leader_is_elected_whenever_a_majority_is_connected() -> None:
    """Section 5.2."""
    lab = Lab(3)
    lab.form()
    first = lab.wait_for_leader().id
    lab.disconnect(first)
    second = lab.wait_for_leader()
    assert second.id != first
    term = second.raft.term
    lab.connect(first)
    assert lab.wait_for_leader().raft.term == term, "the old leader disturbed the new one"
    lab.disconnect(second.id, (second.id + 1) % 3)
    lab.run(2 * ELECTION)
    assert lab.connected_leader() is None
    lab.connect((second.id + 1) % 3)
    lab.wait_for_leader()
    lab.connect(second.id)
    lab.wait_for_leader()


def test_seven_nodes_elect_a_leader_while_any_three_are_isolated() -> None:
    """Section 5.2."""
    lab = Lab(7)
    rng = random.Random(3)
    lab.form()
    for _ in range(10):
        isolated = rng.sample(lab.ids, 3)
        lab.disconnect(*isolated)
        lab.wait_for_leader()
        lab.connect(*isolated)
    lab.wait_for_leader()


# --- lab 3B: log replication ---


def test_commands_are_applied_on_all_nodes() -> None:
    """Section 5.3."""
    lab = Lab(3)
    for _ in range(3):
        lab.commit(3)


def test_each_command_is_sent_to_each_follower_once() -> None:
    lab = Lab(3)
    lab.commit(3)
    sent: list[bytes] = []

    def count(message: object) -> None:
        if isinstance(message, AppendEntries):
            sent.extend(entry.data for entry in message.entries)

    lab._on_message.append(count)
    commands = [lab.commit(3) for _ in range(10)]
    assert sorted(sent) == sorted(commands * 2)


def test_commits_stop_when_the_last_follower_fails() -> None:
    """Section 5.5."""
    lab = Lab(3)
    lab.commit(3)
    leader = lab.wait_for_leader()
    lab.disconnect((leader.id + 1) % 3)
    lab.commit(2)
    lab.disconnect((leader.id + 2) % 3)
    [command] = lab.propose(leader)
    lab.run(2 * ELECTION)
    assert lab.nodes_that_applied(command) == []


def test_commits_stop_after_two_of_three_leaders_fail() -> None:
    """Section 5.3."""
    lab = Lab(3)
    lab.commit(3)
    first = lab.wait_for_leader()
    lab.disconnect(first.id)
    lab.commit(2)
    second = lab.wait_for_leader()
    lab.disconnect(second.id)
    [command] = lab.propose(second)
    lab.run(2 * ELECTION)
    assert lab.nodes_that_applied(command) == []


def test_a_reconnected_follower_catches_up() -> None:
    """Section 5.5."""
    lab = Lab(3)
    lab.commit(3)
    isolated = (lab.wait_for_leader().id + 1) % 3
    lab.disconnect(isolated)
    commands = [lab.commit(2) for _ in range(4)]
    lab.connect(isolated)
    lab.commit(3)
    assert all(lab.nodes_that_applied(command) == [0, 1, 2] for command in commands)


def test_nothing_is_committed_without_a_majority() -> None:
    """Section 5.3."""
    lab = Lab(5)
    lab.commit(5)
    leader = lab.wait_for_leader()
    isolated = [(leader.id + step) % 5 for step in (1, 2, 3)]
    lab.disconnect(*isolated)
    [command] = lab.propose(leader)
    lab.run(2 * ELECTION)
    assert lab.nodes_that_applied(command) == []
    lab.connect(*isolated)
    lab.commit(5)


def test_concurrent_proposals_are_all_committed() -> None:
    lab = Lab(3)
    leader = lab.wait_for_leader()
    commands = [command for _ in range(20) for command in lab.propose(leader)]
    assert lab.wait_until_applied(commands[-1], 3)
    assert all(lab.nodes_that_applied(command) == [0, 1, 2] for command in commands)


def test_a_partitioned_leader_rejoins_and_loses_its_uncommitted_entries() -> None:
    """Section 5.3."""
    lab = Lab(3)
    lab.commit(3)
    first = lab.wait_for_leader()
    lab.disconnect(first.id)
    lost = lab.propose(first, 3)
    kept = lab.commit(2)
    second = lab.wait_for_leader()
    lab.disconnect(second.id)
    lab.connect(first.id)
    lab.commit(2)
    lab.connect(second.id)
    lab.commit(3)
    assert lab.nodes_that_applied(kept) == [0, 1, 2]
    assert not any(lab.nodes_that_applied(command) for command in lost)


def test_a_leader_backs_up_quickly_over_incorrect_follower_logs() -> None:
    """Section 5.3, the optimization that skips a term per rejection."""
    lab = Lab(5)
    lab.commit(5)
    first = lab.wait_for_leader()
    others = [(first.id + step) % 5 for step in range(2, 5)]
    companion = (first.id + 1) % 5
    lab.disconnect(*others)
    lab.propose(first, 50)
    lab.run(ELECTION // 4)
    lab.disconnect(first.id, companion)
    lab.connect(*others)
    for _ in range(10):
        lab.commit(3)
    second = lab.wait_for_leader()
    spare = next(id for id in others if id != second.id)
    lab.disconnect(spare)
    lab.propose(second, 50)
    lab.run(ELECTION // 4)
    lab.disconnect(*lab.ids)
    lab.connect(first.id, companion, spare)
    for _ in range(10):
        lab.commit(3)
    before = lab.network.sent["AppendEntriesReply"]
    lab.connect(*lab.ids)
    lab.commit(5)
    assert lab.network.sent["AppendEntriesReply"] - before < 40


def test_message_counts_stay_low() -> None:
    lab = Lab(3)
    leader = lab.wait_for_leader()
    lab.run(ELECTION)
    assert lab.network.sent.total() < 6 * 4 * 100, "too many messages while electing"
    before = lab.network.sent.total()
    for _ in range(10):
        lab.propose(leader)
        lab.run(100)
    lab.run(ELECTION // 4)
    assert lab.network.sent.total() - before < (10 + 1 + 3) * 3 * 4
    before = lab.network.sent.total()
    lab.run(ELECTION)
    assert lab.network.sent.total() - before <= 100 // 2 * 2 * 2, "too many messages while idle"


# --- lab 3C: persistence ---


def test_the_cluster_keeps_committing_across_restarts() -> None:
    """Figure 2, persistent state."""
    lab = Lab(3)
    lab.commit(3)
    lab.restart(0, 1, 2)
    lab.commit(3)
    leader = lab.wait_for_leader()
    lab.restart(leader.id)
    lab.commit(3)
    isolated = (lab.wait_for_leader().id + 1) % 3
    lab.disconnect(isolated)
    lab.commit(2)
    lab.connect(isolated)
    lab.restart(isolated)
    lab.commit(3)


def test_a_restarted_majority_keeps_committing() -> None:
    """Figure 2, persistent state."""
    lab = Lab(5)
    for _ in range(3):
        lab.commit(5)
        leader = lab.wait_for_leader().id
        lab.disconnect((leader + 1) % 5, (leader + 2) % 5)
        lab.commit(3)
        lab.disconnect(*lab.ids)
        lab.restart((leader + 1) % 5, (leader + 2) % 5, leader)
        lab.connect((leader + 1) % 5, (leader + 2) % 5, leader)
        lab.commit(3)
        lab.connect(*lab.ids)
    lab.commit(5)


def test_a_restarted_leader_passes_committed_entries_to_a_node_that_missed_them() -> None:
    """Section 5.4.1."""
    lab = Lab(3)
    lab.commit(3)
    leader = lab.wait_for_leader().id
    follower, last = (leader + 1) % 3, (leader + 2) % 3
    lab.disconnect(last)
    lab.commit(2)
    lab.nodes[leader].crash()
    lab.nodes[follower].crash()
    lab.connect(last)
    lab.nodes[leader].start()
    lab.commit(2)
    lab.nodes[follower].start()
    lab.commit(3)


@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
def test_figure_8_leaders_that_crash_before_committing_lose_no_committed_entry(
    unreliable: bool,
) -> None:
    """Section 5.4.2."""
    lab = Lab(5, unreliable=unreliable, max_message_entries=1)
    rng = random.Random(8)
    for _ in range(60):
        leader = lab.leader
        if leader is not None:
            lab.propose(leader)
        lab.run(rng.choice((ELECTION // 2, rng.randrange(13_000))))
        if leader is not None and leader.up:
            leader.crash()
        while sum(node.up for node in lab.nodes) < 3:
            rng.choice([node for node in lab.nodes if not node.up]).start()
    for node in lab.nodes:
        if not node.up:
            node.start()
    lab.commit(5)


def test_commands_are_committed_on_an_unreliable_network() -> None:
    """Section 5.5."""
    lab = Lab(5, unreliable=True)
    for _ in range(20):
        lab.run_until(lambda: lab.leader is not None)
        leader = lab.leader
        assert leader is not None
        lab.propose(leader, 4)
        lab.commit(1)
    lab.network.quality.drop = 0
    lab.commit(5)


@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
def test_the_cluster_survives_churn(unreliable: bool) -> None:
    """Section 5.5: random crashes, restarts and partitions under load."""
    lab = Lab(5, unreliable=unreliable)
    rng = random.Random(5)
    for _ in range(40):
        node = rng.choice(lab.nodes)
        if not node.up:
            node.start()
        elif rng.random() < 0.3:
            node.crash()
        lab.connect(node.id)
        if rng.random() < 0.3:
            lab.disconnect(node.id)
        if lab.leader is not None:
            lab.propose(lab.leader)
        lab.run(rng.randrange(ELECTION // 2))
    lab.restart(*(node.id for node in lab.nodes if not node.up))
    lab.connect(*lab.ids)
    lab.commit(5)


# --- lab 3D: snapshots ---


def lab_with_snapshots(servers: int = 3, *, unreliable: bool = False) -> Lab:
    """Return a cluster that snapshots every 10 entries and compacts its whole log."""
    return Lab(servers, unreliable=unreliable, snapshot_every=10, keep_entries=0)


def commit_many(lab: Lab, count: int, expected: int) -> None:
    """Propose ``count`` commands and wait until ``expected`` nodes have applied the last."""
    for _ in range(count // 5):
        leader = lab.connected_leader()
        if leader is not None:
            lab.propose(leader, 4)
        lab.commit(expected)


def test_snapshots_keep_logs_short() -> None:
    """Section 7."""
    lab = lab_with_snapshots()
    commit_many(lab, 100, 3)
    lab.run(1_000_000)
    for node in lab.nodes:
        assert node.raft.log.snapshot_index >= 90
        assert len(node.disk.state.entries) < 20


@pytest.mark.parametrize("unreliable", [False, True], ids=["reliable", "unreliable"])
@pytest.mark.parametrize("fault", ["disconnect", "crash"])
def test_a_node_that_missed_compacted_entries_gets_a_snapshot(fault: str, unreliable: bool) -> None:
    """Section 7."""
    lab = lab_with_snapshots(unreliable=unreliable)
    lab.commit(3)
    for round_number in range(4):
        leader = lab.wait_for_leader().id
        victim = (leader + 1) % 3 if round_number % 2 else leader
        if fault == "disconnect":
            lab.disconnect(victim)
        else:
            lab.nodes[victim].crash()
        commit_many(lab, 50, 2)
        lab.wait_for_leader()
        if fault == "disconnect":
            lab.connect(victim)
        else:
            lab.nodes[victim].start()
        lab.commit(3)
    assert lab.network.sent["InstallSnapshot"] > 0


def test_all_nodes_recover_from_their_snapshots() -> None:
    """Section 7."""
    lab = lab_with_snapshots(5)
    for _ in range(3):
        commit_many(lab, 30, 5)
        lab.restart(*lab.ids)
        lab.commit(5)
    assert all(node.machine.applied > 90 for node in lab.nodes)


def test_a_snapshot_transfer_survives_a_restart_of_the_receiver() -> None:
    """Figure 13."""
    lab = lab_with_snapshots()
    lab.commit(3)
    isolated = (lab.wait_for_leader().id + 1) % 3
    lab.disconnect(isolated)
    commit_many(lab, 200, 2)
    lab.connect(isolated)
    assert lab.run_until(lambda: lab.network.sent["InstallSnapshotReply"] >= 1)
    lab.restart(isolated)
    lab.commit(3)
