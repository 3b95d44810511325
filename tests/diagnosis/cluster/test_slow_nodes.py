"""The headlines for a cluster that kvtop only watches."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.cluster.node_figures import figures_by_node
from kvtop.commands.watch.incidents import parse_condition
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.model.events import NodeState, Role
from kvtop.model.profile.scope import Scope, TimeRange
from tests.factories.server import ITEMS, SECONDS, served
from tests.factories.watched_cluster import LATE_PINGS, Watched


@pytest.fixture
def cluster() -> Watched:
    return Watched()


def test_a_healthy_cluster_has_its_rate_and_its_test_read(cluster: Watched) -> None:
    assert cluster.headline_after() == "Healthy: 90 commits/s. A test read takes 2 ms"


def test_two_slow_disks_have_their_cost_and_what_they_were_before(cluster: Watched) -> None:
    cluster.nodes["n0"].sync = cluster.nodes["n2"].sync = 0.125
    cluster.slow_writes()

    assert cluster.headline_after() == "Writes take about 200 ms: n0 and n2 have slow disks"
    assert "1 ms → 125 ms one fdatasync on n2" in cluster.shown[0].text


def test_a_slow_disk_that_nobody_waits_for_has_no_cost(cluster: Watched) -> None:
    cluster.nodes["n2"].sync = 0.125

    assert cluster.headline_after() == "The follower n2 has a slow disk"


def test_a_leaders_slow_disk_is_not_called_harmless(cluster: Watched) -> None:
    cluster.nodes["n1"].sync = 0.125
    cluster.run()

    assert "without this disk" not in cluster.shown[0].detail
    assert cluster.shown[0].recommendation.startswith("move the leadership")


@pytest.mark.parametrize(("seconds", "is_slow"), [(0.009, False), (0.011, True)])
def test_mildly_slow_syncs_are_a_slow_disk(cluster: Watched, seconds: float, is_slow: bool) -> None:
    cluster.nodes["n2"].sync = seconds

    assert ("slow disk" in cluster.headline_after()) is is_slow


def test_the_kernel_overrules_the_slow_syncs_of_a_throttled_node(cluster: Watched) -> None:
    cluster.nodes["n0"].sync, cluster.run_queue, cluster.throttled = 0.2, 2.0, 1.0
    cluster.run()

    (finding,) = cluster.shown
    assert finding.headline == "The follower n0 is throttled by its CPU quota of 0.04 cores"


def test_a_throttled_node_stays_so_until_its_counters_are_read_again(cluster: Watched) -> None:
    cluster.nodes["n0"].pings, cluster.run_queue, cluster.throttled = LATE_PINGS, 2.0, 1.0
    cluster.run()
    cluster.run(4, reads_proc=False)

    assert "throttled by its CPU quota" in cluster.shown[0].headline


def test_a_throttled_node_that_falls_silent_is_not_missing(cluster: Watched) -> None:
    cluster.run_queue, cluster.throttled = 2.0, 1.0
    cluster.nodes["n0"].status = {"state": NodeState.SILENT, "error": "no response"}

    assert "CPU quota" in cluster.headline_after()


def test_a_local_node_that_waits_for_a_cpu_and_answers_late_is_short_of_it(
    cluster: Watched,
) -> None:
    cluster.run_queue, cluster.nodes["n0"].pings = 2.0, LATE_PINGS

    assert cluster.headline_after() == "The follower n0 is short of CPU"


def test_late_pings_of_a_remote_node_say_where_to_run_kvtop(cluster: Watched) -> None:
    cluster.nodes["n1"].sync, cluster.nodes["n1"].pings = 0.2, LATE_PINGS
    cluster.run()

    (finding,) = cluster.shown
    assert finding.headline == "The leader n1 is probably short of CPU"
    assert "or from a slow disk" in finding.detail
    assert finding.recommendation == "run kvtop on n1.example"


@pytest.mark.parametrize("seconds", range(1, 6))
def test_a_new_delay_is_never_taken_for_a_lack_of_cpu(cluster: Watched, seconds: int) -> None:
    cluster.nodes["n1"].pings = (0.051,) * 5

    assert "CPU" not in cluster.headline_after(seconds)


def test_a_few_very_slow_pings_are_enough(cluster: Watched) -> None:
    for seconds in (0.3, 0.9) * 3:
        cluster.nodes["n1"].pings = ()
        cluster.run(1)
        cluster.nodes["n1"].pings = (seconds,)
        cluster.run(1)

    assert cluster.shown[0].headline == "The leader n1 is probably short of CPU"


def test_distant_nodes_are_a_slow_network(cluster: Watched) -> None:
    cluster.nodes["n1"].pings = cluster.nodes["n2"].pings = (0.051,) * 5

    assert (
        cluster.headline_after() == "The network is slow, with a round trip of 51 ms to n1 and n2"
    )


def test_kvtops_own_distance_from_all_nodes_is_no_finding(cluster: Watched) -> None:
    cluster.nodes["n0"].status = {"pid": None, "host": "n0.example"}
    for node in cluster.nodes.values():
        node.pings = (0.051,) * 5

    assert cluster.headline_after().startswith("Healthy")


def test_large_reads_explain_late_pings(cluster: Watched) -> None:
    cluster.nodes["n1"].sent_bytes, cluster.nodes["n1"].pings = 27_000_000, LATE_PINGS
    cluster.run()

    assert [finding.headline for finding in cluster.shown] == [
        "The leader n1 is busy with large reads"
    ]


def test_one_large_read_is_no_finding(cluster: Watched) -> None:
    cluster.nodes["n1"].sent_bytes = 100_000_000

    assert cluster.headline_after(1).startswith("Healthy")


@pytest.mark.parametrize(("alarm", "refused"), [("alarm:NOSPACE", 0), ("", 30)])
def test_a_full_database_is_no_lost_quorum(cluster: Watched, alarm: str, refused: int) -> None:
    for node in cluster.nodes.values():
        node.refused, node.status = (
            refused,
            {"db_size": 1_990_000, "db_limit": 2_000_000, "alarm": alarm},
        )

    assert cluster.headline_after().startswith("Writes are refused: the database is at its quota")


def test_another_alarm_is_quoted(cluster: Watched) -> None:
    cluster.nodes["n2"].status = {"alarm": "alarm:CORRUPT"}

    assert cluster.headline_after() == "Follower n2 reports an alarm"
    assert "CORRUPT" in cluster.shown[0].detail


def test_of_two_troubles_the_one_that_delays_everybody_has_the_cost(cluster: Watched) -> None:
    cluster.nodes["n2"].pings, cluster.nodes["n1"].sync = LATE_PINGS, 0.125
    cluster.slow_writes()
    cluster.run()

    assert [finding.headline for finding in cluster.shown] == [
        "Writes take about 200 ms: the leader n1 has a slow disk",
        "The follower n2 is probably short of CPU",
    ]


def test_too_few_pending_writes_give_no_estimate(cluster: Watched) -> None:
    cluster.nodes["n1"].pending = 3

    assert "Writes" not in cluster.headline_after()


def test_writes_that_are_pending_across_an_election_give_no_estimate(cluster: Watched) -> None:
    cluster.see_only_n0()
    cluster.nodes["n0"].status |= {"leader_changes": 2}
    cluster.slow_writes(100)

    assert cluster.headline_after(4) == "There was an election, and an unseen node leads now"
    assert len(cluster.shown) == 1


def test_one_node_that_is_seen_is_not_called_a_healthy_cluster(cluster: Watched) -> None:
    cluster.see_only_n0()

    assert cluster.headline_after().startswith("No problem seen")


def test_slow_writes_without_a_cause_point_to_the_unseen_nodes(cluster: Watched) -> None:
    cluster.see_only_n0()
    cluster.slow_writes()

    assert cluster.headline_after() == "Writes take about 200 ms, and no cause was found on n0"


def test_a_node_that_is_cut_off_speaks_only_for_itself(cluster: Watched) -> None:
    cluster.nodes["n0"].status = {"leader": None}
    lost = {"state": NodeState.UNSEEN, "error": "n0 has no contact with it"}
    cluster.nodes["n1"].status = cluster.nodes["n2"].status = lost
    cluster.commits = 0

    assert cluster.headline_after() == "n0 has no quorum: n1 and n2 cannot be reached"


def test_a_cluster_that_kvtop_cannot_reach_is_not_said_to_have_no_quorum(cluster: Watched) -> None:
    for node in cluster.nodes.values():
        node.status = {"state": NodeState.SILENT, "error": "no route"}
    cluster.commits = 0
    cluster.run()

    (finding,) = cluster.shown
    assert finding.rule_id == "no-answer"


def test_a_trouble_is_an_incident_with_its_cause(cluster: Watched) -> None:
    cluster.nodes["n2"].sync = 0.125
    cluster.run()
    incident = Scope(range=TimeRange(cluster.now - 20, cluster.now))

    assert parse_condition("node").check(cluster.state, cluster.now - 1) is not None
    assert (
        "slow disk"
        in new_diagnosis_updater(cluster.state, is_final=True).diagnosis(incident).shown[0].headline
    )


def test_a_learner_does_not_count_for_the_quorum(cluster: Watched) -> None:
    cluster.nodes["n2"].status = {"state": NodeState.SILENT, "error": "x", "is_learner": True}

    assert cluster.headline_after().endswith("quorum holds with 2 of 2 nodes")


def test_traced_requests_without_a_name_are_the_cost(cluster: Watched) -> None:
    route = replace(ITEMS, name="port 2379 (HTTP/2)")
    for event in served([route], start=cluster.now - SECONDS):
        cluster.state.apply(event)

    assert "A request takes" in cluster.shown[0].headline


def test_two_leaders_in_one_term_are_not_healthy(cluster: Watched) -> None:
    cluster.nodes["n1"].status = cluster.nodes["n2"].status = {"role": Role.LEADER, "term": 5}

    assert "n1 and n2 each say that they lead in term 5" in cluster.headline_after(15)


def test_a_cluster_that_has_removed_its_spare_node_is_not_healthy(cluster: Watched) -> None:
    cluster.nodes["n2"].status = {"state": NodeState.REMOVED}

    assert cluster.headline_after(15) == "n2 was removed, and the cluster cannot lose another node"


@pytest.mark.parametrize("is_leader_starved", [False, True])
def test_a_follower_without_a_leader_is_partitioned_unless_the_leader_is_starved(
    cluster: Watched, is_leader_starved: bool
) -> None:
    if is_leader_starved:
        cluster.nodes["n1"].pings = LATE_PINGS
    cluster.run()

    cluster.nodes["n0"].status = {"leader": None}

    assert ("n0 partitioned" in cluster.headline_after()) != is_leader_starved


def test_a_leader_whose_term_could_not_be_read_was_not_elected_again(cluster: Watched) -> None:
    cluster.nodes["n1"].status = {"term": 5}
    cluster.run(2)
    first = cluster.state.cluster.leadership.election

    cluster.nodes["n1"].status = {"term": None}
    cluster.run(2)

    assert cluster.state.cluster.leadership.election == first


def test_a_leader_that_is_counted_again_in_the_same_term_is_no_election(cluster: Watched) -> None:
    cluster.nodes["n0"].status = {"term": 5}
    cluster.run(2)

    cluster.nodes["n0"].status |= {"leader_changes": 2}

    assert cluster.headline_after(4).startswith("Healthy")


def test_a_silent_node_has_no_round_trip(cluster: Watched) -> None:
    cluster.nodes["n2"].status = {"state": NodeState.SILENT, "error": "Connection refused"}
    cluster.run(1)

    assert figures_by_node(cluster.state)["n2"].round_trip is None


def test_an_election_beside_a_starved_node_is_not_blamed_on_the_network(cluster: Watched) -> None:
    cluster.nodes["n1"].pings = LATE_PINGS
    cluster.run()
    for node in cluster.nodes.values():
        node.status = {"role": Role.CANDIDATE, "leader": None}
    cluster.run(1)

    election, starved, *_ = cluster.shown
    assert (election.rule_id, election.recommendation) == ("no-leader", "")
    assert starved.rule_id == "node-short-of-cpu"


def test_a_leader_that_is_too_slow_to_be_read_leads_as_long_as_the_others_commit(
    cluster: Watched,
) -> None:
    del cluster.nodes["n1"]
    cluster.run(8)
    cluster.nodes["n2"].status = {"role": Role.LEADER, "term": 5}
    cluster.run(1)

    assert cluster.shown[0].headline == "n2 elected (term 5) within 1.0 s"
