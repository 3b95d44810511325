"""Calls between a `Channel` and a `Provider` over real loopback connections."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from kvtop.workload.rpc.channel import (
    CallFailed,
    Channel,
    ConnectionLost,
    DeadlineExceeded,
    NotConnected,
)
from kvtop.workload.rpc.envelope_pb2 import BAD_REQUEST, INTERNAL, UNKNOWN_METHOD
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.frames import pack_frame
from kvtop.workload.rpc.kv_pb2 import Get
from kvtop.workload.rpc.parsing import parse
from kvtop.workload.rpc.provider import PendingCall, Provider

pytestmark = pytest.mark.live

TIMEOUT = 5
MAX_FRAME = 1 << 20


class Service:
    """A provider with test methods. ``hold`` keeps its calls for the test to reply to."""

    def __init__(self) -> None:
        self.held_calls: list[PendingCall] = []
        self.notes: list[bytes] = []
        self.provider = Provider(max_frame=MAX_FRAME)
        self.provider.register("echo", lambda call: call.reply(call.body))
        self.provider.register("hold", self.held_calls.append)
        self.provider.register("get", lambda call: call.reply(parse(Get, call.body).key))
        self.provider.register("crash", self._crash)
        self.provider.one_way[b"note"] = self.notes.append

    def _crash(self, call: PendingCall) -> None:
        raise RuntimeError("a bug in the handler")


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    service = Service()
    await service.provider.start("127.0.0.1", 0)
    yield service
    await service.provider.stop()


@pytest.fixture
async def channel(service: Service) -> AsyncIterator[Channel]:
    channel = Channel("127.0.0.1", service.provider.port)
    assert await channel.wait_connected(TIMEOUT)
    yield channel
    channel.close()


async def round_trip(channel: Channel) -> None:
    """Check that the channel works. Afterwards, the server has seen all earlier requests."""
    assert await channel.call("echo", b"ping", TIMEOUT) == b"ping"


async def test_concurrent_calls_share_one_connection(service: Service, channel: Channel) -> None:
    bodies = [b"%d" % number for number in range(500)]

    replies = await asyncio.gather(*(channel.call("echo", body, TIMEOUT) for body in bodies))

    assert replies == bodies
    assert len(service.provider.connections) == 1
    assert not channel._pending


async def test_replies_may_arrive_out_of_order(service: Service, channel: Channel) -> None:
    first = channel.call("hold", b"1", TIMEOUT)
    second = channel.call("hold", b"2", TIMEOUT)
    await round_trip(channel)

    service.held_calls[1].reply(b"two")
    assert await second == b"two"
    assert not first.done()

    service.held_calls[0].reply(b"one")
    assert await first == b"one"


async def test_connection_is_congested_until_a_large_reply_is_read(
    service: Service, channel: Channel
) -> None:
    reply = channel.call("hold", b"", TIMEOUT)
    await round_trip(channel)
    (call,) = service.held_calls

    call.reply(bytes(12 << 20))

    assert call.connection.congested
    assert len(await reply) == 12 << 20
    assert not call.connection.congested


async def test_one_way_messages_reach_only_a_registered_handler(
    service: Service, channel: Channel
) -> None:
    assert channel.send(b"note", b"hello")
    assert channel.send(b"unknown", b"hello")
    await round_trip(channel)

    assert service.notes == [b"hello"]


async def test_call_times_out_and_its_late_reply_is_ignored(
    service: Service, channel: Channel
) -> None:
    with pytest.raises(DeadlineExceeded):
        await channel.call("hold", b"", 0.05)
    await round_trip(channel)

    (call,) = service.held_calls
    assert call.timeout == 0.05
    call.reply(b"late")
    await round_trip(channel)


@pytest.mark.parametrize(
    ("method", "body", "failure"),
    [
        ("missing", b"", UNKNOWN_METHOD),
        ("get", b"\xff\xff", BAD_REQUEST),
        ("crash", b"", INTERNAL),
    ],
)
async def test_failed_call_reports_its_error_code_and_keeps_the_connection(
    channel: Channel, method: str, body: bytes, failure: int
) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)

    with pytest.raises(CallFailed) as caught:
        await channel.call(method, body, TIMEOUT)

    assert caught.value.failure == failure
    await round_trip(channel)


@pytest.mark.parametrize(
    "garbage",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="HTTP"),
        pytest.param(b"\0\0\0\1" + bytes(20), id="frame too short"),
        pytest.param(pack_frame(1, b"\xff\xff\xff"), id="invalid protobuf"),
        pytest.param((2 * MAX_FRAME).to_bytes(4, "big") + bytes(8), id="frame too long"),
    ],
)
async def test_garbage_closes_only_its_own_connection(
    service: Service, channel: Channel, garbage: bytes
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", service.provider.port)

    writer.write(garbage)

    with suppress(ConnectionResetError):
        assert await reader.read() == b""
    writer.close()
    await round_trip(channel)


async def test_calls_fail_while_the_server_is_down_and_succeed_after_its_restart(
    service: Service, channel: Channel
) -> None:
    port = service.provider.port
    in_flight = channel.call("hold", b"", TIMEOUT)
    await round_trip(channel)

    await service.provider.stop()
    with pytest.raises(ConnectionLost):
        await in_flight
    with pytest.raises(NotConnected):
        await channel.call("echo", b"", TIMEOUT)

    restarted = Service()
    await restarted.provider.start("127.0.0.1", port)
    assert await channel.wait_connected(TIMEOUT)
    await round_trip(channel)
    await restarted.provider.stop()


async def accept_and_close(server: socket.socket) -> None:
    connection, _ = await asyncio.to_thread(server.accept)
    connection.close()


async def test_channel_reconnects_when_a_connection_closes_immediately() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT)
        channel = Channel("127.0.0.1", server.getsockname()[1], min_backoff=0, max_backoff=0)
        channel.start()

        for _ in range(50):
            await accept_and_close(server)
    channel.close()


async def test_channel_backs_off_when_a_connection_closes_immediately() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT)
        channel = Channel("127.0.0.1", server.getsockname()[1], min_backoff=60, max_backoff=60)
        channel.start()
        await accept_and_close(server)

        server.settimeout(0.5)
        with pytest.raises(TimeoutError):
            await accept_and_close(server)
    channel.close()


async def test_channel_connects_to_a_server_that_starts_later() -> None:
    with socket.create_server(("127.0.0.1", 0)) as placeholder:
        port = placeholder.getsockname()[1]
    channel = Channel("127.0.0.1", port)
    assert not await channel.wait_connected(0.05)

    service = Service()
    await service.provider.start("127.0.0.1", port)

    assert await channel.wait_connected(TIMEOUT)
    channel.close()
    await service.provider.stop()


async def test_stop_closes_a_connection_that_is_just_being_accepted() -> None:
    provider = Provider()
    create_connection = provider._create_connection
    stopping: list[asyncio.Task[None]] = []

    def stop_and_accept() -> FlowControlled:
        stopping.append(asyncio.create_task(provider.stop()))
        return create_connection()

    provider._create_connection = stop_and_accept
    await provider.start("127.0.0.1", 0)

    reader, writer = await asyncio.open_connection("127.0.0.1", provider.port)

    assert await asyncio.wait_for(reader.read(), 30) == b""
    await asyncio.gather(*stopping)
    writer.close()
