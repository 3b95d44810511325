"""Tests that brief incidents, which averages hide, keep a cluster from being called healthy."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.cluster.node_figures import figures_by_node
from kvtop.model.events import KernelState, Precision, Role, ThreadInterval, ThreadObservations
from kvtop.report.tables.nodes import node_figure_table
from tests.factories.server import ORDERS, SECONDS, served
from tests.factories.watched_cluster import LATE_PINGS, PID, Watched


@pytest.fixture
def cluster() -> Watched:
    return Watched()


def wait_in_sync(cluster: Watched, seconds: float) -> None:
    """Let one second pass, of which the kernel sees n0 spend some in syncs."""
    cluster.run(1)
    times = cluster.now - 1, cluster.now, seconds
    wait = ThreadInterval(PID, PID, *times, KernelState.SYNC, Precision.TRACED)
    cluster.state.apply(ThreadObservations(cluster.now, (wait,)))


def test_a_stall_is_remembered_for_the_window(cluster: Watched) -> None:
    cluster.stall("n1", 0.8)

    assert cluster.headline_after(25) == "The disk of the leader n1 stalled for 800 ms"
    assert cluster.headline_after(10).startswith("Healthy")


def test_a_shorter_stall_is_stated_in_place_of_healthy(cluster: Watched) -> None:
    cluster.stall("n1", 0.3)

    assert cluster.headline_after() == (
        "90 commits/s. A test read takes 2 ms. The slowest sync took 300 ms"
    )


def test_a_long_sync_of_a_node_that_stood_still_is_not_the_disks(cluster: Watched) -> None:
    cluster.nodes["n1"].pings = (0.001, 0.7)

    cluster.stall("n1", 0.8)

    assert "disk" not in cluster.shown[0].headline


def test_the_kernels_parts_of_one_sync_are_one_stall(cluster: Watched) -> None:
    wait_in_sync(cluster, 1.0)
    wait_in_sync(cluster, 1.0)

    assert cluster.headline_after(1) == "The disk of the follower n0 stalled for 2 s"


def test_a_sum_of_short_syncs_is_no_stall(cluster: Watched) -> None:
    wait_in_sync(cluster, 0.8)

    assert cluster.headline_after(1).startswith("Healthy")


def test_an_election_is_told_with_the_stall_that_caused_it(cluster: Watched) -> None:
    cluster.elect_n2()
    cluster.run(4)
    cluster.stall("n1", 3.0)

    (finding,) = cluster.shown
    assert finding.headline.startswith("The disk of the old leader n1 stalled for 3 s; n2 elected")


def test_an_election_says_that_the_old_leader_answered_late(cluster: Watched) -> None:
    cluster.nodes["n1"].pings = LATE_PINGS
    cluster.run()
    cluster.elect_n2()
    cluster.run(1)
    cluster.nodes["n1"].pings = (0.001,) * 5
    cluster.run(5)

    assert cluster.shown[0].detail.startswith("Just before, 60% of the pings to n1 were late.")


def test_a_replaced_leader_that_still_claims_its_role_is_marked(cluster: Watched) -> None:
    cluster.elect_n2()
    cluster.nodes["n1"].status = {"role": Role.LEADER}
    cluster.run(3)

    nodes = list(cluster.state.cluster.nodes.values())
    table = node_figure_table(nodes, figures_by_node(cluster.state), links=())

    assert [row[1] for row in table.rows] == ["follower", "ex-leader", "leader"]


def test_a_node_whose_test_reads_fail_is_not_available(cluster: Watched) -> None:
    cluster.nodes["n2"].test_read = None

    assert cluster.headline_after() == (
        "Follower n2 fails its test reads; quorum holds with 2 of 3 nodes"
    )


def test_reads_that_fail_everywhere_do_not_prove_a_lost_quorum(cluster: Watched) -> None:
    for node in cluster.nodes.values():
        node.test_read = None

    assert cluster.headline_after() == "Follower n0 fails its test reads"


def test_a_read_that_an_election_has_failed_is_not_the_nodes_fault(cluster: Watched) -> None:
    cluster.elect_n2()
    cluster.nodes["n0"].test_read = None

    assert cluster.headline_after(1).startswith("n2 elected")


def test_a_node_that_counts_an_election_late_still_fails_its_reads(cluster: Watched) -> None:
    cluster.elect_n2()
    cluster.nodes["n0"].test_read = None
    cluster.nodes["n0"].status["leader_changes"] = 1
    cluster.run(5)

    cluster.nodes["n0"].status["leader_changes"] = 2

    assert "n0 fails its test reads" in cluster.headline_after(1)


def test_failed_requests_are_counted_in_place_of_healthy(cluster: Watched) -> None:
    cluster.nodes["n2"].failed = 3

    assert cluster.headline_after(4) == "90 commits/s. A test read takes 2 ms. 12 requests failed"


def test_slow_traced_requests_are_not_healthy(cluster: Watched) -> None:
    for event in served([replace(ORDERS, name="POST /kv")], start=cluster.now - SECONDS):
        cluster.state.apply(event)

    assert "POST /kv takes" in cluster.shown[0].headline
    assert "Healthy" not in cluster.shown[0].headline


def test_an_estimate_that_the_test_read_contradicts_is_not_given(cluster: Watched) -> None:
    for node in cluster.nodes.values():
        node.pending, node.test_read = 120, 0.4

    assert cluster.headline_after().startswith("A test read takes 400 ms")


def test_a_node_that_gets_much_cpu_time_is_busy_and_not_short(cluster: Watched) -> None:
    cluster.cores, cluster.run_queue, cluster.nodes["n0"].pings = 1.5, 2.0, LATE_PINGS
    cluster.slow_writes()

    assert cluster.headline_after() == "Writes take about 200 ms; meanwhile n0 is busy"


def test_nodes_that_are_about_equally_busy_are_all_named(cluster: Watched) -> None:
    cluster.cores = 0.45
    cluster.slow_writes()
    for second in range(10):
        cluster.nodes["n1"].status = {"cpu_seconds": 0.39 * second}
        cluster.run(1)

    assert cluster.shown[0].headline == "Writes take about 200 ms; meanwhile n0 and n1 are busy"


def test_a_busy_node_of_a_quick_cluster_is_no_finding(cluster: Watched) -> None:
    cluster.cores = 0.6

    assert cluster.headline_after().startswith("Healthy")


def test_packet_loss_explains_late_pings(cluster: Watched) -> None:
    cluster.retransmits, cluster.nodes["n1"].pings = 50, LATE_PINGS
    cluster.slow_writes()
    cluster.run()

    assert [finding.rule_id for finding in cluster.shown] == ["packet-loss"]


def test_retransmissions_that_delay_nobody_are_no_finding(cluster: Watched) -> None:
    cluster.retransmits = 50

    assert cluster.headline_after().startswith("Healthy")


def test_a_cluster_whose_requests_nothing_times_is_not_called_healthy(cluster: Watched) -> None:
    cluster.state.cluster.probes.clear()

    assert cluster.shown[0].headline == "90 commits/s; request latency is unknown"


def test_a_cluster_that_has_become_much_slower_is_not_healthy(cluster: Watched) -> None:
    for node in cluster.nodes.values():
        node.test_read = 0.03

    assert cluster.headline_after().endswith("p75 has risen from 2 ms to 30 ms")


def test_a_cluster_that_always_took_that_long_is_healthy(cluster: Watched) -> None:
    cluster.state.cluster.probes.clear()
    for node in cluster.nodes.values():
        node.test_read = 0.03

    assert cluster.headline_after(20).startswith("Healthy")


def test_the_poll_in_which_a_disk_slowed_does_not_lower_its_figure(cluster: Watched) -> None:
    for seconds in 0.03, 0.05:
        cluster.nodes["n2"].sync = seconds
        cluster.run(1)

    assert cluster.shown[0].node_problems[0].fdatasync_seconds == pytest.approx(0.05)


def test_a_restart_does_not_erase_failed_requests() -> None:
    cluster = Watched()
    cluster.nodes["n2"].status = {"failed_requests": 2}
    cluster.run(1)
    cluster.nodes["n2"].status = {}
    assert "2 requests failed" in cluster.headline_after()


def test_the_quick_writes_of_two_nodes_do_not_hide_the_slow_ones_of_the_third() -> None:
    cluster = Watched()
    cluster.nodes["n2"].writes = 1
    for second in range(10):
        for name, seconds in ("n0", 0.06), ("n1", 0.06), ("n2", 0.8):
            cluster.nodes[name].status = {"write_seconds": seconds * second}
        cluster.run(1)
    headline = cluster.shown[0].headline
    assert "Healthy" not in headline and "800 ms" in headline
