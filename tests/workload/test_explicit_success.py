"""Tests that an empty, truncated or wrong-version message is never taken for success."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import redis.asyncio
from google.protobuf.message import DecodeError, Message

from kvtop.workload.clerk.clerk import Clerk, Cluster, DeadlinePassed, OutcomeUnknown, discover
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.channel import CallFailed, Channel, ConnectionLost
from kvtop.workload.rpc.envelope_pb2 import BAD_REQUEST, Reply, Request
from kvtop.workload.rpc.frames import FrameReader, pack_frame
from kvtop.workload.rpc.provider import Provider
from kvtop.workload.rpc.results import parse_result
from tests.workload.harness import PATIENCE


@pytest.fixture
async def faulty() -> AsyncIterator[Provider]:
    """A server for which each test registers a faulty handler."""
    provider = Provider()
    await provider.start("127.0.0.1", 0)
    yield provider
    await provider.stop()


@pytest.fixture
async def faulty_cluster(faulty: Provider) -> AsyncIterator[Cluster]:
    cluster = Cluster({0: NodeAddress("127.0.0.1", faulty.port)})
    yield cluster
    await cluster.close()


async def connected(cluster: Cluster) -> Channel:
    channel = cluster.channel(0)
    assert await channel.wait_connected(PATIENCE)
    return channel


@pytest.mark.parametrize("operation", kv.Operation.keys())
def test_no_prefix_of_a_result_is_a_result(operation: str) -> None:
    machine = StateMachine()
    put = kv.Command(operation=kv.PUT, key=b"k", value=b"1")
    machine.apply_command(put)
    command = kv.Command(operation=operation, key=b"k", legacy_keys=[b"k"])

    result = machine.apply_command(command)

    assert parse_result(result).status == kv.OK
    assert result
    for length in range(len(result)):
        with pytest.raises(DecodeError):
            parse_result(result[:length])


def test_status_is_the_last_field_of_a_result() -> None:
    assert max(kv.Result.DESCRIPTOR.fields_by_number) == kv.Result.STATUS_FIELD_NUMBER


@pytest.mark.live
@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("get", kv.Get(key=b"k")),
        ("scan", kv.Scan(start=b"a", end=b"b", limit=0)),
        ("change", kv.Change(kind=kv.Change.REMOVE, node=2)),
        ("write", kv.Batch(commands=[kv.Command(operation=kv.PUT, key=b"k", value=b"v")])),
    ],
)
async def test_no_prefix_of_a_request_is_executed(
    cluster: Cluster, method: str, message: Message
) -> None:
    channel, body = await connected(cluster), message.SerializeToString()

    for length in range(len(body)):
        with pytest.raises(CallFailed) as raised:
            await channel.call(method, body[:length], PATIENCE)
        assert raised.value.failure == BAD_REQUEST


@pytest.mark.live
async def test_command_without_an_operation_is_rejected(cluster: Cluster) -> None:
    command = kv.Command()
    channel, body = await connected(cluster), kv.Batch(commands=[command]).SerializeToString()

    assert parse_result(await channel.call("write", body, PATIENCE)).status == kv.INVALID


@pytest.mark.live
@pytest.mark.parametrize(
    "first", [kv.Result(), kv.Result(status=kv.OVERDUE)], ids=["empty", "overdue"]
)
async def test_clerk_retries_a_read_that_was_not_served(
    faulty: Provider, faulty_cluster: Cluster, first: kv.Result
) -> None:
    results = [first, kv.Result(status=kv.OK, value=b"value")]
    faulty.register("get", lambda call: call.reply(results.pop(0).SerializeToString()))

    assert await Clerk(faulty_cluster).get(b"key") == b"value"


@pytest.mark.live
async def test_empty_result_leaves_a_membership_change_unknown(
    faulty: Provider, faulty_cluster: Cluster
) -> None:
    faulty.register("change", lambda call: call.reply(b""))

    with pytest.raises(OutcomeUnknown, match="no status"):
        await Clerk(faulty_cluster).change(kv.Change.REMOVE, 1)


@pytest.mark.live
async def test_empty_list_of_members_is_an_error(faulty: Provider) -> None:
    faulty.register("members", lambda call: call.reply(b""))

    with pytest.raises(DeadlinePassed, match="no cluster ID"):
        await discover([NodeAddress("127.0.0.1", faulty.port)], PATIENCE)


@pytest.mark.live
async def test_empty_envelope_is_an_error(faulty: Provider, faulty_cluster: Cluster) -> None:
    faulty.register("get", lambda call: call.reply())
    channel = await connected(faulty_cluster)

    with pytest.raises(ConnectionLost, match="empty reply"):
        await channel.call("get", b"", PATIENCE)


@pytest.mark.live
async def test_empty_result_is_an_error_for_a_redis_client(
    node: Node, client: redis.asyncio.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.server.machine, "apply_command", lambda command: b"")

    with pytest.raises(redis.ResponseError, match="may have been applied"):
        await client.set("key", "value")


@pytest.mark.live
async def test_client_of_another_protocol_version_is_refused(node: Node) -> None:
    request = Request(method="v9/get", bodies=[kv.Get(key=b"key").SerializeToString()])
    reader, writer = await asyncio.open_connection("127.0.0.1", node.provider.port)

    writer.write(pack_frame(1, request.SerializeToString()))
    [(_, payload)] = FrameReader().feed(await reader.read(4096))
    writer.close()

    reply = Reply.FromString(payload)
    assert (reply.failure, reply.bodies) == (BAD_REQUEST, [])
    assert "use the same version of kvtop" in reply.message
