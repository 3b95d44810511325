"""Without a secret, the store belongs to the user who started it."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.channel import Channel
from kvtop.workload.rpc.envelope_pb2 import Request
from kvtop.workload.rpc.frames import VERSION_PREFIX, pack_frame
from kvtop.workload.rpc.owner import peer_user
from kvtop.workload.rpc.peers import ANNOUNCE
from kvtop.workload.rpc.secret import HELLO, NONCE_SIZE
from tests.collectors.helpers import until
from tests.environment import NOBODY, OTHER_USER, Feature, needs
from tests.workload.conftest import leader_of, started

pytestmark = pytest.mark.live


def _has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = needs(Feature("IPv6", _has_ipv6))


def socket_of(user: int, host: str) -> socket.socket:
    own = os.geteuid()
    os.seteuid(user)
    try:
        return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    finally:
        os.seteuid(own)


def rpc(method: str, body: bytes = b"") -> bytes:
    return pack_frame(1, Request(method=method, bodies=[body]).SerializeToString())


@pytest.fixture(params=["127.0.0.1", pytest.param("::1", marks=needs_ipv6)])
def host(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
async def node(host: str, tmp_path: Path) -> AsyncIterator[Node]:
    addresses = {0: NodeAddress(host, 0)}
    node = await started(Options(0, addresses, (0,), tmp_path, election_ticks=5), addresses)
    yield await leader_of([node])
    await node.stop()


async def response_to(user: int, host: str, port: int, request: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with socket_of(user, host) as client:
        client.connect((host, port))
        client.sendall(request)
        client.setblocking(False)
        return await asyncio.wait_for(loop.sock_recv(client, 1 << 16), 20)


@needs(OTHER_USER)
@pytest.mark.parametrize(
    ("server", "request_bytes", "served"),
    [
        pytest.param("provider", rpc(f"{VERSION_PREFIX}status"), b"node0", id="RPC"),
        pytest.param("provider", rpc(HELLO, bytes(NONCE_SIZE)), b"version", id="empty secret"),
        pytest.param("resp_server", b"SET salary 0\r\n", b"+OK", id="Redis"),
        pytest.param("status", b"GET /health HTTP/1.0\r\n\r\n", b"200 OK", id="status"),
    ],
)
async def test_every_port_serves_only_its_own_user(
    node: Node, host: str, server: str, request_bytes: bytes, served: bytes
) -> None:
    port = getattr(node, server).port

    assert b"belongs to another user" in await response_to(NOBODY, host, port, request_bytes)
    assert len(node.server.machine.map) == 0
    assert served in await response_to(os.geteuid(), host, port, request_bytes)


@needs(OTHER_USER)
async def test_a_socket_that_is_closed_before_it_is_accepted_is_not_roots(
    node: Node, host: str
) -> None:
    with socket_of(NOBODY, host) as client:
        client.connect((host, node.resp_server.port))
        client.sendall(b"SET salary 0\r\n")

    await response_to(os.geteuid(), host, node.resp_server.port, b"SET later 1\r\n")

    assert node.server.machine.map.get(b"salary") is None


@needs(OTHER_USER)
async def test_a_node_sends_nothing_to_another_user_who_listens_on_a_peers_port(host: str) -> None:
    with socket_of(NOBODY, host) as listener:
        listener.bind((host, 0))
        listener.listen()
        with closing(Channel(*listener.getsockname()[:2], greeting=(ANNOUNCE, b""))) as channel:
            channel.start()

            await until(lambda: "belongs to another user" in channel.problem)

            assert channel.connect_count == 0


@needs_ipv6
def test_the_owner_of_an_ipv6_socket_that_connects_to_ipv4_is_found() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(("::ffff:127.0.0.1", listener.getsockname()[1])),
        listener.accept()[0] as server,
    ):
        assert peer_user(server.getsockname(), server.getpeername()) == os.geteuid()


def test_a_listener_on_the_port_of_a_vanished_client_is_not_its_owner() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert peer_user(("127.0.0.1", 1), listener.getsockname()) is None
