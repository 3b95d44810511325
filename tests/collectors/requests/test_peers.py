"""Tests telling a cluster's clients from its peers, and relating requests to replication."""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any

import pytest

from kvtop.analysis.requests.replication import AwaitedPeers, awaited_peers
from kvtop.collectors.peers.directory import Described, PeerDirectory
from kvtop.collectors.requests.connects import Connects
from kvtop.collectors.requests.peer_links import Refusals, measure_links
from kvtop.collectors.requests.protocols.base import MessageKind, RequestLabel
from kvtop.collectors.requests.records import Exchange, is_front_request
from kvtop.collectors.requests.replication import measure_peer_calls
from kvtop.collectors.requests.senders import Senders
from kvtop.model.events import Misses, PeerCalls, RefusedConnections, RouteTiming, ServedRequests
from kvtop.targets.peers import Server

NAMES = {1: "n1", 2: "n2"}
STATUS_PORT = "port 2381"
BEAT = 0.025


def exchange(name: str = "", began: float = 0.0, ended: float = 0.001, **fields: Any) -> Exchange:
    label = RequestLabel(kind=MessageKind.REQUEST, name=name)
    return Exchange(1, False, 1, 0, 1, 1, began, began, ended, ended, "port 1", label)._replace(
        **fields
    )


def counted(*exchanges: Exchange) -> list[str]:
    servers = {
        pid: Server(pid, "", frozenset([f"127.0.0.1:{pid}"]), (), frozenset()) for pid in NAMES
    }
    described = Described(NAMES, status_ports={1: 2381}, status_requests=frozenset(["GET /raft"]))
    senders = Senders(lambda: PeerDirectory([NAMES], described, servers, probes=frozenset([9])))
    return [request.name for request in filter(is_front_request, senders.sort(exchanges))]


@pytest.mark.parametrize(("caller", "expected"), [(2, []), (3, ["POST /append"])])
def test_a_brief_connection_is_told_by_its_traced_call(caller: int, expected: list[str]) -> None:
    call = exchange(is_call=True, pid=caller, endpoint="127.0.0.1:1", message_id=5, connection=1)

    assert counted(call, exchange("POST /append", message_id=5, connection=2)) == expected


@pytest.mark.parametrize(
    "monitor", [exchange("GET /raft"), exchange("GET /metrics"), exchange(connection=9)]
)
def test_a_request_for_the_status_is_no_clients(monitor: Exchange) -> None:
    assert counted(monitor) == []


def test_the_status_port_is_for_monitors_if_clients_have_another() -> None:
    assert counted(exchange("GET /vars", endpoint=STATUS_PORT), exchange("SET")) == ["SET"]


def test_clients_that_write_at_the_status_port_count() -> None:
    shared = (exchange(name, endpoint=STATUS_PORT) for name in ("GET /kv", "PUT /kv"))

    assert counted(*shared, exchange("SET")) == ["GET /kv", "PUT /kv", "SET"]


def test_a_server_without_peers_keeps_all_of_its_routes() -> None:
    assert len(Senders(PeerDirectory).sort([exchange("GET /metrics")])) == 1


def without_description(selected: str, *directions: tuple[str, str]) -> PeerDirectory:
    servers = {
        pid: Server(pid, "", frozenset([f"127.0.0.1:{pid}"]), (), frozenset()) for pid in NAMES
    }
    return PeerDirectory(
        [NAMES],
        servers=servers,
        selected=frozenset(selected.split()),
        directions=frozenset(directions),
    )


@pytest.mark.parametrize(
    ("directory", "is_counted"),
    [
        pytest.param(without_description("n1", ("n2", "n1")), True, id="only a guess"),
        pytest.param(without_description("n1 n2"), False, id="selected"),
        pytest.param(without_description("n1", ("n2", "n1"), ("n1", "n2")), False, id="mutual"),
    ],
)
def test_a_possible_peer_is_named_and_counts_as_a_client_until_it_is_confirmed(
    directory: PeerDirectory, is_counted: bool
) -> None:
    call = exchange(is_call=True, pid=2, endpoint="127.0.0.1:1", message_id=5, connection=1)

    _, request = Senders(lambda: directory).sort([call, exchange(message_id=5, connection=2)])

    assert (request.peer, is_front_request(request)) == ("n2", is_counted)


@pytest.mark.parametrize(("selected", "expected"), [("n1", 0), ("n1 n2", 1)])
def test_a_single_peer_is_enough_if_it_is_a_member(selected: str, expected: int) -> None:
    call = exchange(is_call=True, peer="n2", endpoint="127.0.0.1:2")

    assert len(list(measure_peer_calls([call], without_description(selected)))) == expected


