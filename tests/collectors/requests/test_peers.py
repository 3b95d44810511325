"""Whose requests count in a cluster, and whether they are in step with the calls to its peers."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import pytest

from kvtop.analysis.requests.replication import awaited_peers
from kvtop.collectors.bpf.pacing import is_front_request
from kvtop.collectors.peers.directory import Described, PeerDirectory
from kvtop.collectors.requests.protocols.base import MessageKind, RequestLabel
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.replication import measure_peer_calls
from kvtop.collectors.requests.senders import Senders
from kvtop.model.events import ServedRequests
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


def is_in_step(requests: Iterable[tuple[float, float]], weight: float = 1.0) -> bool:
    """Judge requests, given by their start and end, beside 200 heartbeats to two peers."""
    calls = [
        exchange("", beat * BEAT, beat * BEAT + 0.001, is_call=True, peer=peer, endpoint=peer)
        for beat in range(200)
        for peer in ("a", "b")
    ]
    calls[0] = calls[0]._replace(weight=weight)
    measured = measure_peer_calls([*calls, *(exchange("", *times) for times in requests)])
    return bool(awaited_peers([ServedRequests(5.0, 5.0, 5.0, (), peer_calls=tuple(measured))], 5.0))


def waiting_for_heartbeats(count: int) -> list[tuple[float, float]]:
    return [(beat * BEAT - 0.015, beat * BEAT + 0.002) for beat in range(1, count + 1)]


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
    times = [*(0.05 * beat for beat in range(20)), *(0.031 * write for write in range(32))]
    [measured] = measure_peer_calls(
        [
            exchange("", sent, sent + 0.001, is_call=True, peer=peer, endpoint=peer)
            for sent in times
            for peer in "ab"
        ]
    )

    assert measured.regular_gaps < measured.gaps / 2


@pytest.mark.parametrize(("client_seconds", "expected"), [(3.0, ("a", "b")), (0.1, ())])
def test_peers_are_overdue_only_while_a_client_waits(
    client_seconds: float, expected: tuple[str, ...]
) -> None:
    calls = [
        exchange(ended=3.0, is_call=True, peer=peer, endpoint=peer, is_unanswered=True)
        for peer in "ab"
    ]
    [measured] = measure_peer_calls([*calls, exchange(ended=client_seconds, is_unanswered=True)])

    assert measured.overdue == expected
