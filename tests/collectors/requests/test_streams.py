"""The frames of HTTP/2 become one exchange for each stream."""

from __future__ import annotations

import socket
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.multiplexing import MultiplexingDetector
from kvtop.collectors.requests.protocols.base import MAX_LABEL_LENGTH, DecodingBudget, MessageKind
from kvtop.collectors.requests.protocols.http2 import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    MAX_BLOCK_BYTES,
    PADDED,
    PRIORITY,
    RST_STREAM,
    WINDOW_UPDATE,
)
from kvtop.collectors.requests.records import CLOSED_BY_SERVER, OPEN, Exchange
from kvtop.collectors.requests.streams import (
    BACKLOG,
    CLOSED,
    CONTINUES_PAYLOAD,
    FRAMES,
    FROM_CLIENT,
    HELD,
    IS_CALL,
    LOST,
    MAX_OPEN_STREAMS,
    RawFrames,
    Streams,
    StreamSampling,
)
from tests.collectors.requests.protocols.wire import SECRET, header_field, http2

GET, POST, OK, NEWEST = b"\x82\x86", b"\x83\x86", b"\x88", b"\xbe"
GRPC = header_field("content-type", "application/grpc")
LAST = END_HEADERS | END_STREAM
SETTINGS = http2(4, 0, 0, b"")
_INODES = count(1)


def get(stream: int, path: str = "/a") -> bytes:
    return http2(HEADERS, LAST, stream, GET + header_field(":path", path))


def rpc(stream: int, flags: int = END_STREAM) -> bytes:
    block = POST + header_field(":path", "/shop.v1.Pricing/GetPriceOfTheDayInEuros") + GRPC
    return http2(HEADERS, END_HEADERS, stream, block) + data(stream, flags)


def headers(stream: int, block: bytes = OK, flags: int = END_HEADERS) -> bytes:
    return http2(HEADERS, flags, stream, block)


def data(stream: int, flags: int = 0) -> bytes:
    return http2(DATA, flags, stream, b"")


def ok(stream: int) -> bytes:
    return headers(stream) + data(stream, END_STREAM)


def trailers(stream: int, status: int = 0) -> bytes:
    return headers(stream, header_field("grpc-status", str(status)), LAST)


class Peer:
    """Makes the records of one connection. Times are in seconds."""

    def __init__(self, flags: int = 0) -> None:
        self.records: list[bytes] = []
        self.streams = Streams(DecodingBudget())
        self.blocked_seconds = self.released = 0.0
        self._raw = RawFrames(flags=flags, inode=next(_INODES), family=socket.AF_INET, port=80)

    def add(self, time: float, frames: bytes = b"", flags: int = 0) -> None:
        ns = round(time * 1e9)
        raw = self._raw._replace(time=ns + 1, arrived=ns, flags=self._raw.flags | flags)
        raw = raw._replace(
            blocked_ns=round(self.blocked_seconds * 1e9), released=round(self.released * 1e9)
        )
        self.records.append(FRAMES.pack(*raw) + frames)

    def client(self, time: float, frames: bytes, flags: int = 0) -> None:
        self.add(time, frames, FROM_CLIENT | flags)

    def server(self, time: float, frames: bytes) -> None:
        self.add(time, frames)

    def read(self, now: float = 100.0, flags: int = 0, is_last: bool = False) -> list[Exchange]:
        self.add(now, flags=OPEN | flags)
        records, self.records = self.records, []
        return self.streams.decode(records, now, StreamSampling(), is_last).exchanges


def timed(exchanges: list[Exchange]) -> list[tuple[str, float]]:
    return [(exchange.name, round(exchange.seconds, 3)) for exchange in exchanges]


def not_measurable(exchanges: list[Exchange]) -> tuple[str, ...]:
    return MultiplexingDetector().describe(exchanges)


@pytest.mark.parametrize("side", [0, IS_CALL], ids=["served", "called"])
def test_each_response_is_paired_with_its_own_request(side: int) -> None:
    peer = Peer(side)
    peer.client(1, get(1, f"/slow?{SECRET}"))
    peer.client(2, get(3, "/users/42"))
    peer.server(2.5, ok(3) + headers(1))
    peer.server(4, data(1, END_STREAM))

    exchanges = peer.read()

    assert timed(exchanges) == [("GET /users/{id}", 0.5), ("GET /slow", 3)]
    assert [exchange.status for exchange in exchanges] == ["200", "200"]


