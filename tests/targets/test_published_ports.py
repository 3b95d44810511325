"""The ports that docker and podman list."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.targets.published_ports import parse_ports


@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        ("127.0.0.1:8080->80/tcp", [("127.0.0.1", 80)]),
        ("443/tcp, :::8080->80/tcp, [::1]:8080->81/tcp", [("::", 80), ("::1", 81)]),
        ("127.0.0.1:8078-8081->90-93/tcp", [("127.0.0.1", 92)]),
        ("8080/tcp, 127.0.0.1:8080->80/udp, 127.0.0.1:80->8080/tcp", []),
    ],
)
def test_a_port_of_the_host_leads_to_that_of_the_container(
    ports: str, expected: list[tuple[str, int]]
) -> None:
    found = parse_ports(f"0cde77f41644 {ports}\n", 8080)
    assert [(str(published.address), published.inner_port) for published in found] == expected


@given(st.text("0123456789abcdef.:[], -"))
def test_any_address_is_survived(address: str) -> None:
    assert len(list(parse_ports(f"id {address}:8080->80/tcp", 8080))) <= 1
