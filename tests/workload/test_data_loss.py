"""Real nodes lose no acknowledged write when one of them loses its data."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.workload.clerk.clerk import Clerk, Cluster, DeadlinePassed, Refused
from kvtop.workload.node.kvserver import KvServer, Options
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.storage.backup import restore, write_backup
from kvtop.workload.storage.directory import Identity
from kvtop.workload.storage.snapshots import open_snapshot
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import installed, until
from tests.workload.conftest import started

pytestmark = pytest.mark.live

VOTERS = (0, 1, 2)
SEVERAL_ELECTIONS = 1.5


class Store:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(3)))
        self.nodes: dict[int, Node] = {}

    def path(self, node: int) -> Path:
        return self.directory / f"node{node}"

    def options(self, node: int, voters: tuple[int, ...] = VOTERS) -> Options:
        return Options(node, self.addresses, voters, self.path(node), segment_size=1 << 16)

    async def start(self, *nodes: int) -> None:
        for node in nodes:
            self.nodes[node] = await started(self.options(node))

    async def stop(self, *nodes: int) -> None:
        for node in nodes:
            await self.nodes.pop(node).stop()

    async def wait_until_healthy(self) -> None:
        await until(lambda: not any(node.report().problem for node in self.nodes.values()))

    def restore(self, node: int) -> None:
        with (self.directory / "backup").open("wb") as file:
            write_backup(file, StateMachine().snapshot_chunks())
        restore(open_snapshot(Path(file.name)), self.path(node), Identity(node, 0, VOTERS))

    @asynccontextmanager
    async def clerk(self, deadline: float = 40) -> AsyncIterator[Clerk]:
        connections = Cluster(self.addresses)
        try:
            yield Clerk(connections, deadline=deadline)
        finally:
            await connections.close()

    async def assert_unavailable(self) -> None:
        async with self.clerk(SEVERAL_ELECTIONS) as clerk:
            with pytest.raises(DeadlinePassed):
                await clerk.get(b"order")


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    store = Store(tmp_path)
    yield store
    await store.stop(*store.nodes)


async def test_a_new_cluster_waits_for_all_voters(store: Store) -> None:
    await store.start(0, 1)

    await store.assert_unavailable()

    assert "all voters" in store.nodes[0].report().problem


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["empty", "restored", "copy"])
async def test_a_write_survives_if_one_of_its_two_nodes_loses_it(store: Store, loss: str) -> None:
    for node in VOTERS if loss == "restored" else ():
        store.restore(node)
    await store.start(*VOTERS)
    await store.wait_until_healthy()
    await store.stop(1, 2)
    copy = shutil.copytree(store.path(1), store.directory / "copy")
    await store.start(1)
    async with store.clerk() as clerk:
        await clerk.put(b"order", b"paid")
    await store.stop(0, 1)
    shutil.rmtree(store.path(1))
    if loss == "restored":
        store.restore(1)
    elif loss == "copy":
        shutil.copytree(copy, store.path(1))

    await store.start(1, 2)
    await store.assert_unavailable()

    await store.start(0)
    await store.wait_until_healthy()
    await store.stop(0)
    async with store.clerk() as clerk:
        assert await clerk.get(b"order") == b"paid"


@pytest.mark.parametrize(("is_moved", "restarted"), [(False, (0, 2)), (True, VOTERS)])
async def test_a_majority_serves_after_a_restart_and_all_voters_after_a_move(
    store: Store, is_moved: bool, restarted: tuple[int, ...]
) -> None:
    await store.start(*VOTERS)
    async with store.clerk() as clerk:
        await clerk.put(b"order", b"paid")
    await store.wait_until_healthy()
    await store.stop(*VOTERS)
    for node in VOTERS if is_moved else ():
        shutil.copytree(store.path(node), store.directory / "moved" / f"node{node}")
    if is_moved:
        store.directory /= "moved"

    await store.start(*restarted)

    async with store.clerk() as clerk:
        assert await clerk.get(b"order") == b"paid"


async def test_a_copy_from_when_the_node_was_the_only_voter_is_refused(store: Store) -> None:
    node = await started(store.options(0, voters=(0,)))
    await until(lambda: node.server.serving)
    await node.stop()
    shutil.copytree(store.path(0), store.directory / "copy" / "node0")
    store.directory /= "copy"

    with pytest.raises(ValueError, match="only voter"):
        KvServer(store.options(0), lambda: None)


@pytest.mark.parametrize("deleted", ["log", "log/*.wal"])
async def test_the_only_voter_does_not_start_without_its_log(store: Store, deleted: str) -> None:
    options = store.options(0, voters=(0,))
    node = await started(options)
    await until(lambda: node.server.serving)
    await node.stop()
    for path in store.path(0).glob(deleted):
        shutil.rmtree(path) if path.is_dir() else path.unlink()

    with pytest.raises(ValueError, match=r"log .* is missing"):
        KvServer(options, lambda: None)
    assert not list(store.path(0).glob("log/*.wal"))


async def test_the_only_voter_can_be_forced_to_start_without_its_log(store: Store) -> None:
    options = store.options(0, voters=(0,))
    await (await started(options)).stop()
    shutil.rmtree(store.path(0) / "log")

    store.nodes[0] = await started(replace(options, force_new_cluster=True))

    await until(lambda: store.nodes[0].server.serving)
    assert store.nodes[0].server.raft.configuration.voters == {0}


async def test_a_removed_number_can_neither_be_added_nor_join(store: Store) -> None:
    await store.start(*VOTERS)
    await store.wait_until_healthy()
    removed = next(number for number, node in store.nodes.items() if not node.server.serving)
    async with store.clerk() as clerk:
        await clerk.change(Change.REMOVE, removed)
        await store.stop(removed)
        with pytest.raises(Refused, match="new number"):
            await clerk.change(Change.ADD_LEARNER, removed)
    config = store.directory / "test.conf"
    ports = [(node, address.port) for node, address in store.addresses.items()]
    config.write_text("".join(f"node{n}ip=127.0.0.1\nnode{n}port={port}\n" for n, port in ports))

    server = await asyncio.create_subprocess_exec(
        *(installed("raft_server"), "--config", config, "--node", str(removed), "--join"),
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        _, errors = await asyncio.wait_for(server.communicate(), 40)
    finally:
        if server.returncode is None:
            server.terminate()

    assert server.returncode == 2
    assert b"give the new node a new number" in errors
