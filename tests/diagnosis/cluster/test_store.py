"""What is said about the Puts and the elections of our own store."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.model import Finding
from kvtop.model.events import ClusterSettings, MachineActivity, MarkerKind, StallCause
from tests.factories.store import Timing, TracedCluster


def shown(cluster: TracedCluster) -> Finding:
    return cluster.diagnosis().shown[0]


def rows(finding: Finding) -> list[str]:
    return [f"{row.amount} {row.branch}{row.text}" for row in finding.outline]


def test_a_healthy_cluster_says_what_each_operation_takes() -> None:
    headline = shown(TracedCluster()).headline
    assert headline == "Healthy: 1,000 ops/s. A Put takes 4 ms, a Get 2 ms"


def test_the_outline_follows_a_put_through_the_cluster() -> None:
    assert rows(shown(TracedCluster())) == [
        "4 ms mean Put",
        "600 µs ├ reaching the leader and queuing",
        "3 ms ├ replication to a majority",
        "2 ms │ ├ fdatasync on node1; 2.5 writes per sync",
        "1 ms │ └ AppendEntries and its reply",
        "400 µs └ apply and reply",
    ]


def test_syncs_that_two_nodes_share_are_not_charged_to_one() -> None:
    cluster = TracedCluster()
    cluster.voter = "node2"
    cluster.run(6)
    assert shown(cluster).outline[3].texts[-1] == "fdatasync"


def test_a_sync_that_was_not_traced_takes_as_long_as_the_others_of_its_node() -> None:
    cluster = TracedCluster()
    cluster.traces_syncs = False
    cluster.fdatasync["node1"] = 0.0006
    cluster.change(MarkerKind.TUNING, "group commit off", fdatasync=0.0006)
    [sync] = (row for row in shown(cluster).outline if "fdatasync" in row.text)
    assert sync.seconds == pytest.approx(0.0006, rel=0.03)


def test_the_writes_per_sync_are_given_before_and_after_a_change() -> None:
    cluster = TracedCluster()
    cluster.rate = 400
    cluster.change(MarkerKind.TUNING, "group commit off")
    assert shown(cluster).outline[3].text == "fdatasync on node1; 2.5 → 1 writes per sync"


def test_each_row_has_its_time_before_and_after_a_change() -> None:
    cluster = TracedCluster()
    cluster.rate = 950
    cluster.change(MarkerKind.SLOW_DISK, "disk slowed", fdatasync=0.008)

    total, _, _, fdatasync, *_ = outline = shown(cluster).outline

    assert total.text == "mean Put before → after the slow disk; 1,000 → 948 ops/s"
    assert (fdatasync.seconds_before, fdatasync.seconds) == pytest.approx((0.002, 0.008), rel=0.03)
    assert all("→" in row.amount for row in outline)


def test_an_outline_with_many_stalls_has_at_most_eight_rows() -> None:
    cluster = TracedCluster()
    for stall in (StallCause.GC, StallCause.APPLY, StallCause.SNAPSHOT, StallCause.CODE) * 10:
        cluster.timing = Timing(to_leader=0.01, leader_stall=stall)
        cluster.run(1)
    assert len(shown(cluster).outline) == 8


def test_a_comparison_stays_after_the_window_has_moved_on() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.SLOW_DISK, "disk slowed", seconds=90, fdatasync=0.008)
    assert shown(cluster).outline[0].seconds_before == pytest.approx(0.004, rel=0.03)


def test_the_next_change_is_compared_with_the_time_since_the_last() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.SLOW_DISK, "disk slowed", fdatasync=0.008)
    cluster.change(MarkerKind.DISK_RESTORED, "disk restored", fdatasync=0.002)
    assert shown(cluster).outline[0].seconds_before == pytest.approx(0.010, rel=0.03)


def test_changes_in_quick_succession_are_compared_with_the_time_before_the_first() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.SLOW_DISK, "disk slowed", seconds=1, fdatasync=0.008)
    cluster.change(MarkerKind.LOAD, "load")
    assert "before → after the slow disk and 1 more change" in shown(cluster).outline[0].text


def test_the_old_outline_stays_until_there_is_a_new_one() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.SLOW_DISK, "disk slowed", seconds=0.5, fdatasync=0.008)
    assert rows(shown(cluster))[0] == "4 ms mean Put before the slow disk"


def test_slow_puts_name_the_stall_that_they_wait_for() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.HOTSPOT, "hot", to_leader=0.0966, leader_stall=StallCause.APPLY)
    assert shown(cluster).headline == "A Put takes 100 ms: 97% applying entries on node0"


def test_the_stall_of_the_headline_has_one_row_and_the_rows_still_add_up() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.HOTSPOT, "hot", to_leader=0.0966, leader_stall=StallCause.APPLY)

    _, stall, *_ = outline = shown(cluster).outline

    assert (stall.text, stall.depth, f"{stall.share:.0%}") == (
        "applying entries on node0",
        1,
        "97%",
    )
    assert sum(row.share for row in outline if row.depth == 1) == pytest.approx(1, abs=0.01)


def test_slow_puts_without_a_stall_say_that_the_cause_is_unknown() -> None:
    cluster = TracedCluster()
    cluster.timing = Timing(round_trip=0.097)
    cluster.run(40)
    expected = "A Put takes 100 ms: 99% replication to a majority; cause unknown"
    assert shown(cluster).headline == expected


def test_slow_puts_without_a_stall_name_the_change_that_slowed_them() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.LOAD, "load", round_trip=0.097)
    expected = "A Put takes 100 ms since the new load: 99% replication to a majority"
    assert shown(cluster).headline == expected


def test_slow_puts_on_a_busy_host_name_the_other_programs() -> None:
    cluster = TracedCluster()
    cluster.timing = Timing(round_trip=0.097)
    cluster.run(40)
    cluster.state.apply(MachineActivity(cluster.now, 1.0, 2.0, 2, "cc1plus", 0.9))
    assert (
        shown(cluster).headline == "A Put takes 100 ms; other programs use 2.0 of 2 CPUs (cc1plus)"
    )


def after_election() -> TracedCluster:
    cluster = TracedCluster()
    cluster.kill("node0")
    cluster.overrides["node2"] = {"campaign_seconds": 0.03, "first_commit_seconds": 0.013}
    cluster.elect("node2", after=0.38)
    cluster.held_up = [0.41, 0.498]
    cluster.run(8)
    return cluster


def test_an_election_has_its_phases() -> None:
    assert rows(shown(after_election())) == [
        "380 ms from the loss of the leader to the election",
        "350 ms ├ until node2's election timeout",
        "30 ms └ pre-vote and vote",
    ]


def test_an_election_takes_as_long_in_the_headline_as_in_the_outline() -> None:
    finding = shown(after_election())
    assert finding.headline.endswith(f" after {finding.outline[0].amount}")


def test_the_first_commit_is_timed_apart_from_the_election() -> None:
    assert "node2's first commit took another 13 ms." in shown(after_election()).detail


def test_an_election_has_its_cost_to_the_clients() -> None:
    cost = "2 requests took over 190 ms, the longest 498 ms. None failed."
    assert shown(after_election()).detail.startswith(cost)


def test_the_next_change_replaces_the_phases_of_an_election() -> None:
    cluster = after_election()
    cluster.change(MarkerKind.LOAD, "load")
    assert shown(cluster).outline[0].text.startswith("mean Put before → after the new load")


def test_a_busy_host_is_not_blamed_alone_for_what_a_change_did() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.LOAD, "load", round_trip=0.097)
    cluster.state.apply(MachineActivity(cluster.now, 1.0, 2.0, 2, "cc1plus", 0.9))
    finding = shown(cluster)
    assert finding.headline.startswith("A Put takes 100 ms since the new load; other programs")
    assert not finding.recommendation


def test_a_small_difference_is_no_effect() -> None:
    cluster = TracedCluster()
    cluster.change(MarkerKind.TUNING, "group commit off", fdatasync=0.001)
    assert shown(cluster).detail == "The change has no clear effect at this load."


def test_twice_the_throughput_is_an_effect() -> None:
    cluster = TracedCluster()
    cluster.rate *= 2
    cluster.change(MarkerKind.LOAD, "load")
    assert shown(cluster).detail == ""


def test_a_wait_of_several_election_timeouts_is_not_called_one() -> None:
    cluster = after_election()
    cluster.state.apply(ClusterSettings(cluster.now, (("--election-timeout", "100"),)))
    assert rows(shown(cluster))[1].endswith("successful campaign: more than one timeout")


def test_an_option_that_was_changed_back_keeps_both_of_its_values() -> None:
    cluster = TracedCluster()
    for value in "on", "off", "on":
        cluster.state.apply(ClusterSettings(cluster.now, (("--pipelining", value),)))
    assert cluster.state.cluster.options == {"--pipelining": ["off", "on"]}
