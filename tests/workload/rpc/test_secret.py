"""Authentication: a node serves clients that know its secret, or only loopback if it has none."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.channel import CallFailed, Channel
from kvtop.workload.rpc.envelope_pb2 import Request
from kvtop.workload.rpc.frames import pack_frame
from kvtop.workload.rpc.provider import PendingCall, Provider
from kvtop.workload.rpc.secret import HELLO, NONCE_SIZE, PROVE
from tests.collectors.helpers import until

pytestmark = pytest.mark.live

TIMEOUT = 5
SECRET = b"open sesame"
LOOPBACK = NodeAddress("127.0.0.1", 0)
ALL_INTERFACES = NodeAddress("0.0.0.0", 0)


@asynccontextmanager
async def note_server(secret: bytes) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Yield a server's port and the bodies of the ``note`` calls and messages that it handled."""
    notes: list[bytes] = []

    def note(call: PendingCall) -> None:
        notes.append(call.body)
        call.reply(b"ok")

    provider = Provider(secret=secret)
    provider.register("note", note)
    provider.one_way[b"note"] = notes.append
    await provider.start("127.0.0.1", 0)
    try:
        yield provider.port, notes
    finally:
        await provider.stop()


def greeting_channel(port: int, secret: bytes) -> closing[Channel]:
    return closing(Channel("127.0.0.1", port, greeting=(b"note", b"greeting"), secret=secret))


async def test_client_with_the_secret_is_served() -> None:
    large_body = bytes(1 << 20)  # above the frame limit for unauthenticated clients
    async with note_server(SECRET) as (port, notes):
        with greeting_channel(port, SECRET) as channel:
            assert await channel.wait_connected(TIMEOUT)
            assert await channel.call("note", large_body, TIMEOUT) == b"ok"

    assert notes == [b"greeting", large_body]


@pytest.mark.parametrize(
    ("server_secret", "problem"),
    [
        (b"different", "uses a different KVTOP_SECRET than this process"),
        (b"", "has no secret, but KVTOP_SECRET is set here"),
    ],
)
async def test_client_rejects_a_server_without_its_secret(
    server_secret: bytes, problem: str
) -> None:
    async with note_server(server_secret) as (port, notes):
        with greeting_channel(port, SECRET) as channel:
            channel.start()
            await until(lambda: channel.problem == problem)
            assert not channel.connected

    assert notes == []


async def test_client_without_the_secret_is_rejected_and_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with note_server(SECRET) as (port, notes):
        with greeting_channel(port, secret=b"") as channel, caplog.at_level(logging.WARNING):
            assert await channel.wait_connected(TIMEOUT)
            with pytest.raises(CallFailed, match="set KVTOP_SECRET"):
                await channel.call("note", b"request", TIMEOUT)

    assert notes == []
    assert caplog.messages == ["refused a client from 127.0.0.1 that does not know KVTOP_SECRET"]


@pytest.mark.parametrize(
    "handshake",
    [
        pytest.param([(PROVE, bytes(32))], id="proof without hello"),
        pytest.param([(HELLO, bytes(NONCE_SIZE)), (PROVE, bytes(32))], id="wrong proof"),
    ],
)
async def test_forged_handshake_does_not_authenticate(handshake: list[tuple[str, bytes]]) -> None:
    async with note_server(SECRET) as (port, notes):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for number, (method, body) in enumerate([*handshake, ("note", b"forged")], 1):
            request = Request(method=method, bodies=(body,))
            writer.write(pack_frame(number, request.SerializeToString()))
        writer.write_eof()
        await reader.read()
        writer.close()

        with closing(Channel("127.0.0.1", port, secret=SECRET)) as channel:
            assert await channel.wait_connected(TIMEOUT)
            await channel.call("note", b"genuine", TIMEOUT)

    assert notes == [b"genuine"]


@pytest.mark.parametrize(
    ("rpc_address", "variable"),
    [(ALL_INTERFACES, "KVTOP_SECRET"), (LOOPBACK, "KVTOP_RESP_PASSWORD")],
)
async def test_node_without_a_secret_listens_only_on_loopback(
    tmp_path: Path, rpc_address: NodeAddress, variable: str
) -> None:
    options = Options(id=0, peers={0: LOOPBACK}, voters=(0,), directory=tmp_path)
    node = Node(options, rpc_address, 0, {0: ALL_INTERFACES})

    with pytest.raises(OSError, match=f"can reach 0.0.0.0: set {variable}, or listen on 127.0.0.1"):
        await node.start()
    await node.stop()