@pytest.mark.parametrize(
    ("code", "status", "is_error"),
    [(0, "OK", False), (5, "NOT_FOUND", False), (14, "UNAVAILABLE", True)],
)
def test_an_rpc_has_its_method_and_its_status(code: int, status: str, is_error: bool) -> None:
    peer = Peer()
    peer.client(1, rpc(1))
    peer.server(2, headers(1) + data(1) + trailers(1, code))

    [request] = peer.read()

    assert request.name == "POST /shop.v1.Pricing/GetPriceOfTheDayInEuros"
    assert (request.status, request.is_error) == (status, is_error)
    assert request.label.kind is MessageKind.REQUEST


def test_an_rpc_on_an_old_connection_has_a_time_but_no_name_or_status() -> None:
    peer = Peer()
    peer.client(1, headers(901, POST + NEWEST) + data(901, END_STREAM))
    peer.server(2, ok(899) + headers(901, OK + NEWEST, LAST))

    [request] = peer.read()

    assert (request.name, request.status) == ("port 80 (HTTP/2)", "")
    assert request.seconds == pytest.approx(1)


def test_a_request_is_unanswered_until_its_response_begins() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(1, SETTINGS)
    [request] = peer.read(now=3)
    assert request.is_unanswered

    peer.server(4, ok(1))

    assert [(exchange.id, exchange.is_unanswered) for exchange in peer.read()] == [
        (request.id, False)
    ]


def test_frames_sent_to_a_server_of_another_protocol_are_no_request() -> None:
    peer = Peer()
    peer.client(1, get(1))

    assert peer.read() == []


def test_a_request_begins_once_its_client_has_finished_it() -> None:
    peer = Peer()
    peer.client(1, rpc(1, flags=0))
    peer.server(1, SETTINGS)
    assert peer.read(now=5) == []

    peer.client(9, data(1, END_STREAM))
    peer.server(10, trailers(1))

    assert [exchange.seconds for exchange in peer.read()] == [pytest.approx(1)]


@pytest.mark.parametrize("window", [0, 1], ids=["connection", "stream"])
def test_the_wait_for_a_window_is_the_clients_time(window: int) -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(2, headers(1) + data(1))
    peer.client(5, http2(WINDOW_UPDATE, 0, window, b""))
    peer.server(5, data(1, END_STREAM))

    assert timed(peer.read()) == [("GET /a", 1)]


def test_many_short_waits_for_the_window_are_the_clients_time_too() -> None:
    peer = Peer()
    peer.client(1, get(1) + get(3))
    peer.server(2, headers(1) + headers(3) + data(1))
    for step in range(1, 101):
        peer.client(2 + step / 100, http2(WINDOW_UPDATE, 0, 0, b""))
        peer.server(2 + step / 100, data(3 if step % 2 else 1))
    peer.server(3, data(1, END_STREAM) + data(3, END_STREAM))

    assert timed(peer.read()) == [("GET /a", 1), ("GET /a", 1)]


def test_the_updates_for_other_responses_do_not_hide_a_slow_body() -> None:
    peer = Peer()
    peer.client(1, get(1, "/slow"))
    peer.server(1, headers(1))
    for step in range(1, 101):
        peer.client(1 + step / 100, http2(WINDOW_UPDATE, 0, 0, b"") + get(2 * step + 1))
        peer.server(1 + step / 100, ok(2 * step + 1))
    peer.server(2, data(1, END_STREAM))

    assert peer.read()[-1].seconds == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(("blocked_seconds", "seconds"), [(1, 4), (3, 2), (3.998, 1)])
def test_the_wait_for_room_is_the_clients_time_and_so_is_only_a_prompt_wake_up(
    blocked_seconds: float, seconds: float
) -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(2, headers(1) + data(1))
    peer.blocked_seconds = blocked_seconds
    peer.server(6, data(1, END_STREAM))

    assert timed(peer.read()) == [("GET /a", seconds)]


@pytest.mark.parametrize("is_answered", [True, False], ids=["answered", "unanswered"])
@pytest.mark.parametrize(("blocked_seconds", "is_measurable"), [(0.2, True), (0.4, False)])
def test_a_request_has_no_latency_if_its_response_had_no_room_to_begin(
    is_answered: bool, blocked_seconds: float, is_measurable: bool
) -> None:
    peer = Peer()
    peer.blocked_seconds = 9
    peer.client(10, get(1))
    peer.server(10, SETTINGS)
    peer.blocked_seconds += blocked_seconds
    if is_answered:
        peer.server(13, ok(1))

    [request] = peer.read(now=13)

    assert MultiplexingDetector().is_measurable(request) == is_measurable


