"""The cause that is planted in made-up records is the one that is named."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvtop.analysis.requests.blocking_thread import explain_slow_requests, functions_during_stalls
from kvtop.analysis.requests.stages import Cause
from kvtop.analysis.requests.tail_latency import Explanation, explain
from kvtop.diagnosis.request_messages import describe_explanation
from kvtop.events import (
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
    Step,
    StressStats,
    Target,
    TargetsChanged,
    ThreadActivity,
    TimedRequest,
)
from kvtop.formats.waterfall import lines
from tests.factories.activity import process_activity
from tests.factories.run import START, change, filled, make_state

CLIENT, LEADER, FOLLOWER, OTHER = "client0", "node0", "node1", "node2"
PORT = 4000
USUAL = 0.002
PID = 70


class Cluster:
    """Ten requests a second, for ten seconds; each takes 2 ms unless something is planted."""

    def __init__(self) -> None:
        self.requests: list[ClientRequest] = []
        self.turns: dict[str, list[LeaderBatch]] = {LEADER: [], OTHER: []}
        self.holds: dict[str, list[Stall]] = {CLIENT: [], LEADER: [], FOLLOWER: [], OTHER: []}

    def ask(
        self,
        at: float,
        *,
        before: float = 0.0005,
        majority: float = 0.001,
        after: float = 0.0005,
        by: str = FOLLOWER,
        write: bool = True,
        leader: str = LEADER,
        retried: float = 0.0,
        told: bool = True,
    ) -> None:
        """A request whose stages take these seconds."""
        number = len(self.requests) + 1
        sent = at + retried
        taken = sent + before
        agreed = taken + majority
        ended = agreed + after
        problem = "node 1 does not lead" if retried else ""
        self.requests.append(ClientRequest(at, ended, write, PORT, number, sent, problem))
        if told:
            ids = ((PORT, number, number),)
            self.turns[leader].append(LeaderBatch(taken, agreed, agreed, by, write, ids))

    def hold(self, label: str, kind: StallCause, began: float, ended: float, loop: bool) -> None:
        self.holds[label].append(Stall(kind, began, ended, loop))

    def explain(self, usual: float = USUAL, *markers: Marker) -> Explanation:
        traces = [RequestTrace(10.0, CLIENT, requests=tuple(self.requests))]
        traces += [RequestTrace(10.0, node, batches=tuple(t)) for node, t in self.turns.items()]
        traces += [RequestTrace(10.0, node, stalls=tuple(h)) for node, h in self.holds.items()]
        return explain(traces, 0.0, 20.0, usual, markers)


def lines_of(explanation: Explanation) -> tuple[str, str]:
    return describe_explanation(explanation).headline, describe_explanation(explanation).detail


def test_undisturbed_requests_claim_nothing() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second))
    found = cluster.explain()
    assert found.evidence is None
    assert len(found.requests) == 10
    assert describe_explanation(found).headline == "No slow requests; the slowest took 2 ms"


@pytest.mark.parametrize(
    ("slow", "sentence"),
    [
        (1, "1 slow request; the slowest took 801 ms (majority node1: 800 ms)"),
        (4, "4 slow requests; the slowest took 801 ms (majority node1:"),
        (6, 'Slow requests spend 800 ms in "majority" on node1'),
    ],
)
def test_where_slow_requests_without_a_known_cause_were_is_told_all_the_same(
    slow: int, sentence: str
) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), majority=0.001 if second >= slow else 0.8)
    found = cluster.explain()
    assert found.kind is None
    assert describe_explanation(found).headline.startswith(sentence)


def test_slow_requests_in_different_places_have_no_common_cause() -> None:
    cluster = Cluster()
    for second in range(6):
        cluster.ask(float(second), **{("before", "majority", "after")[second % 3]: 0.8})
    assert describe_explanation(cluster.explain()).headline.startswith(
        "6 slow requests; the slowest took"
    )


@pytest.mark.parametrize(
    ("kind", "text", "delay"),
    [
        (StallCause.GC, "p99 spike: garbage collection on node1 took 39 ms", "39 ms"),
        (None, 'Slow requests spend 40 ms in "majority" on node1', "40 ms"),
    ],
)
def test_what_five_of_six_slow_requests_share_is_the_sentence(
    kind: StallCause | None, text: str, delay: str
) -> None:
    cluster = Cluster()
    for second in range(5):
        cluster.ask(float(second), majority=0.04, write=second % 2 == 0)
        if kind is not None:
            cluster.hold(FOLLOWER, kind, second + 0.001, second + 0.04, loop=True)
    cluster.ask(5.0, before=2.0)
    cluster.hold(LEADER, StallCause.APPLY, 5.0, 7.0, loop=True)
    assert lines_of(cluster.explain()) == (
        text,
        f"5 of the 6 slowest requests spent {delay} of 41 ms on this.",
    )


def test_what_waited_for_the_request_before_has_the_cause_of_that_one() -> None:
    cluster = Cluster()
    for second in range(5):
        cluster.ask(float(second), majority=0.2)
        cluster.hold(FOLLOWER, StallCause.FDATASYNC, second + 0.001, second + 0.2, loop=False)
        for _ in range(9):
            told = ClientRequest(second + 0.01, second + 0.203, True, PORT, 99, second + 0.201)
            cluster.requests.append(told)
    found = cluster.explain()
    assert lines_of(found) == (
        "p99 spike: fdatasync on node1 stalled for 199 ms",
        "5 of the 5 slowest writes spent 199 ms of 201 ms on this.",
    )
    assert len(found.requests) == 50


def test_names_the_disk_of_the_follower_that_completed_the_majority() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), majority=0.041)
        cluster.hold(FOLLOWER, StallCause.FDATASYNC, second + 0.001, second + 0.041, loop=False)
        cluster.hold(OTHER, StallCause.FDATASYNC, second + 0.001, second + 0.4, loop=False)
    found = cluster.explain()
    assert lines_of(found) == (
        "p99 spike: fdatasync on node1 stalled for 40 ms",
        "10 of the 10 slowest writes spent 40 ms of 42 ms on this.",
    )
    assert (found.kind, found.process) == (StallCause.FDATASYNC, FOLLOWER)
    assert found.requests[0].longest_stage.name == "majority"


def test_a_request_as_a_waterfall() -> None:
    cluster = Cluster()
    cluster.ask(1.0, majority=0.039)
    cluster.hold(FOLLOWER, StallCause.FDATASYNC, 1.0105, 1.0305, loop=False)
    assert lines(cluster.explain().requests[0], 60) == [
        "40.0ms: write of client0",
        "to the leader        node0    █                        500µs",
        "majority             node1    ███████████████████████ 39.0ms",
        "  fdatasync          node1          ▒▒▒▒▒▒▒▒▒▒▒▒      20.0ms",
        "  not explained                                       19.0ms",
        "apply                node0                          █     0s",
        "response             client0                        █  500µs",
    ]


def test_names_both_disks_where_either_may_decide() -> None:
    cluster = Cluster()
    for second in range(10):
        by = (FOLLOWER, OTHER)[second % 2]
        cluster.ask(float(second), majority=0.041, by=by)
        cluster.hold(by, StallCause.FDATASYNC, second + 0.001, second + 0.041, loop=False)
    assert "fdatasync on node1 or node2" in describe_explanation(cluster.explain()).headline


LOOP_HOLDS = (
    *(
        StallCause.GC,
        StallCause.APPLY,
        StallCause.CODE,
        StallCause.BLOCKED,
        StallCause.GIL,
        StallCause.LARGE,
    ),
)


@pytest.mark.parametrize("kind", LOOP_HOLDS)
def test_names_what_held_the_loop_of_the_leader(kind: StallCause) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), before=0.04, write=False, told=second % 2 == 0)
        cluster.hold(LEADER, kind, float(second), second + 0.04, loop=True)
        # A late timer tells of it again.
        cluster.hold(LEADER, StallCause.BLOCKED, second + 0.001, second + 0.041, loop=True)
    found = cluster.explain()
    assert (found.kind, found.process) == (kind, LEADER)
    assert "10 of the 10 slowest reads" in describe_explanation(found).detail
    assert LEADER in describe_explanation(found).headline


def test_who_had_no_cpu_did_not_wait_for_the_disk() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), majority=0.041)
        for kind in (StallCause.FDATASYNC, StallCause.NO_CPU):
            cluster.hold(FOLLOWER, kind, second + 0.001, second + 0.041, loop=False)
    assert "waited 40 ms for a CPU" in describe_explanation(cluster.explain()).headline


@pytest.mark.parametrize("loser", [LEADER, FOLLOWER])
def test_packets_that_were_lost_explain_what_nothing_else_does(loser: str) -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), majority=0.21)
        cluster.hold(loser, StallCause.NETWORK, second - 0.2, second + 0.3, loop=False)
        cluster.hold(FOLLOWER, StallCause.GC, second + 0.2, second + 0.21, loop=True)
    found = cluster.explain()
    assert lines_of(found) == (
        "p99 spike: TCP retransmits to node1 cost 200 ms",
        "10 of the 10 slowest writes spent 200 ms of 211 ms on this.",
    )
    assert (found.kind, found.process) == (StallCause.NETWORK, FOLLOWER)


def test_a_killed_leader_is_a_stage_of_its_own() -> None:
    cluster = Cluster()
    for tenth in range(10):
        cluster.ask(tenth / 10)
    cluster.ask(1.0, retried=1.2, leader=OTHER)
    found = cluster.explain()
    assert lines_of(found) == (
        "Leader node0 lost; a new leader was elected",
        "One write spent 1.2 s of 1.2 s on this.",
    )
    stage = found.requests[0].stages[0]
    assert (stage.name, stage.process) == ("no leader", LEADER)
    assert sum("no leader" in line for line in lines(found.requests[0])) == 1


@pytest.mark.parametrize(
    ("kind", "text"),
    [(MarkerKind.KILL, "node0 killed"), (MarkerKind.PARTITION, "node0 partitioned")],
)
def test_markers_name_the_fault_and_the_election(kind: MarkerKind, text: str) -> None:
    cluster = Cluster()
    cluster.ask(0.5)
    cluster.ask(1.0, retried=0.6, leader=OTHER)
    election = Marker(1.47, MarkerKind.ELECTION, "node2 elected (term 2) after 480 ms", OTHER)

    found = cluster.explain(USUAL, Marker(0.99, kind, text, LEADER), election)

    assert describe_explanation(found).headline == f"Leader {text}; {election.text}"


def test_an_election_has_the_reason_for_which_the_leader_was_lost() -> None:
    cluster = Cluster()
    for tenth in range(10):
        cluster.ask(tenth / 10)
        cluster.ask(1.0, retried=0.6, leader=OTHER)
    cluster.hold(LEADER, StallCause.GC, 1.0, 1.1, loop=True)
    cluster.hold(LEADER, StallCause.GC, 1.105, 1.405, loop=True)
    cluster.hold(OTHER, StallCause.NO_LEADER, 1.05, 1.5, loop=False)
    found = cluster.explain()
    assert lines_of(found) == (
        "Leader node0 stalled for 400 ms (garbage collection)",
        "Then a new leader was elected. "
        "10 of the 10 slowest writes spent 600 ms of 602 ms on this.",
    )
    assert (found.kind, found.process) == (StallCause.GC, LEADER)


def test_a_leader_that_was_cut_off_was_lost_for_that() -> None:
    cluster = Cluster()
    cluster.ask(0.5)
    cluster.ask(1.0, retried=0.6, leader=OTHER)
    cluster.hold(LEADER, StallCause.NETWORK, 0.9, 1.4, loop=False)
    cluster.hold(OTHER, StallCause.NO_LEADER, 1.0, 1.5, loop=False)
    assert describe_explanation(cluster.explain()).headline == (
        "Leader node0 stalled for 400 ms (the network); a new leader was elected"
    )


def test_what_was_sent_before_there_was_a_leader_hides_nothing() -> None:
    cluster = Cluster()
    for _ in range(250):
        cluster.ask(1.0, retried=3.0)
    for second in range(5, 15):
        cluster.ask(float(second), majority=0.041)
        cluster.hold(FOLLOWER, StallCause.FDATASYNC, second + 0.001, second + 0.041, loop=False)
    found = cluster.explain()
    assert describe_explanation(found).headline.startswith("p99 spike: fdatasync on node1")
    assert len(found.requests) == 10


def test_without_an_election_nobody_waited_for_one() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second))
        cluster.ask(second + 0.1, retried=0.6)
        cluster.hold(LEADER, StallCause.GC, second + 0.1, second + 0.7, loop=True)
    assert (
        describe_explanation(cluster.explain()).headline
        == "p99 spike: garbage collection on node0 took 600 ms"
    )


def test_a_request_that_the_leader_does_not_tell_of_was_slow_elsewhere() -> None:
    cluster = Cluster()
    cluster.ask(1.0)
    cluster.ask(2.0, after=0.5, told=False)
    assert [stage.name for stage in cluster.explain().requests[0].stages] == ["outside the leader"]


def test_a_request_that_waited_for_the_one_before_was_queued() -> None:
    told = ClientRequest(1.0, 1.5, True, PORT, 1, 1.4)
    (request,) = explain([RequestTrace(2.0, CLIENT, requests=(told,))], 0.0, 2.0).requests
    assert [stage.name for stage in request.stages] == ["queued", "cluster"]


def test_a_disk_that_is_always_slow_is_named_too() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), majority=0.038)
        cluster.hold(FOLLOWER, StallCause.FDATASYNC, second + 0.001, second + 0.033, loop=False)
    assert (
        describe_explanation(cluster.explain(0.039)).headline
        == "Writes are disk-bound: fdatasync takes 82% of their latency"
    )


def test_stages_add_up_and_what_is_not_known_is_left_open() -> None:
    cluster = Cluster()
    for second in range(10):
        cluster.ask(float(second), before=0.01, majority=0.02, after=0.03, told=second % 2 == 0)
    found = cluster.explain()
    assert found.kind is None
    for request in found.requests:
        assert sum(stage.seconds for stage in request.stages) == pytest.approx(request.seconds)
        assert not list(request.causes)
    assert sorted(len(request.stages) for request in found.requests) == [1] * 5 + [4] * 5


def test_names_the_step_of_requests_that_the_program_has_timed() -> None:
    timed = tuple(
        TimedRequest("range", second, second + 0.2, (Step("read", second + 0.01, second + 0.17),))
        for second in range(10)
    )
    found = explain([RequestTrace(10.0, "etcd", timed=timed)], 0.0, 20.0)
    assert lines_of(found) == (
        'Slow requests spend 160 ms in "read" on etcd',
        "10 of the 10 slowest requests spent 160 ms of 200 ms on this.",
    )
    stages = [(stage.name, round(stage.seconds, 3)) for stage in found.requests[0].stages]
    assert stages == [("range", 0.01), ("read", 0.16), ("range", 0.03)]


def test_long_names_of_steps_have_room() -> None:
    name = "agreement among raft nodes before linearized reading"
    told = TimedRequest("range", 1.0, 1.2, (Step(name, 1.0, 1.2),))
    (request,) = explain([RequestTrace(2.0, "node0", timed=(told,))], 0.0, 2.0).requests
    assert lines(request, 160)[1].startswith(f"{name} node0 ")
    assert lines(request, 78)[1].startswith("agreement among raft node… node0 ")


def test_requests_that_take_longer_than_usual_count_before_the_others() -> None:
    timed = []
    for second in range(50):
        lock = 0.2 if second % 8 == 0 else 0.0
        steps = (
            Step("lock", second, second + lock),
            Step("work", second + lock, second + lock + 0.05),
        )
        timed.append(TimedRequest("GET /", second, steps[-1].ended, steps, median_seconds=0.05))
    found = explain([RequestTrace(50.0, "app", timed=tuple(timed))], 0.0, 60.0)
    assert describe_explanation(found).headline.endswith('in "lock" on app')
    assert describe_explanation(found).detail.startswith("7 of the 7 slowest requests")


def test_what_the_thread_ran_meanwhile_is_set_against_what_it_runs_as_a_rule() -> None:
    state = filled()
    # In this second node1 runs little but one function.
    change(state, START + 60, 1.0, 2, 300)
    held = (START + 60.1, START + 60.9)
    causes = (Cause(StallCause.CODE, "node1", *held), Cause(StallCause.CODE, "node1", *held))
    found = Explanation(None, StallCause.CODE, "node1", causes=causes)
    first, *_ = functions_during_stalls(state, found, START, START + 61)
    assert first.share > 0.9 > 0.5 > first.usual_share > 0
    assert (
        functions_during_stalls(state, replace(found, kind=StallCause.FDATASYNC), START, START + 61)
        == []
    )


@pytest.mark.parametrize(
    ("ran", "queued", "p50", "told"),
    [
        (0.2, 0.75, 0.8, "Its event loop runs 20% of the time, and waits for a CPU 75%."),
        (0.9, 0.05, 0.8, "Its event loop runs 90% of the time, and waits for a CPU 5%."),
        (0.9, 0.05, 0.02, ""),
        (0.2, 0.05, 0.8, ""),
    ],
)
def test_where_all_requests_are_slow_the_leader_cannot_keep_up(
    ran: float, queued: float, p50: float, told: str
) -> None:
    state = make_state()
    state.apply(TargetsChanged(0.0, (Target(LEADER, PID, Role.LEADER),)))
    state.apply(NodeStatus(1.0, LEADER, PID, NodeState.UP, Role.LEADER, 1))
    for second in range(1, 10):
        state.apply(StressStats(float(second), 1.0, 900, 0, 450, 450, p50, p50, p50, 800, 0, 0))
        threads = (ThreadActivity(PID, "node", ran, queued, 100, ()),)
        state.apply(
            process_activity(float(second), 1.0, LEADER, PID, user_seconds=ran, threads=threads)
        )
    headline = "Leader node0 is saturated: requests take 800 ms" if told else ""
    assert lines_of(explain_slow_requests(state, 0.0, 20.0)) == (headline, told)