def test_a_link_has_its_connections_and_the_time_of_their_handshakes() -> None:
    handshake = exchange("", 1.001, 1.003, is_call=True, peer="n2", connecting=1.0, read=1.003)
    handshake = handshake._replace(label=RequestLabel(MessageKind.HANDSHAKE))
    message = exchange("", 1.003, 1.004, is_call=True, peer="n2", request_bytes=70)
    connects = [Connects(1, "127.0.0.1:2", established=1)]

    [link] = measure_links([handshake, message], connects, without_description("n1 n2"))

    assert (link.connections, link.messages, link.sent_bytes) == (1, 1, 70)
    assert link.setup_seconds == pytest.approx(0.003)


def test_a_refusal_ends_when_the_address_accepts_a_connection() -> None:
    refusals, directory = Refusals(), without_description("n1 n2")

    [first] = refusals.update([Connects(1, "127.0.0.1:3", refused=4)], directory)
    [second] = refusals.update([Connects(1, "127.0.0.1:3", established=1, refused=1)], directory)

    assert (first.count, second.count) == (4, 0)


def test_localhost_does_not_refuse_if_only_its_ipv6_address_does() -> None:
    connects = Connects(1, "[::1]:2", refused=4), Connects(1, "127.0.0.1:2", established=4)

    assert Refusals().update(connects, without_description("n1 n2")) == []


def test_the_refusals_of_a_process_without_peers_are_left_out() -> None:
    assert Refusals().update([Connects(9, "127.0.0.1:3", refused=4)], PeerDirectory()) == []


def noise(count: int, seconds: float, seed: int = 1) -> list[float]:
    generator = random.Random(seed)
    return [generator.uniform(0, seconds) for _ in range(count)]


def judged(requests: Iterable[Exchange], sent: Iterable[float]) -> AwaitedPeers | None:
    """Judge requests beside calls of 1 ms, which are sent to two peers at the given times."""
    calls = [
        exchange("", time, time + 0.001, is_call=True, peer=peer, endpoint=peer)
        for time in sent
        for peer in "ab"
    ]
    measured = tuple(measure_peer_calls([*requests, *calls], PeerDirectory()))
    return awaited_peers([ServedRequests(5.0, 5.0, 5.0, peer_calls=measured)], 5.0).get(1)


def test_calls_that_follow_each_request_at_once_show_replication() -> None:
    """The peers are never without a call, so no request lacks one, not even by chance."""
    starts = list(accumulate(0.06 + late for late in noise(60, 0.001)))
    requests = [exchange("", start, start + 0.0599) for start in starts]

    peers = judged(requests, (start + 0.0001 for start in starts))

    assert peers and (peers.are_called_at_once, peers.are_called_by_timer) == (True, False)


HEARTBEATS = [BEAT * number + late for number, late in enumerate(noise(200, 0.0001, seed=2))]


