"""A password or a token is sent only over TLS, or to loopback. No test here connects."""

from __future__ import annotations

import pytest

from kvtop.collectors.cluster import membership
from kvtop.collectors.cluster.catalog import path_of
from kvtop.collectors.cluster.certificates import Certificates
from kvtop.collectors.cluster.description import load_description
from kvtop.fleet.clickhouse.address import parse_destination
from kvtop.fleet.clickhouse.client import ClickHouseClient, Login
from kvtop.fleet.clickhouse.errors import StoreError
from kvtop.symbols.debuginfod import usable_urls
from kvtop.util.http_client import Token

TOKEN = "q7Xf2LmN9pRt4VbK8sWd3HyZ"


def client(url: str, password: bytes) -> ClickHouseClient:
    address = parse_destination(f"{url}/kvtop?service=shop&cluster=all").address
    return ClickHouseClient(address, Login("anna", password), 1.0)


@pytest.mark.parametrize("servers", ["db.invalid", "127.0.0.1,192.0.2.1", "127.0.0.1.invalid"])
def test_clickhouse_password_needs_tls(servers: str) -> None:
    with pytest.raises(StoreError, match="plain text"):
        client(f"clickhouse://{servers}", b"wonderland")

    assert client(f"clickhouses://{servers}", b"wonderland").address.uses_tls
    assert not client(f"clickhouse://{servers}", b"").address.uses_tls


@pytest.mark.parametrize("server", ["localhost", "127.0.0.2:8123", "[::1]"])
def test_clickhouse_password_may_go_to_loopback(server: str) -> None:
    assert not client(f"clickhouse://{server}", b"wonderland").address.uses_tls


@pytest.mark.parametrize(
    ("scheme", "host", "is_sent"),
    [("http", "192.0.2.1", False), ("http", "127.0.0.1", True), ("https", "192.0.2.1", True)],
)
async def test_token_of_a_cluster_needs_tls(
    monkeypatch: pytest.MonkeyPatch, scheme: str, host: str, is_sent: bool
) -> None:
    async def stay_offline(member: object) -> None: ...

    monkeypatch.setattr(membership, "_first_reading", stay_offline)
    monkeypatch.setattr(membership, "_locate", stay_offline)
    consul = load_description(path_of("consul"))
    members = membership.Membership(consul, Certificates(), Token("X-Consul-Token", TOKEN))

    (member,) = await members.add_endpoints([(scheme, host, 8500)])

    assert member.address is not None and (member.address.token is not None) is is_sent


def test_debuginfod_gets_no_password_in_plain_text(monkeypatch: pytest.MonkeyPatch) -> None:
    safe = "https://a:b@one.invalid http://two.invalid http://a:b@127.0.0.1:8002/"
    monkeypatch.setenv("DEBUGINFOD_URLS", f"http://a:b@three.invalid {safe}")

    assert usable_urls() == safe