@pytest.mark.parametrize(("flags", "seconds"), [(0, 1), (ACK, 4)], ids=["new", "acknowledged"])
def test_only_new_settings_can_open_a_window(flags: int, seconds: float) -> None:
    peer = Peer()
    peer.client(1, SETTINGS + get(1))
    peer.server(2, headers(1))
    peer.client(5, http2(4, flags, 0, b""))
    peer.server(5, data(1, END_STREAM))

    assert timed(peer.read()) == [("GET /a", seconds)]


@pytest.mark.parametrize("request_flags", [END_STREAM, 0], ids=["server streaming", "two-way"])
def test_a_streaming_rpc_is_not_a_slow_request(request_flags: int) -> None:
    peer = Peer()
    peer.client(1, rpc(1, request_flags))
    peer.server(1, headers(1) + data(1))
    assert peer.read(now=2) == []

    peer.server(3, data(1) + trailers(1))

    assert [exchange.label.is_long_poll for exchange in peer.read()] == [True]


def test_a_client_cannot_make_a_route_a_long_poll() -> None:
    peer = Peer()
    peer.client(1, headers(1, GET + header_field(":path", "/a")))
    peer.server(2, ok(1))

    assert [exchange.name for exchange in peer.read()] == ["port 80 (HTTP/2 stream)"]


def test_an_rpc_is_named_even_if_its_content_type_is_unknown() -> None:
    peer = Peer()
    peer.client(1, headers(1, POST + NEWEST + header_field(":path", "/shop.v1.Cart/Add"), LAST))
    peer.server(2, trailers(1))

    assert timed(peer.read()) == [("POST /shop.v1.Cart/Add", 1)]


def test_a_stream_of_events_ends_at_its_first_byte() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(2, headers(1, OK + header_field("content-type", "text/event-stream")))
    peer.server(9, data(1, END_STREAM))

    assert timed(peer.read()) == [("GET /a", 1)]


def test_a_client_that_gives_up_has_abandoned_its_requests() -> None:
    peer = Peer()
    peer.client(1, get(1) + get(3) + get(5) + http2(RST_STREAM, 0, 5, b""))
    peer.server(1, SETTINGS)
    peer.client(2, http2(RST_STREAM, 0, 1, b""))
    peer.add(3, flags=CLOSED)

    exchanges = peer.read()

    assert timed(exchanges) == [("GET /a", 1), ("GET /a", 2)]
    assert all(exchange.is_abandoned for exchange in exchanges)


@pytest.mark.parametrize("before", [b"", headers(1) + data(1)], ids=["at once", "in the body"])
def test_a_stream_that_the_server_resets_has_failed(before: bytes) -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(2, before + http2(RST_STREAM, 0, 1, b""))

    assert [exchange.is_error for exchange in peer.read()] == [True]


@pytest.mark.parametrize("flags", [CLOSED_BY_SERVER, 0], ids=["server", "client"])
def test_an_unfinished_response_has_failed_if_the_server_closes_the_connection(flags: int) -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(2, headers(1) + data(1))
    peer.add(2.01, flags=CLOSED | flags)

    [exchange] = peer.read()

    assert (exchange.is_error, exchange.has_succeeded) == (bool(flags), False)


def test_a_request_is_abandoned_however_soon_the_server_closes_the_connection() -> None:
    peer = Peer()
    peer.server(1, SETTINGS)
    peer.client(1, get(1))
    peer.add(1.001, flags=CLOSED | CLOSED_BY_SERVER)

    assert [exchange.is_abandoned for exchange in peer.read()] == [True]


def test_a_response_that_tcp_holds_back_lasts_until_its_release() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.add(2, ok(1), HELD)
    assert peer.read(2.01, HELD) == []

    peer.released = 2.04

    assert timed(peer.read()) == [("GET /a", 1.04)]


def test_a_response_that_is_held_back_when_tracing_pauses_has_only_a_lower_bound() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.add(2, ok(1), HELD)

    assert [exchange.is_lower_bound for exchange in peer.read(2.01, HELD, is_last=True)] == [True]


def test_a_response_may_be_reported_before_its_call() -> None:
    peer = Peer(IS_CALL)
    peer.server(1, ok(1))
    peer.client(1, get(1))

    assert timed(peer.read()) == [("GET /a", 0)]


def test_a_header_block_may_be_padded_continued_and_read_in_parts() -> None:
    path = header_field(":path", "/a")
    first = headers(
        1, b"\x02" + bytes(5) + GET + path[:4] + bytes(2), PADDED | PRIORITY | END_STREAM
    )
    peer = Peer()
    peer.client(1, first[:12])
    peer.client(1, first[12:] + http2(CONTINUATION, END_HEADERS, 1, path[4:]), CONTINUES_PAYLOAD)
    peer.server(2, ok(1))

    assert timed(peer.read()) == [("GET /a", 1)]


