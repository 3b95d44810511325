"""Tests that the requests of another user's child do not count as the target's."""

from __future__ import annotations

from kvtop.collectors.requests.reading import TracerReading, with_foreign_as_followed
from tests.collectors.requests.synthetic import DATABASE, request


def test_another_users_child_is_treated_like_a_followed_server() -> None:
    own, foreign = request(1, 2), request(1, 2, pid=DATABASE, weight=3.0)
    reading = TracerReading(responses=4)

    exchanges = with_foreign_as_followed([own, foreign], {DATABASE}, reading)

    assert ([exchange.hop for exchange in exchanges], reading.responses) == ([0, 1], 1)
