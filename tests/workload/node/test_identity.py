"""Nodes whose configuration files differ."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.workload.clerk.clerk import Clerk, Cluster, discover
from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.raft.types import Heartbeat
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.storage.directory import Identity, load_or_save_identity, read_identity
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import until
from tests.workload.conftest import leader_of, started


async def test_localhost_here_and_127_0_0_1_there(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    book = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(2)))

    async def start(node: int, cluster: int) -> Node:
        directory = tmp_path / str(node)
        return await started(Options(node, book, (0, 1), directory, cluster=cluster))

    nodes = [await start(0, 1), await start(1, 2)]
    await until(lambda: "Use the same file for all nodes" in caplog.text)
    await nodes.pop().stop()
    nodes.append(await start(1, 1))
    await leader_of(nodes)
    for node in nodes:
        await node.stop()


async def test_a_late_message_does_not_stop_a_node_that_takes_a_lost_place(tmp_path: Path) -> None:
    own = NodeAddress("127.0.0.1", free_ports(1)[0])
    node = await started(Options(1, {1: own}, voters=(), directory=tmp_path))
    for _ in range(2):
        node.server.step(Heartbeat(0, 1, term=3, commit=7, context=0))
    assert not node.server.failure
    await asyncio.sleep(1.1)
    node.server.step(Heartbeat(0, 1, term=3, commit=7, context=0))
    assert "had stored entry 7" in node.server.failure
    await node.stop()


async def test_old_members_do_not_come_between_after_a_forced_new_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    book = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(3)))

    async def start(node: int, force: bool = False) -> Node:
        options = Options(node, book, (0, 1, 2), tmp_path / str(node), 7, force_new_cluster=force)
        return await started(options)

    async def write(value: bytes) -> None:
        connections = Cluster(book)
        await Clerk(connections, deadline=20).put(b"a", value)
        await connections.close()

    async def health() -> tuple[int, str]:
        targets = ",".join(map(str, book.values()))
        code = await asyncio.to_thread(main, ["kv", "health", "--target", targets])
        return code, capsys.readouterr().out

    nodes = [await start(node) for node in book]
    await write(b"old")
    for node in nodes:
        await node.stop()
    alone = await start(2, force=True)
    await write(b"new")
    code, said = await health()
    assert (code, said.splitlines()[-1]) == (0, "healthy: node2 leads")  # it is the only member
    await alone.stop()
    await (await start(2, force=True)).stop()  # once more changes nothing
    alone = await start(2)
    old = [await start(node) for node in (0, 1)]
    await until(lambda: all(node.server.failure for node in old))
    # Whichever node a new one asks, it joins the new cluster.
    assert len({(await discover([address])).cluster for address in book.values()}) == 1
    connections = Cluster(book)
    assert await Clerk(connections).get(b"a") == b"new"
    await connections.close()
    code, said = await health()
    assert code == 1
    assert said.count("belongs to another cluster: a new cluster has taken the place") == 2
    for node in (alone, *old):
        await node.stop()


def test_a_directory_remembers_whose_it_is(tmp_path: Path) -> None:
    first = Identity(1, 77, (0, 1, 2))
    assert read_identity(tmp_path / "new") is None
    assert load_or_save_identity(tmp_path / "new", first) == first
    # The next command line may name more nodes: the voters before the first entry stay.
    assert load_or_save_identity(tmp_path / "new", Identity(1, 5, (0, 1, 2, 3, 4))) == first
    with pytest.raises(ValueError, match="data of node 1, not 2"):
        load_or_save_identity(tmp_path / "new", Identity(2, 77, (0, 1, 2)))
    (tmp_path / "new" / "identity.json").write_text('{"node": 1, "cluster": 77, "voters": []}')
    with pytest.raises(ValueError, match="data of another version"):
        read_identity(tmp_path / "new")
    (tmp_path / "new" / "identity.json").write_text("{")
    with pytest.raises(ValueError, match="join again"):
        read_identity(tmp_path / "new")