def test_a_lost_connection_is_not_measurable() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(1, SETTINGS)
    peer.add(2, flags=LOST)

    exchanges = peer.read()

    assert not_measurable(exchanges) == ("port 80 (HTTP/2)",)
    assert not any(map(MultiplexingDetector().is_measurable, exchanges))


def test_no_name_is_guessed_after_the_budget_was_spent() -> None:
    budget, peer = DecodingBudget(), Peer()
    peer.streams = Streams(budget)
    peer.client(1, get(1, "/first"))
    peer.read()
    budget.renew(0)
    peer.client(2, get(3, "/missed"))
    assert not_measurable(peer.read()) == ("port 80 (HTTP/2)",)

    budget.renew(60)
    peer.client(3, headers(5, GET + NEWEST, LAST))
    peer.server(4, ok(1) + ok(3) + ok(5))

    assert timed(peer.read()) == [("port 80 (HTTP/2)", 1)]


@pytest.mark.parametrize(
    "flood",
    [
        b"".join(headers(2 * number + 1, GET, LAST) for number in range(MAX_OPEN_STREAMS + 1)),
        headers(1, GET, 0) + http2(CONTINUATION, 0, 1, bytes(MAX_BLOCK_BYTES)),
    ],
    ids=["streams", "header block"],
)
def test_a_flood_hides_only_its_own_connection(flood: bytes) -> None:
    attacker, peer = Peer(), Peer()
    attacker.client(1, flood)
    attacker.add(2, flags=OPEN)
    peer.records += attacker.records
    peer.client(1, get(1))
    peer.server(1, SETTINGS)

    exchanges = peer.read(now=2)

    assert not_measurable(exchanges) == ("port 80 (HTTP/2)",)
    assert timed(list(filter(MultiplexingDetector().is_measurable, exchanges))) == [("GET /a", 1)]


def test_fast_streams_are_sampled_but_all_are_counted() -> None:
    peer = Peer()
    for number in range(1, 4000, 2):
        peer.client(number, get(number))
        peer.server(number + 0.1, ok(number))

    reading = peer.streams.decode(peer.records, 5000, StreamSampling(keep_requests=1))

    assert reading.responses == 2000
    assert len(reading.exchanges) < 300
    assert sum(exchange.weight for exchange in reading.exchanges) == pytest.approx(2000, rel=0.2)


_BLOCKS = st.lists(
    st.sampled_from([GET, POST, OK, GRPC, NEWEST, b"\x04\x03/\x1b["]) | st.binary(max_size=12),
    max_size=4,
).map(b"".join)
_FRAMES = st.builds(
    lambda kind, flags, stream, block: http2(kind, flags, stream, block if kind % 2 else b""),
    st.sampled_from([DATA, HEADERS, HEADERS, RST_STREAM, 5, WINDOW_UPDATE, CONTINUATION]),
    st.sampled_from([LAST, END_HEADERS, END_STREAM]) | st.integers(0, 255),
    st.sampled_from([0, 1, 1, 3]),
    _BLOCKS,
)
_RECORDS = st.tuples(
    st.floats(1, 20),
    st.lists(_FRAMES | st.just(get(1)), max_size=4).map(b"".join) | st.binary(max_size=30),
    st.sampled_from([0, FROM_CLIENT] * 4 + [CONTINUES_PAYLOAD, BACKLOG, CLOSED, LOST]),
)


@given(st.sampled_from([0, IS_CALL]), st.lists(st.lists(_RECORDS, max_size=8), max_size=3))
def test_any_frames_give_ordered_times_and_printable_names(
    side: int, readings: list[list[tuple[float, bytes, int]]]
) -> None:
    peer = Peer(side)
    for records in readings:
        for record in records:
            peer.add(*record)
        for exchange in peer.read():
            assert exchange.began <= exchange.responded <= exchange.ended
            assert exchange.seconds >= -1e-9
            assert exchange.name.isprintable()
            assert len(exchange.name) <= MAX_LABEL_LENGTH


def test_a_pause_in_tracing_cuts_short_a_response_that_has_begun() -> None:
    peer = Peer()
    peer.client(1, get(1) + rpc(3))
    peer.server(2, headers(1, OK + header_field("content-type", "text/html")) + headers(3))
    peer.add(3, flags=OPEN)

    reading = peer.streams.decode(peer.records, 3, StreamSampling(), is_last=True)

    assert [request.name for request in reading.cut_short] == ["GET /a"]


def test_a_stream_cannot_be_followed_through_a_pause_in_tracing() -> None:
    peer = Peer()
    peer.client(1, get(1))
    peer.server(1, SETTINGS)

    assert [request.is_lost_in_pause for request in peer.read()] == [True]
