"""Node and cluster identity: mismatched configs, replaced nodes and forced new clusters."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.workload.clerk.clerk import Clerk, Cluster, discover
from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.storage.directory import Identity, read_identity, save_identity
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import until
from tests.workload.conftest import leader_of, started


@pytest.mark.live
async def test_nodes_with_different_cluster_ids_warn_until_one_is_corrected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(2)))

    async def start(node: int, cluster: int) -> Node:
        directory = tmp_path / str(node)
        return await started(Options(node, addresses, (0, 1), directory, cluster=cluster))

    nodes = [await start(0, 1), await start(1, 2)]
    await until(lambda: "Use the same file for all nodes" in caplog.text)
    await nodes.pop().stop()
    nodes.append(await start(1, 1))
    await leader_of(nodes)
    for node in nodes:
        await node.stop()


@pytest.mark.slow
@pytest.mark.live
async def test_old_members_cannot_interfere_with_a_forced_new_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(3)))

    async def start(node: int, force: bool = False) -> Node:
        options = Options(
            node, addresses, (0, 1, 2), tmp_path / str(node), 7, force_new_cluster=force
        )
        return await started(options)

    async def write(value: bytes) -> None:
        connections = Cluster(addresses)
        await Clerk(connections, deadline=20).put(b"a", value)
        await connections.close()

    async def health() -> tuple[int, str]:
        targets = ",".join(map(str, addresses.values()))
        code = await asyncio.to_thread(main, ["kv", "health", "--target", targets])
        return code, capsys.readouterr().out

    nodes = [await start(node) for node in addresses]
    await write(b"old")
    for node in nodes:
        await node.stop()
    survivor = await start(2, force=True)
    await write(b"new")
    code, output = await health()
    assert (code, output.splitlines()[-1]) == (0, "healthy: node2 leads")  # it is the only member
    await survivor.stop()
    await (await start(2, force=True)).stop()  # forcing it again changes nothing
    survivor = await start(2)
    old = [await start(node) for node in (0, 1)]
    await until(lambda: all(node.server.failure for node in old))
    # A joining node gets the new cluster ID from any node, even an old member.
    assert len({(await discover([address])).cluster for address in addresses.values()}) == 1
    connections = Cluster(addresses)
    assert await Clerk(connections).get(b"a") == b"new"
    await connections.close()
    code, output = await health()
    assert code == 1
    assert output.count("belongs to another cluster: a new cluster has replaced") == 2
    for node in (survivor, *old):
        await node.stop()


FIRST_IDENTITY = Identity(1, 77, (0, 1, 2))


@pytest.mark.live
async def test_a_directory_keeps_its_first_identity(tmp_path: Path) -> None:
    addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(2)))
    directory = tmp_path / "new"
    node = await started(Options(0, {0: addresses[0]}, (0,), directory, cluster=77))
    await leader_of([node])
    await node.stop()

    # A later config file may list more nodes, but the initial voters must not change.
    await (await started(Options(0, addresses, (0, 1), directory, cluster=5))).stop()

    assert read_identity(directory) == Identity(0, 77, (0,))


@pytest.mark.live
async def test_the_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(3)))
    save_identity(tmp_path, FIRST_IDENTITY)

    with pytest.raises(ValueError, match="data of node 1, not 2"):
        await started(Options(2, addresses, (0, 1, 2), tmp_path, cluster=77))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"node": 1, "cluster": 77, "voters": [], "version": 1}', "data of another version"),
        ("{", "join again"),
    ],
    ids=["other version", "damaged"],
)
def test_an_unusable_identity_file_is_refused(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "identity.json").write_text(content)

    with pytest.raises(ValueError, match=message):
        read_identity(tmp_path)
