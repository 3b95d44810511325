"""A node survives a shortage of file descriptors or memory, and a log that nobody reads."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import resource
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import redis.asyncio

from kvtop.util.process import raise_open_file_limit
from kvtop.workload.clerk.clerk import Clerk, Cluster, Refused
from kvtop.workload.rpc.addresses import NodeAddress, members
from kvtop.workload.rpc.channel import Channel
from kvtop.workload.rpc.peers import ANNOUNCE
from kvtop.workload.supervisor.plan import free_ports
from tests.workload.harness import PATIENCE

pytestmark = pytest.mark.live

OPEN_FILES = 512
SEGMENT = 1 << 20


@asynccontextmanager
async def _node(directory: Path, log: int | None = None) -> AsyncIterator[tuple[int, int, int]]:
    """Run a node with a low RLIMIT_NOFILE. Yield its RPC port, its RESP port and its PID."""
    port, resp = free_ports(2)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvtop.workload.node.main", "--id", "0", "--dir", str(directory)),
        *("--peers", f"0=127.0.0.1:{port}", "--resp", f"0=127.0.0.1:{resp}"),
        *("--segment-size", str(SEGMENT)),
        stdout=asyncio.subprocess.PIPE,
        stderr=log,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (64, OPEN_FILES)),
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE):
            while json.loads(await process.stdout.readline())["event"] != "serving":
                pass
        yield port, resp, process.pid
    finally:
        process.terminate()
        await process.wait()


def _segments(directory: Path) -> int:
    return len(list(directory.rglob("*.wal")))


@pytest.mark.slow
async def test_idle_connections_cannot_exhaust_the_descriptors_that_the_wal_needs(
    tmp_path: Path,
) -> None:
    raise_open_file_limit(4 * OPEN_FILES)
    async with _node(tmp_path) as (port, resp, _):
        early, late = (Cluster({0: NodeAddress("127.0.0.1", port)}) for _ in range(2))
        clerk = Clerk(early)
        await clerk.put(b"a", b"1")
        idle = []
        for number in range(2 * OPEN_FILES):
            reader, writer = await asyncio.open_connection("127.0.0.1", (port, resp)[number % 2])
            idle.append((reader, writer))
        for number in range(6):
            await clerk.put(b"%d" % number, b"x" * (SEGMENT // 2))
        assert _segments(tmp_path) > 1
        with pytest.raises(Refused, match="reached its limit of"):
            await Clerk(late).get(b"a")
        assert b"max number of clients" in await idle[-1][0].read()
        node = Channel("127.0.0.1", port)  # peers are exempt from the connection limit
        assert await node.wait_connected(PATIENCE)
        announcement = members(0, {1: NodeAddress("127.0.0.1", 1)})
        node.send(ANNOUNCE, announcement.SerializeToString())
        assert await node.call("members", b"", PATIENCE)
        for _, writer in idle:
            writer.close()
        for cluster in (early, late):
            await cluster.close()
        node.close()


async def test_a_blocked_log_pipe_does_not_stall_the_node(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.write(writing, bytes(fcntl.fcntl(writing, fcntl.F_GETPIPE_SZ)))  # it is full now
    async with _node(tmp_path, writing):
        os.close(reading)
    os.close(writing)


@pytest.mark.slow
async def test_a_node_recovers_from_running_out_of_memory(tmp_path: Path) -> None:
    async with _node(tmp_path) as (port, resp, pid):
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[0])  # noqa: ASYNC240
        limit = pages * resource.getpagesize() + (8 << 20)
        resource.prlimit(pid, resource.RLIMIT_AS, (limit, resource.RLIM_INFINITY))
        async with redis.asyncio.Redis(port=resp, protocol=2) as client:
            with pytest.raises(redis.RedisError):
                for number in range(10_000):
                    pipeline = client.pipeline(transaction=False)
                    for key in range(1000):
                        pipeline.set(f"{number}-{key}", "")
                    await pipeline.execute()
        resource.prlimit(pid, resource.RLIMIT_AS, (resource.RLIM_INFINITY,) * 2)
        cluster = Cluster({0: NodeAddress("127.0.0.1", port)})
        await Clerk(cluster, deadline=PATIENCE).put(b"a", b"1")
        await cluster.close()