@pytest.mark.parametrize("beats", [1, 2])
@pytest.mark.parametrize("phase", [0.003, 0.01, 0.02])
def test_reads_that_last_a_multiple_of_the_heartbeat_do_not_wait_for_it(
    beats: int, phase: float
) -> None:
    durations = (beats * BEAT - 0.0001 + late for late in noise(200 // beats, 0.0002))
    times = accumulate(durations, initial=phase)

    assert judged((exchange("", *pair) for pair in pairwise(times)), HEARTBEATS) is None


def test_reads_of_clients_with_the_rhythm_of_the_heartbeat_do_not_wait_for_it() -> None:
    starts = [beat + offset for beat in HEARTBEATS[::4] for offset in (0.02, 0.047)]

    assert judged((exchange("", start, start + 0.01) for start in starts), HEARTBEATS) is None


def test_only_the_routes_that_wait_for_the_peers_are_divided() -> None:
    waits = zip(HEARTBEATS, noise(200, BEAT), strict=True)
    writes = [exchange("PUT /", beat - wait, beat + 0.002) for beat, wait in waits]
    reads = [exchange("GET /", start, start + BEAT) for start in noise(20, 4.8)]

    peers = judged([*writes, *reads], HEARTBEATS)

    assert peers and peers.routes == {"PUT /"}


def test_a_fixed_delay_before_each_call_is_no_heartbeat() -> None:
    requests, sent, now = [], [], 0.0
    for delay, rest in zip(noise(200, 0.0005), noise(200, 0.0005, seed=2), strict=True):
        sent.append(now + 0.02 + delay)
        requests.append(exchange("", now, now := sent[-1] + 0.0011 + rest))

    peers = judged(requests, sent)

    assert peers and not peers.are_called_by_timer


def test_a_client_that_never_pauses_waits_for_the_heartbeat_if_its_replies_vary() -> None:
    replies = [
        beat + 0.0011 + rest for beat, rest in zip(HEARTBEATS, noise(200, 0.01), strict=True)
    ]

    peers = judged((exchange("", *pair) for pair in pairwise(replies)), HEARTBEATS)

    assert peers and peers.are_called_by_timer


def test_the_last_arrival_before_each_heartbeat_does_not_make_the_calls_prompt() -> None:
    requests = [
        exchange("", beat - wait - early, beat + 0.002)
        for beat, early in zip(HEARTBEATS, noise(200, 0.003), strict=True)
        for wait in (0.006, 0.012, 0.019)
    ]

    peers = judged(requests, HEARTBEATS)

    assert peers and peers.are_called_by_timer


def is_in_step(requests: Iterable[tuple[float, float]], weight: float = 1.0) -> bool:
    """Judge requests, given by their start and end, beside 200 heartbeats to two peers."""
    calls = [
        exchange("", beat * BEAT, beat * BEAT + 0.001, is_call=True, peer=peer, endpoint=peer)
        for beat in range(200)
        for peer in ("a", "b")
    ]
    calls[0] = calls[0]._replace(weight=weight)
    measured = measure_peer_calls(
        [*calls, *(exchange("", *times) for times in requests)], PeerDirectory()
    )
    return bool(awaited_peers([ServedRequests(5.0, 5.0, 5.0, (), peer_calls=tuple(measured))], 5.0))


def waiting_for_heartbeats(count: int) -> list[tuple[float, float]]:
    waits = enumerate(noise(count, 0.015), 1)
    return [(beat * BEAT - 0.005 - wait, beat * BEAT + 0.002) for beat, wait in waits]


def test_replies_that_follow_the_heartbeats_are_in_step() -> None:
    assert is_in_step(waiting_for_heartbeats(100))


def test_a_few_such_replies_may_be_chance() -> None:
    assert not is_in_step(waiting_for_heartbeats(10))


def test_nothing_is_concluded_if_calls_were_left_out() -> None:
    assert not is_in_step(waiting_for_heartbeats(100), weight=2.0)


@pytest.mark.parametrize("seconds", [0.01, 0.03, 0.1])
def test_requests_into_which_heartbeats_merely_fall_are_not_in_step(seconds: float) -> None:
    generator = random.Random(1)
    starts = [generator.uniform(0, 4.8) for _ in range(150)]

    assert not is_in_step((start, start + seconds) for start in starts)


@pytest.mark.parametrize(("calls", "expected"), [(10, []), (2, ["POST /append"])])
def test_sampled_brief_connections_are_told_by_their_sums(calls: int, expected: list[str]) -> None:
    call = exchange("POST /append", is_call=True, pid=2, endpoint="127.0.0.1:1", weight=calls)

    assert counted(call, exchange("POST /append", connection=2, weight=10)) == expected


def test_calls_between_the_heartbeats_make_the_gaps_irregular() -> None:
    writes = [0.031 * write for write in range(32)]
    times = [*(0.05 * beat for beat in range(20)), *writes]
    calls = [
        exchange("", sent, sent + 0.001, is_call=True, peer=peer, endpoint=peer)
        for sent in times
        for peer in "ab"
    ]
    requests = [exchange("", sent - 0.0001, sent + 0.002) for sent in writes]

    [measured] = measure_peer_calls([*calls, *requests], PeerDirectory())

    assert measured.regular_gaps < measured.gaps / 2


@pytest.mark.parametrize(("client_seconds", "expected"), [(3.0, ("a", "b")), (0.1, ())])
def test_peers_are_overdue_only_while_a_client_waits(
    client_seconds: float, expected: tuple[str, ...]
) -> None:
    calls = [
        exchange(ended=3.0, is_call=True, peer=peer, endpoint=peer, is_unanswered=True)
        for peer in "ab"
    ]
    request = exchange(ended=client_seconds, is_unanswered=True)
    [measured] = measure_peer_calls([*calls, request], PeerDirectory())

    assert measured.overdue == expected


def test_a_slow_heartbeat_is_recognized_within_ten_seconds() -> None:
    """Each interval has only two heartbeats, and its last reply follows its last call."""
    intervals, earlier = [], list[Exchange]()
    for second in range(1, 11):
        beats = second + 0.1, second + 0.6
        waits = zip(beats, (0.47, 0.43) if second % 2 else (0.41, 0.46), strict=True)
        requests = [exchange("", beat - wait, beat + 0.03) for beat, wait in waits]
        calls = [
            exchange("", beat, beat + 0.001, is_call=True, peer=peer, endpoint=peer)
            for beat in beats
            for peer in "ab"
        ]
        measured = measure_peer_calls([*requests, *calls], PeerDirectory(), second + 1.0, earlier)
        earlier = calls
        intervals.append(ServedRequests(second + 1.0, 1.0, 1.0, peer_calls=tuple(measured)))

    [peers] = awaited_peers(intervals, 5.0).values()

    assert peers.are_called_by_timer


@pytest.mark.parametrize("is_refused", [True, False])
def test_prompt_calls_to_one_peer_are_not_taken_for_replication(is_refused: bool) -> None:
    """The process may be a follower that forwards requests, and any service may refuse it."""
    calls = PeerCalls(1, ("a",), 100, (RouteTiming("SET", Misses(0, 0.0), Misses(0, 30.0)),))
    refusals = (RefusedConnections(1, "n1", "b", 100),) if is_refused else ()
    interval = ServedRequests(5.0, 1.0, 1.0, peer_calls=(calls,), refusals=refusals)

    assert not awaited_peers([interval], 5.0)
