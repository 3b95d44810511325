"""Tests splitting a 24 ms request into replication phases. Times are in milliseconds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.replication import AwaitedPeers
from kvtop.analysis.requests.stages import Phase
from kvtop.model.events import Hop, KernelState, ObservedExchange, Precision, ThreadInterval
from tests.factories.observed import PID, Calling, InState, Part, WaitingFor, observed

SENDER, BYSTANDER = 20, 21
POLLED = WaitingFor("applier", InState(KernelState.SLEEP, 0.024))
HEARTBEATS = ("a", 18, 19), ("b", 18, 30)


def phases(
    calls: Sequence[tuple[str, int, int]] = HEARTBEATS,
    part: Part = POLLED,
    peers: str = "ab",
    meanwhile: KernelState = KernelState.EVENTS,
    since: float = 0.0,
    has_timer: bool = True,
    route: str = "SET",
) -> dict[Phase, int]:
    """``meanwhile`` is the state of an unrelated thread until the heartbeat."""
    report = observed("SET", [part], 0.0)
    exchanges = [
        ObservedExchange(
            number,
            True,
            PID,
            SENDER,
            SENDER,
            began / 1e3,
            ended / 1e3,
            ended / 1e3,
            ended / 1e3,
            peer,
            "",
        )
        for number, (peer, began, ended) in enumerate(calls, 10)
    ]
    other = ThreadInterval(PID, BYSTANDER, since, 0.018, 0.018 - since, meanwhile, Precision.TRACED)
    report = replace(
        report, exchanges=(*report.exchanges, *exchanges), intervals=(*report.intervals, other)
    )
    awaited = AwaitedPeers(tuple(peers), has_timer, routes=frozenset([route]))
    [request] = Attributor(report, peers={PID: awaited}).requests()
    sums = Counter[Phase]()
    for stage in request.stages:
        sums[stage.phase] += round(1e3 * stage.seconds)
    return +sums


def test_the_first_of_two_peers_completes_the_majority() -> None:
    assert phases() == {Phase.HEARTBEAT: 18, Phase.REPLICATION: 1, Phase.APPLY: 5}


def test_of_four_peers_two_must_answer() -> None:
    calls = ("a", 18, 19), ("b", 18, 21), ("c", 18, 23)

    assert phases(calls, peers="abcd")[Phase.REPLICATION] == 3


def test_the_wait_for_the_previous_batch_is_replication() -> None:
    assert phases([("a", -5, 10), ("a", 10, 23)]) == {Phase.REPLICATION: 23, Phase.APPLY: 1}


def test_a_call_from_before_the_request_cannot_have_its_entry() -> None:
    assert phases([("a", -5, 10)]) == {Phase.BLOCKED: 24}


def test_a_sync_before_the_call_is_no_wait_for_the_heartbeat() -> None:
    assert Phase.HEARTBEAT not in phases(meanwhile=KernelState.SYNC)


def test_a_thread_that_spins_does_not_hide_the_heartbeat() -> None:
    assert phases(meanwhile=KernelState.RUNNING)[Phase.HEARTBEAT] == 18


def test_the_requests_own_computing_stays_what_it_is() -> None:
    assert phases(part=InState(KernelState.RUNNING, 0.024)) == {Phase.WORKING: 24}


def test_the_requests_own_sleep_stays_what_it_is() -> None:
    assert phases(part=InState(KernelState.SLEEP, 0.024)) == {Phase.WORKING: 24}


def test_the_requests_own_timed_wait_stays_its_own() -> None:
    """That is how Java sleeps. The stack of the request's thread then names the function."""
    part = InState(KernelState.FUTEX_TIMED, 0.024)

    assert phases([("a", 1, 2), ("b", 1, 2)], part, has_timer=False) == {Phase.WORKING: 24}


def test_work_that_another_thread_begins_is_no_wait_for_the_heartbeat() -> None:
    assert phases(meanwhile=KernelState.RUNNING, since=0.001)[Phase.HEARTBEAT] == 1


def test_calls_that_leave_irregularly_are_no_heartbeats() -> None:
    assert phases(has_timer=False) == {Phase.UNSENT: 18, Phase.REPLICATION: 1, Phase.APPLY: 5}


def test_a_request_is_not_divided_because_another_route_waits_for_the_peers() -> None:
    assert phases(route="DEL") == {Phase.BLOCKED: 24}


def test_a_request_that_is_passed_on_to_one_peer_is_not_replicated() -> None:
    assert phases((), Calling(Hop("a", 0), seconds=0.024)) == {Phase.CALLING: 24}
