"""Tests decoding the BPF program's records, and downsampling a burst of them."""

from __future__ import annotations

import random
import socket
from collections import Counter

import pytest

from kvtop.collectors.requests.protocols.base import CONTROL
from kvtop.collectors.requests.protocols.connections import Connections
from kvtop.collectors.requests.records import (
    ABANDONED,
    CERTAIN,
    CLOSED_BY_SERVER,
    OPEN,
    RECORD_CALL,
    SAMPLED,
    Exchange,
    decode_exchange,
    decode_exchanges,
)
from kvtop.collectors.requests.responses import Responses
from kvtop.collectors.requests.route_stats import count_routes
from kvtop.model.events import Outcomes
from tests.collectors.requests.protocols.wire import tls
from tests.collectors.requests.synthetic import raw_exchange

NOW = 100.0


def decode(data: bytes) -> Exchange:
    return decode_exchange(data, NOW, Connections())


def test_the_weight_is_the_inverse_of_the_chance_to_be_reported() -> None:
    assert decode(raw_exchange(1, 2, chance=CERTAIN // 8)).weight == 8


@pytest.mark.parametrize(
    ("family", "host", "endpoint"),
    [
        (socket.AF_INET, "10.0.0.5", "10.0.0.5:80"),
        (socket.AF_INET6, "::1", "[::1]:80"),
        (socket.AF_INET6, "::ffff:10.0.0.5", "10.0.0.5:80"),
    ],
)
def test_a_call_has_the_address_of_its_server(
    family: socket.AddressFamily, host: str, endpoint: str
) -> None:
    address = socket.inet_pton(family, host)

    call = decode(raw_exchange(1, 2, type=RECORD_CALL, family=family, address=address))

    assert call.endpoint == endpoint


@pytest.mark.parametrize("count", [100, 101, 149, 1234])
def test_a_burst_is_thinned_out_but_keeps_its_count_and_its_slowest(count: int) -> None:
    draws = random.Random(0).sample(range(CERTAIN), count)
    burst = [raw_exchange(1, 2 + index / 1000, draw=draw) for index, draw in enumerate(draws)]

    exchanges = decode_exchanges(burst, NOW, 100, Connections())

    assert len(exchanges) <= 100
    assert sum(exchange.weight for exchange in exchanges) == pytest.approx(count)
    assert set(map(decode, burst[-50:])) <= set(exchanges)


def test_a_request_that_stays_sampled_in_a_burst_keeps_all_of_its_calls() -> None:
    burst = []
    for number, draw in enumerate(random.Random(0).sample(range(CERTAIN), 100), start=1):
        burst.append(raw_exchange(1, 3, id=number, draw=draw, flags=SAMPLED))
        burst += [raw_exchange(1, 2, type=RECORD_CALL, parent=number, draw=draw)] * 7

    exchanges = decode_exchanges(burst, NOW, 300, Connections())

    calls = Counter(exchange.parent for exchange in exchanges)
    assert {calls[exchange.id] for exchange in exchanges if exchange.is_sampled} == {7}


@pytest.mark.parametrize(("last_call", "name"), [(0, ""), (1, "POST /checkout")])
def test_an_abandoned_request_with_cut_headers_needs_a_call(last_call: int, name: str) -> None:
    head = b"POST /checkout HTTP/1.1\r\nCookie: a"
    fields = {"request_bytes": 900, "response_parts": 0, "last_call": last_call}

    assert decode(raw_exchange(1, 2, head, b"", flags=ABANDONED, **fields)).label.name == name


def test_stray_data_on_a_reset_connection_is_no_request() -> None:
    end_of_fastcgi_input = b"\x01\x05\x00\x01\x00\x00\x00\x00"
    stray = raw_exchange(1, 2, end_of_fastcgi_input, b"", response_parts=0, port=0)

    assert decode(stray).label == CONTROL


OK, LENGTH = b"HTTP/1.1 200 OK\r\n", b"Content-Length: 50\r\n"


def silent_after(
    response: bytes, seconds: float, method: bytes = b"GET", flags: int = 0
) -> Exchange:
    """Decode a request whose response was sent at 2 s, and was followed by a silence."""
    request = method + b" / HTTP/1.1\r\n\r\n"
    silent_until = round((2 + seconds) * 1e9)
    return decode(raw_exchange(1, 2, request, response, silent_until=silent_until, flags=flags))


@pytest.mark.parametrize(
    ("method", "response", "ended"),
    [
        (b"GET", OK + LENGTH + b"\r\nabc", 8),
        (b"GET", OK + LENGTH + b"\r\n" + bytes(50), 2),
        (b"HEAD", OK + LENGTH + b"\r\n", 2),
        (b"GET", b"HTTP/1.1 204 No Content\r\n" + LENGTH + b"\r\n", 2),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\n" + LENGTH + b"\r\n", 2),
        (b"GET", OK + LENGTH + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n", 2),
        (b"GET", OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n", 8),
        (b"GET", OK + b"\r\nabc", 2),
    ],
    ids=["short", "complete", "HEAD", "204", "304", "chunked", "no last chunk", "no length"],
)
def test_a_silence_is_latency_only_after_a_short_response(
    method: bytes, response: bytes, ended: float
) -> None:
    assert silent_after(response, 6, method).ended == pytest.approx(ended)


@pytest.mark.parametrize(("flags", "stalled_seconds"), [(0, 0), (CLOSED_BY_SERVER, 1)])
def test_a_brief_silence_is_a_stall_only_if_the_server_closes_the_connection(
    flags: int, stalled_seconds: float
) -> None:
    request = silent_after(OK + LENGTH + b"\r\nabc", 1, flags=flags)

    assert request.stalled_seconds == pytest.approx(stalled_seconds)


CHUNKS = OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n"


@pytest.mark.parametrize(
    ("response", "flags", "outcomes"),
    [
        pytest.param(OK + LENGTH + b"\r\nabc", CLOSED_BY_SERVER, Outcomes(failed=1), id="short"),
        pytest.param(CHUNKS, CLOSED_BY_SERVER, Outcomes(failed=1), id="no last chunk"),
        pytest.param(OK, CLOSED_BY_SERVER, Outcomes(failed=1), id="within the headers"),
        pytest.param(OK + b"\r\nabc", CLOSED_BY_SERVER, Outcomes(succeeded=1), id="no length"),
        pytest.param(CHUNKS, 0, Outcomes(unseen=1), id="the client leaves"),
    ],
)
def test_a_response_that_the_server_cuts_short_has_failed(
    response: bytes, flags: int, outcomes: Outcomes
) -> None:
    [route] = count_routes([silent_after(response, 0, flags=flags)], lambda request: False)

    assert route.outcomes == outcomes


@pytest.mark.parametrize(
    ("header", "has_succeeded"), [(b"Connection: close", True), (b"A: b", False)]
)
def test_a_response_of_unknown_length_needs_to_announce_that_the_connection_closes(
    header: bytes, has_succeeded: bool
) -> None:
    response = OK + header + b"\r\nCookie: a"
    raw = raw_exchange(1, 2, response=response, response_bytes=900, flags=CLOSED_BY_SERVER)

    assert decode(raw).has_succeeded == has_succeeded


@pytest.mark.parametrize(("head", "name"), [(b"GET / HTTP/1.1\r\n\r\n", "GET /"), (b"bye", "")])
def test_a_message_that_the_server_drops_at_once_counts_only_if_it_is_a_known_request(
    head: bytes, name: str
) -> None:
    raw = raw_exchange(1, 1.001, head, b"", response_parts=0, flags=ABANDONED | CLOSED_BY_SERVER)

    label = decode(raw).label

    assert (label.name, label == CONTROL) == (name, not name)


@pytest.mark.parametrize("is_last", [False, True])
def test_a_response_that_tcp_still_holds_back_counts_only_as_a_lower_bound(is_last: bool) -> None:
    held = decode(raw_exchange(NOW - 0.02, NOW - 0.01, held_since=1, flags=OPEN))

    routes = count_routes(Responses().settle([held], NOW, is_last), lambda request: False)

    bounds = [(route.lower_bounds, route.max_seconds) for route in routes]
    assert bounds == [(1, pytest.approx(0.02))] * is_last


def test_a_response_that_its_client_waits_for_in_vain_has_failed() -> None:
    assert silent_after(CHUNKS, 1).is_error


@pytest.mark.parametrize(("later_bytes", "is_lower_bound"), [(24, False), (40, True), (2000, True)])
def test_an_encrypted_response_that_goes_on_after_a_pause_has_only_a_lower_bound(
    later_bytes: int, is_lower_bound: bool
) -> None:
    record = tls(23, 80)
    sizes = {"paused_bytes": len(record), "response_bytes": len(record) + later_bytes}

    exchange = decode(raw_exchange(1, 3, record, record, paused=2_000_000_000, **sizes))

    assert (exchange.seconds, exchange.is_lower_bound) == (pytest.approx(1), is_lower_bound)
