"""A differential test: random commands must get the same replies from a node and from Redis."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.node.main import Node
from kvtop.workload.resp.types import array, bulk
from kvtop.workload.supervisor.plan import free_ports
from tests.environment import tool
from tests.workload.conftest import restarted

pytestmark = pytest.mark.live

PIPELINES = 150
PIPELINE_LENGTH = 50

KEYS = (b"a", b"b", b"c", b"A", b"")
NUMBERS = (
    *(b"0", b"1", b"-1", b"5", b"-7", b"100", b"007", b"+5", b" 5", b"1_0", b"1.5", b"x", b""),
    *(b"%d" % number for number in (2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 2**70, 10**15)),
)
VALUES = (*NUMBERS, b"hello", b"\r\n\x00", b"x" * 300)
OPTIONS = (b"NX", b"XX", b"nx", b"nonsense")
SIGNATURES = {
    b"GET": [KEYS],
    b"SET": [KEYS, VALUES, OPTIONS, OPTIONS],
    b"DEL": [KEYS],
    b"APPEND": [KEYS, VALUES],
    b"INCR": [KEYS],
    b"INCRBY": [KEYS, NUMBERS],
    b"ECHO": [VALUES],
    b"PING": [VALUES],
}
"""For each command, the choices for each of its arguments."""


class RawClient:
    """A minimal client. Unlike redis-py, it returns errors and statuses as their raw lines."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def connect(cls, port: int) -> RawClient:
        async with asyncio.timeout(20):
            while True:
                try:
                    return cls(*await asyncio.open_connection("127.0.0.1", port))
                except OSError:
                    await asyncio.sleep(0.02)

    async def pipeline(self, requests: list[list[bytes]]) -> list[object]:
        for request in requests:
            self._writer.write(array([bulk(arg) for arg in request]))
        async with asyncio.timeout(60):
            return [await self._read_reply() for _ in requests]

    def close(self) -> None:
        self._writer.close()

    async def _read_reply(self) -> object:
        line = (await self._reader.readuntil(b"\r\n")).removesuffix(b"\r\n")
        marker, text = line[:1], line[1:]
        if marker == b"$":
            return None if text == b"-1" else (await self._reader.readexactly(int(text) + 2))[:-2]
        return int(text) if marker == b":" else line.decode()


@pytest.fixture
async def redis_port(tmp_path: Path) -> AsyncIterator[int]:
    program = "redis-server"
    tool(program).require()
    (port,) = free_ports(1)
    options = ("--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path))
    server = await asyncio.create_subprocess_exec(
        program, *options, stdout=asyncio.subprocess.DEVNULL
    )
    yield port
    server.terminate()
    await server.wait()


def random_requests(rng: random.Random) -> Iterator[list[bytes]]:
    while True:
        name = rng.choice(list(SIGNATURES))
        slots = [slot for slot in SIGNATURES[name] if slot is not OPTIONS or rng.random() < 0.5]
        request = [name if rng.random() < 0.9 else name.lower()]
        request += [rng.choice(choices) for choices in slots]
        if name == b"SET" and rng.random() < 0.5:
            request = request[:3]  # without options
        if rng.random() < 0.04:
            request = request[:-1] or [b"nonsense"]
        if rng.random() < 0.03 and name != b"DEL":  # Redis would take it for a second key.
            request.append(b"more")
        yield request


async def test_random_commands_get_the_same_replies_as_from_redis(
    node: Node, clerk: Clerk, redis_port: int
) -> None:
    our_client = await RawClient.connect(node.resp_server.port)
    redis_client = await RawClient.connect(redis_port)
    all_requests = random_requests(random.Random(1))

    for _ in range(PIPELINES):
        requests = list(islice(all_requests, PIPELINE_LENGTH))
        our_replies = await our_client.pipeline(requests)
        redis_replies = await redis_client.pipeline(requests)
        for request, ours, theirs in zip(requests, our_replies, redis_replies, strict=True):
            assert ours == theirs, request

    # Whatever state the commands produced must survive a backup and a snapshot.
    assert [chunk async for chunk in clerk.stream_backup()]
    values = [node.server.machine.map.get(key) for key in KEYS]
    restarted_node = await restarted(node)
    assert [restarted_node.server.machine.map.get(key) for key in KEYS] == values
    await restarted_node.stop()
    our_client.close()
    redis_client.close()
