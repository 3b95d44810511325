"""The structs of the BPF program are decoded, and a burst of them is thinned out."""

from __future__ import annotations

import socket

import pytest

from kvtop.collectors.requests.records import decode_exchange, decode_exchanges
from tests.collectors.requests.synthetic import raw_exchange


@pytest.mark.parametrize(("seconds", "weight"), [(0.001, 10), (0.01, 1), (0.5, 1)])
def test_the_weight_is_the_inverse_of_the_chance_to_be_reported(
    seconds: float, weight: int
) -> None:
    exchange = decode_exchange(raw_exchange(1, 1 + seconds, keep=0.01))

    assert exchange.weight == pytest.approx(weight)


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
    assert decode_exchange(raw_exchange(1, 2, called=(family, host))).endpoint == endpoint


@pytest.mark.parametrize("count", [100, 101, 149, 1234])
def test_a_burst_is_thinned_out_but_keeps_its_count_and_its_slowest(count: int) -> None:
    burst = [raw_exchange(1, 1 + milliseconds / 1000) for milliseconds in range(1, count + 1)]

    exchanges = decode_exchanges(burst, limit=100)

    assert len(exchanges) <= 100
    assert sum(exchange.weight for exchange in exchanges) == pytest.approx(count)
    assert set(map(decode_exchange, burst[-50:])) <= set(exchanges)
