"""Ports on which requests and responses do not take turns are not measured."""

from __future__ import annotations

import pytest

from kvtop.collectors.requests.labels import RequestLabel, Traffic
from kvtop.collectors.requests.multiplexing import MultiplexingDetector
from kvtop.collectors.requests.records import Exchange
from kvtop.events import UNIX_SOCKET
from tests.collectors.requests.synthetic import request

TLS = request(1, 2, label=RequestLabel(Traffic.OPAQUE, suffix=" (TLS)"))
SHORT_TLS = TLS._replace(label=TLS.label._replace(looks_multiplexed=True))
OUT_OF_TURN = TLS._replace(is_out_of_turn=True)
HTTP2 = request(1, 2, label=RequestLabel(Traffic.MULTIPLEXED, suffix=" (HTTP/2)"))


def after(*exchanges: Exchange) -> MultiplexingDetector:
    detector = MultiplexingDetector()
    detector.observe(exchanges)
    return detector


@pytest.mark.parametrize("suspect", [SHORT_TLS, OUT_OF_TURN])
def test_suspect_records_make_a_tls_port_unmeasurable(suspect: Exchange) -> None:
    detector = after(*[TLS] * 20, suspect, suspect)

    assert not detector.is_measurable(TLS)
    assert detector.describe([TLS]) == ("port 80 (TLS)",)


def test_one_message_out_of_turn_is_left_out_but_proves_nothing() -> None:
    detector = after(TLS, OUT_OF_TURN)

    assert detector.is_measurable(TLS)
    assert not detector.is_measurable(OUT_OF_TURN)


def test_streams_are_left_out_and_their_port_stays_measurable() -> None:
    stream = TLS._replace(is_stream=True)

    detector = after(TLS, stream, stream)

    assert not detector.is_measurable(stream)
    assert detector.is_measurable(TLS)


def test_a_long_http_upload_is_still_a_request() -> None:
    upload = request(1, 2, is_stream=True)

    assert after(upload).is_measurable(upload)


def test_a_tiny_share_of_suspect_records_is_tolerated() -> None:
    assert after(TLS._replace(weight=1000), *[SHORT_TLS] * 5).is_measurable(TLS)


def test_http1_stays_measurable_on_a_port_that_also_has_http2() -> None:
    detector = after(HTTP2, HTTP2)

    assert detector.is_measurable(request(1, 2))
    assert not detector.is_measurable(HTTP2)
    assert detector.describe([HTTP2]) == ("port 80 (HTTP/2)",)


def test_other_ports_stay_measurable() -> None:
    assert after(HTTP2, HTTP2).is_measurable(TLS._replace(endpoint="port 443"))


def test_multiplexed_calls_do_not_affect_the_targets_own_unix_socket() -> None:
    grpc_call = HTTP2._replace(is_call=True, endpoint=UNIX_SOCKET)
    own = TLS._replace(endpoint=UNIX_SOCKET)

    detector = after(grpc_call, grpc_call, own)

    assert detector.is_measurable(own)
    assert detector.describe([own]) == ()


def test_the_evidence_fades() -> None:
    detector = after(*[SHORT_TLS] * 5)

    for _ in range(10):
        detector.observe([TLS])

    assert detector.is_measurable(TLS)


def test_a_handshake_is_not_a_request() -> None:
    assert not after().is_measurable(request(1, 2, label=RequestLabel(Traffic.CONTROL)))
