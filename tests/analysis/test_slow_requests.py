"""A cause that is planted in synthetic request traces is the one that the analysis names."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.blocking_thread import (
    StallFunction,
    explain_slow_requests,
    functions_during_stalls,
)
from kvtop.analysis.requests.cluster_stalls import Explanation, explain
from kvtop.analysis.requests.stages import Cause, ClusterRequest, ClusterStage
from kvtop.diagnosis.wording.requests import describe_explanation
from kvtop.model.events import (
    ClientRequest,
    LeaderBatch,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    RequestTrace,
    Role,
    Stall,
    StallCause,
    StallKind,
    StressStats,
    Target,
    TargetsChanged,
    ThreadActivity,
    ThreadState,
)
from kvtop.report.tables.waterfall import lines
from tests.factories.activity import process_activity
from tests.factories.run import START, change, filled, make_state

CLIENT, LEADER, FOLLOWER, OTHER = "client0", "node0", "node1", "node2"
PORT = 4000
MEDIAN_SECONDS = 0.002
PID = 70


class Cluster:
    """Builds the traces of one client and three nodes. By default, a request takes 2 ms."""

    def __init__(self) -> None:
        self.requests: list[ClientRequest] = []
        self.batches: dict[str, list[LeaderBatch]] = {LEADER: [], OTHER: []}
        self.stalls: dict[str, list[Stall]] = {CLIENT: [], LEADER: [], FOLLOWER: [], OTHER: []}

    def request(
        self,
        at: float,
        *,
        before: float = 0.0005,
        majority: float = 0.001,
        after: float = 0.0005,
        voter: str = FOLLOWER,
        write: bool = True,
        leader: str = LEADER,
        retried: float = 0.0,
        is_reported: bool = True,
    ) -> None:
        """Add a request that takes these seconds before, during and after replication.

        ``voter`` completes the majority. ``retried`` is the time spent on failed attempts. Unless
        ``is_reported``, the leader leaves the request out of its trace.
        """
        number = len(self.requests) + 1
        sent_at = at + retried
        received_at = sent_at + before
        quorum_at = received_at + majority
        ended = quorum_at + after
        retry_reason = "node 1 does not lead" if retried else ""
        self.requests.append(ClientRequest(at, ended, write, PORT, number, sent_at, retry_reason))
        if is_reported:
            numbers = ((PORT, number, number),)
            self.batches[leader].append(
                LeaderBatch(received_at, quorum_at, quorum_at, voter, write, numbers)
            )

    def stall(self, label: str, kind: StallKind, began: float, ended: float, loop: bool) -> None:
        self.stalls[label].append(Stall(kind, began, ended, loop))

    def explain(self, median_seconds: float = MEDIAN_SECONDS, *markers: Marker) -> Explanation:
        traces = [RequestTrace(10.0, CLIENT, requests=tuple(self.requests))]
        traces += [
            RequestTrace(10.0, node, batches=tuple(batches))
            for node, batches in self.batches.items()
        ]
        traces += [
            RequestTrace(10.0, node, stalls=tuple(stalls)) for node, stalls in self.stalls.items()
        ]
        return explain(traces, 0.0, 20.0, median_seconds, markers)


def headline_of(explanation: Explanation) -> str:
    return describe_explanation(explanation).headline


def detail_of(explanation: Explanation) -> str:
    return describe_explanation(explanation).detail


def headline_and_detail(explanation: Explanation) -> tuple[str, str]:
    return headline_of(explanation), detail_of(explanation)


def test_fast_requests_have_no_cause() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second))
    explanation = cluster.explain()
    assert explanation.evidence is None
    assert len(explanation.requests) == 10
    assert headline_of(explanation) == "No slow requests; the slowest took 2 ms"


@pytest.mark.parametrize(
    ("slow", "headline"),
    [
        (1, "1 slow request; the slowest took 801 ms (majority node1: 800 ms)"),
        (4, "4 slow requests; the slowest took 801 ms (majority node1:"),
        (6, 'Slow requests spend 800 ms in "majority" on node1'),
    ],
)
def test_without_a_known_cause_the_slowest_stage_is_named(slow: int, headline: str) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), majority=0.001 if second >= slow else 0.8)
    explanation = cluster.explain()
    assert explanation.kind is None
    assert headline_of(explanation).startswith(headline)


def test_requests_that_are_slow_in_different_stages_have_no_common_cause() -> None:
    cluster = Cluster()
    for second in range(6):
        cluster.request(float(second), **{("before", "majority", "after")[second % 3]: 0.8})
    assert headline_of(cluster.explain()).startswith("6 slow requests; the slowest took")


@pytest.mark.parametrize(
    ("kind", "text", "delay"),
    [
        (StallCause.GC, "p99 spike: garbage collection on node1 took 39 ms", "39 ms"),
        (None, 'Slow requests spend 40 ms in "majority" on node1', "40 ms"),
    ],
)
def test_a_common_cause_outranks_a_single_much_slower_request(
    kind: StallKind | None, text: str, delay: str
) -> None:
    cluster = Cluster()
    for second in range(5):
        cluster.request(float(second), majority=0.04, write=second % 2 == 0)
        if kind is not None:
            cluster.stall(FOLLOWER, kind, second + 0.001, second + 0.04, loop=True)
    cluster.request(5.0, before=2.0)
    cluster.stall(LEADER, StallCause.APPLY, 5.0, 7.0, loop=True)
    assert headline_and_detail(cluster.explain()) == (
        text,
        f"5 of the 6 slowest requests spent {delay} of 41 ms on this.",
    )


def test_queued_requests_do_not_dilute_the_cause_of_their_predecessor() -> None:
    cluster = Cluster()
    for second in range(5):
        cluster.request(float(second), majority=0.2)
        cluster.stall(FOLLOWER, ThreadState.DISK, second + 0.001, second + 0.2, loop=False)
        for _ in range(9):
            queued = ClientRequest(second + 0.01, second + 0.203, True, PORT, 99, second + 0.201)
            cluster.requests.append(queued)
    explanation = cluster.explain()
    assert headline_and_detail(explanation) == (
        "p99 spike: fdatasync on node1 stalled for 199 ms",
        "5 of the 5 slowest writes spent 199 ms of 201 ms on this.",
    )
    assert len(explanation.requests) == 50


def test_names_the_disk_of_the_follower_that_completed_the_majority() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), majority=0.041)
        cluster.stall(FOLLOWER, ThreadState.DISK, second + 0.001, second + 0.041, loop=False)
        cluster.stall(OTHER, ThreadState.DISK, second + 0.001, second + 0.4, loop=False)
    explanation = cluster.explain()
    assert headline_and_detail(explanation) == (
        "p99 spike: fdatasync on node1 stalled for 40 ms",
        "10 of the 10 slowest writes spent 40 ms of 42 ms on this.",
    )
    assert (explanation.kind, explanation.process) == (ThreadState.DISK, FOLLOWER)
    assert explanation.requests[0].longest_stage.name == "majority"


def test_the_waterfall_shows_stages_causes_and_unexplained_time() -> None:
    cluster = Cluster()
    cluster.request(1.0, majority=0.039)
    cluster.stall(FOLLOWER, ThreadState.DISK, 1.0105, 1.0305, loop=False)
    assert lines(cluster.explain().requests[0], 60) == [
        "40 ms: write of client0",
        "to the leader        node0    █                       500 µs",
        "majority             node1    ███████████████████████  39 ms",
        "  fdatasync          node1          ▒▒▒▒▒▒▒▒▒▒▒▒       20 ms",
        "  not explained                                        19 ms",
        "apply                node0                          █    0 s",
        "response             client0                        █ 500 µs",
    ]


def test_names_both_disks_if_either_follower_completes_the_majority() -> None:
    cluster = Cluster()
    for second in range(10):
        voter = (FOLLOWER, OTHER)[second % 2]
        cluster.request(float(second), majority=0.041, voter=voter)
        cluster.stall(voter, ThreadState.DISK, second + 0.001, second + 0.041, loop=False)
    assert "fdatasync on node1 or node2" in headline_of(cluster.explain())


EVENT_LOOP_STALLS = (
    StallCause.GC,
    StallCause.APPLY,
    StallCause.CODE,
    StallCause.BLOCKED,
    ThreadState.GIL,
    StallCause.LARGE,
)


@pytest.mark.parametrize("kind", EVENT_LOOP_STALLS)
def test_names_the_stall_of_the_leaders_event_loop(kind: StallKind) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), before=0.04, write=False, is_reported=second % 2 == 0)
        cluster.stall(LEADER, kind, float(second), second + 0.04, loop=True)
        # A late timer reports the same stall again, with a less specific cause.
        cluster.stall(LEADER, StallCause.BLOCKED, second + 0.001, second + 0.041, loop=True)
    explanation = cluster.explain()
    assert (explanation.kind, explanation.process) == (kind, LEADER)
    assert "10 of the 10 slowest reads" in detail_of(explanation)
    assert LEADER in headline_of(explanation)


def test_run_queue_delay_takes_precedence_over_a_simultaneous_fdatasync() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), majority=0.041)
        for kind in (ThreadState.DISK, ThreadState.RUNNABLE):
            cluster.stall(FOLLOWER, kind, second + 0.001, second + 0.041, loop=False)
    assert "waited 40 ms for a CPU" in headline_of(cluster.explain())


@pytest.mark.parametrize("lossy_node", [LEADER, FOLLOWER])
def test_packet_loss_explains_the_time_that_no_other_stall_does(lossy_node: str) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), majority=0.21)
        cluster.stall(lossy_node, StallCause.NETWORK, second - 0.2, second + 0.3, loop=False)
        cluster.stall(FOLLOWER, StallCause.GC, second + 0.2, second + 0.21, loop=True)
    explanation = cluster.explain()
    assert headline_and_detail(explanation) == (
        "p99 spike: TCP retransmits to node1 cost 200 ms",
        "10 of the 10 slowest writes spent 200 ms of 211 ms on this.",
    )
    assert (explanation.kind, explanation.process) == (StallCause.NETWORK, FOLLOWER)


def test_waiting_for_a_new_leader_is_a_separate_stage() -> None:
    cluster = Cluster()
    for tenth in range(10):
        cluster.request(tenth / 10)
    cluster.request(1.0, retried=1.2, leader=OTHER)
    explanation = cluster.explain()
    assert headline_and_detail(explanation) == (
        "Leader node0 lost; a new leader was elected",
        "One write spent 1.2 s of 1.2 s on this.",
    )
    stage = explanation.requests[0].stages[0]
    assert (stage.name, stage.process) == ("no leader", LEADER)
    assert sum("no leader" in line for line in lines(explanation.requests[0])) == 1


@pytest.mark.parametrize(
    ("kind", "text"),
    [(MarkerKind.KILL, "node0 killed"), (MarkerKind.PARTITION, "node0 partitioned")],
)
def test_markers_name_the_fault_and_the_election(kind: MarkerKind, text: str) -> None:
    cluster = Cluster()
    cluster.request(0.5)
    cluster.request(1.0, retried=0.6, leader=OTHER)
    election = Marker(1.47, MarkerKind.ELECTION, "node2 elected (term 2) after 480 ms", OTHER)

    explanation = cluster.explain(MEDIAN_SECONDS, Marker(0.99, kind, text, LEADER), election)

    assert headline_of(explanation) == f"Leader {text}; {election.text}"


def test_an_election_is_blamed_on_the_old_leaders_stall() -> None:
    cluster = Cluster()
    for tenth in range(10):
        cluster.request(tenth / 10)
        cluster.request(1.0, retried=0.6, leader=OTHER)
    cluster.stall(LEADER, StallCause.GC, 1.0, 1.1, loop=True)
    cluster.stall(LEADER, StallCause.GC, 1.105, 1.405, loop=True)
    cluster.stall(OTHER, StallCause.NO_LEADER, 1.05, 1.5, loop=False)
    explanation = cluster.explain()
    assert headline_and_detail(explanation) == (
        "Leader node0 stalled for 400 ms (garbage collection)",
        "Then a new leader was elected. "
        "10 of the 10 slowest writes spent 600 ms of 602 ms on this.",
    )
    assert (explanation.kind, explanation.process) == (StallCause.GC, LEADER)


def test_an_election_is_blamed_on_the_old_leaders_packet_loss() -> None:
    cluster = Cluster()
    cluster.request(0.5)
    cluster.request(1.0, retried=0.6, leader=OTHER)
    cluster.stall(LEADER, StallCause.NETWORK, 0.9, 1.4, loop=False)
    cluster.stall(OTHER, StallCause.NO_LEADER, 1.0, 1.5, loop=False)
    assert headline_of(cluster.explain()) == (
        "Leader node0 stalled for 400 ms (the network); a new leader was elected"
    )


def test_retries_before_the_first_election_are_ignored() -> None:
    cluster = Cluster()
    for _ in range(250):
        cluster.request(1.0, retried=3.0)
    for second in range(5, 15):
        cluster.request(float(second), majority=0.041)
        cluster.stall(FOLLOWER, ThreadState.DISK, second + 0.001, second + 0.041, loop=False)
    explanation = cluster.explain()
    assert headline_of(explanation).startswith("p99 spike: fdatasync on node1")
    assert len(explanation.requests) == 10


def test_a_retry_with_the_same_leader_is_not_an_election() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second))
        cluster.request(second + 0.1, retried=0.6)
        cluster.stall(LEADER, StallCause.GC, second + 0.1, second + 0.7, loop=True)
    assert headline_of(cluster.explain()) == "p99 spike: garbage collection on node0 took 600 ms"


def test_a_request_that_the_leader_does_not_report_was_slow_outside_it() -> None:
    cluster = Cluster()
    cluster.request(1.0)
    cluster.request(2.0, after=0.5, is_reported=False)
    assert [stage.name for stage in cluster.explain().requests[0].stages] == ["outside the leader"]


def test_a_request_that_is_sent_late_has_a_queued_stage() -> None:
    queued = ClientRequest(1.0, 1.5, True, PORT, 1, 1.4)
    (request,) = explain([RequestTrace(2.0, CLIENT, requests=(queued,))], 0.0, 2.0).requests
    assert [stage.name for stage in request.stages] == ["queued", "cluster"]


def test_uniformly_slow_writes_are_disk_bound() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(float(second), majority=0.038)
        cluster.stall(FOLLOWER, ThreadState.DISK, second + 0.001, second + 0.033, loop=False)
    assert (
        headline_of(cluster.explain(0.039))
        == "Writes are disk-bound: fdatasync takes 82% of their latency"
    )


def test_stages_add_up_to_the_latency_and_get_no_invented_cause() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.request(
            float(second), before=0.01, majority=0.02, after=0.03, is_reported=second % 2 == 0
        )
    explanation = cluster.explain()
    assert explanation.kind is None
    for request in explanation.requests:
        assert sum(stage.seconds for stage in request.stages) == pytest.approx(request.seconds)
        assert not list(request.causes)
    assert sorted(len(request.stages) for request in explanation.requests) == [1] * 5 + [4] * 5


def test_a_long_step_name_has_its_own_line_only_in_a_narrow_waterfall() -> None:
    name = "agreement among raft nodes before linearized reading"
    request = ClusterRequest("node0", (ClusterStage(name, "node0", 1.0, 1.2),), is_write=False)
    assert lines(request, 160)[1].startswith(f"{name} node0 ")
    assert lines(request, 78)[1] == f"{name}  node0"


def functions_during_one_stall(kind: StallKind) -> list[StallFunction]:
    state = filled()
    change(state, START + 60, 1.0, 2, 300)  # In this second, node1 runs mostly one function.
    stall = Cause(StallCause.CODE, "node1", START + 60.1, START + 60.9)
    explanation = Explanation(None, kind, "node1", causes=(stall, stall))
    return functions_during_stalls(state, explanation, START, START + 61)


def test_functions_during_a_stall_are_compared_with_their_usual_share() -> None:
    first, *_ = functions_during_one_stall(StallCause.CODE)
    assert first.share > 0.9
    assert 0 < first.usual_share < 0.5


def test_no_function_is_named_for_a_stall_that_is_off_the_cpu() -> None:
    assert functions_during_one_stall(ThreadState.DISK) == []


@pytest.mark.parametrize(
    ("cpu_share", "run_queue_share", "p50", "detail"),
    [
        (
            0.2,
            0.75,
            0.8,
            "The leader's event loop runs 20% of the time, and waits for a CPU for 75%.",
        ),
        (
            0.9,
            0.05,
            0.8,
            "The leader's event loop runs 90% of the time, and waits for a CPU for 5%.",
        ),
        (0.9, 0.05, 0.02, ""),
        (0.2, 0.05, 0.8, ""),
    ],
)
def test_a_leader_is_saturated_if_it_is_busy_and_all_requests_are_slow(
    cpu_share: float, run_queue_share: float, p50: float, detail: str
) -> None:
    state = make_state()
    state.apply(TargetsChanged(0.0, (Target(LEADER, PID, Role.LEADER),)))
    state.apply(NodeStatus(1.0, LEADER, PID, NodeState.UP, Role.LEADER, 1))
    for second in range(1, 10):
        state.apply(StressStats(float(second), 1.0, 900, 0, 450, 450, p50, p50, p50, 800, 0, 0))
        threads = (ThreadActivity(PID, "node", cpu_share, run_queue_share, 100),)
        state.apply(
            process_activity(
                float(second), 1.0, LEADER, PID, user_seconds=cpu_share, threads=threads
            )
        )
    headline = "Leader node0 is saturated: requests take 800 ms" if detail else ""
    assert headline_and_detail(explain_slow_requests(state, 0.0, 20.0)) == (headline, detail)
