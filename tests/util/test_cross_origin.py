"""The Host and Origin check that all HTTP ports share."""

from __future__ import annotations

import pytest

from kvtop.util.cross_origin import refusal


@pytest.mark.parametrize(
    "host", [None, "127.0.0.1:80", "10.1.2.3", "[::1]:80", "LOCALHOST:9", "db1.example."]
)
def test_addresses_and_own_names_are_served(host: str | None) -> None:
    assert not refusal(host, None, ["db1.example"])


@pytest.mark.parametrize(
    "host",
    ["", "evil.example", "127.0.0.1.evil.example", "localhost.evil.example", "localhost:1@x"],
)
def test_other_names_are_refused(host: str) -> None:
    assert refusal(host, None, ["db1.example"])


def test_the_same_origin_is_served() -> None:
    assert not refusal("localhost:8000", "http://localhost:8000")


@pytest.mark.parametrize("origin", ["null", "", "http://evil.example", "http://localhost:8001"])
def test_any_other_origin_is_refused(origin: str) -> None:
    assert refusal("localhost:8000", origin)
