"""Backup, restore and health checks, through the commands that an operator uses."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

import pytest
import redis.asyncio

from kvtop.cli.main import main
from kvtop.workload.clerk.clerk import Clerk, Cluster, DeadlinePassed
from kvtop.workload.node.backups import CHUNK_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.storage.backup import restore, write_backup
from kvtop.workload.storage.directory import Identity
from kvtop.workload.storage.snapshots import open_snapshot
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import installed, until
from tests.workload.conftest import leader_of
from tests.workload.node.exchange import exchange


async def _kv(nodes: list[Node], *arguments: str) -> int:
    target = f"127.0.0.1:{nodes[0].provider.port}"
    return await asyncio.to_thread(main, ["kv", *arguments, "--target", target])


@pytest.mark.live
async def test_a_backup_is_consistent_despite_concurrent_writes(
    clerk: Clerk, client: redis.asyncio.Redis
) -> None:
    for number in range(50):
        await client.set(f"key{number}", "x" * (CHUNK_BYTES // 20))
    await client.set("a", 1)
    await client.set("z", 1)
    data = b""
    async for chunk in clerk.stream_backup():
        data += chunk
        await client.set("a", len(data))
        await client.set("z", len(data))
    state = StateMachine.from_snapshot(data).map
    assert len(state) == 52
    assert state.get(b"a") == state.get(b"z") == b"1"


@pytest.mark.live
async def test_a_new_cluster_starts_from_a_backup(
    node: Node, clerk: Clerk, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await clerk.put(b"a", b"1")
    backup = tmp_path / "backup"
    assert await _kv([node], "backup", str(backup)) == 0
    (tmp_path / "folder").mkdir()
    os.mkfifo(tmp_path / "pipe")
    for name in ("folder", "pipe"):
        assert await _kv([node], "backup", str(tmp_path / name)) == 2
    assert (tmp_path / "pipe").is_fifo()
    (port,) = free_ports(1)
    config = tmp_path / "new.conf"
    config.write_text(f"node0ip=127.0.0.1\nnode0port={port}\n")
    data = tmp_path / "kvtop-data" / "node0"
    restore(open_snapshot(backup), data, Identity(0, 7, (0, 1)))  # left by an interrupted restore
    assert data.stat().st_mode & 0o77 == 0
    arguments = ["--config", str(config), "--restore", str(backup)]
    process = await asyncio.create_subprocess_exec(
        *(installed("raft_server"), *arguments),
        stderr=asyncio.subprocess.DEVNULL,
        process_group=0,
    )
    cluster = Cluster({0: NodeAddress("127.0.0.1", port)})
    assert await Clerk(cluster, deadline=30).get(b"a") == b"1"
    await cluster.close()
    process.terminate()
    await process.wait()
    assert main([*arguments], "raft_server") == 2
    assert "Start without --restore" in capsys.readouterr().err


def test_a_damaged_backup_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config, backup = tmp_path / "new.conf", tmp_path / "backup"
    config.write_text("node0ip=127.0.0.1\nnode0port=7000\n")
    with backup.open("wb") as file:
        write_backup(file, [bytes(100)])
    data = bytearray(backup.read_bytes())
    data[-50] ^= 1
    backup.write_bytes(data)
    assert main(["--config", str(config), "--restore", str(backup)], "raft_server") == 2
    assert "does not match its checksum" in capsys.readouterr().err


def test_a_missing_backup_is_bad_usage(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config, backup = tmp_path / "new.conf", tmp_path / "backup"
    config.write_text("node0ip=127.0.0.1\nnode0port=7000\n")

    assert main(["--config", str(config), "--restore", str(backup)], "raft_server") == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert f"cannot read {backup}: No such file or directory" in error
    assert list(tmp_path.iterdir()) == [config]


@pytest.mark.live
async def test_kv_health_reflects_lost_and_removed_nodes(
    nodes: list[Node], capsys: pytest.CaptureFixture[str]
) -> None:
    leader = await leader_of(nodes)
    assert await _kv([leader], "health") == 0
    assert "healthy: node" in capsys.readouterr().out
    stopped = next(node for node in nodes if node is not leader)
    await stopped.stop()
    assert await _kv([leader], "health") == 1
    assert "degraded" in capsys.readouterr().out
    assert await _kv([leader], "member", "remove", str(stopped.server.options.id)) == 0
    assert await _kv([leader], "health") == 0
    await next(node for node in nodes if node not in (leader, stopped)).stop()
    capsys.readouterr()
    assert await _kv([leader], "health", "--deadline", "1") == 1
    assert "leads" not in capsys.readouterr().out, "a leader without a quorum does not serve"


@pytest.mark.live
async def test_kv_checks_members_that_the_configuration_file_lacks(
    nodes: list[Node], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    leader = await leader_of(nodes)
    config = tmp_path / "old.conf"
    number = leader.server.options.id
    config.write_text(f"node{number}ip=127.0.0.1\nnode{number}port={leader.provider.port}\n")

    async def kv(*arguments: str) -> tuple[int, str]:
        status = await asyncio.to_thread(main, ["kv", *arguments, "--config", str(config)])
        return status, capsys.readouterr().out

    assert (await kv("member", "list"))[1].count("127.0.0.1:") == 3
    assert (await kv("status"))[1].count("follower") == 2
    stopped = next(node for node in nodes if node is not leader)
    await stopped.stop()
    status, text = await kv("health")
    assert status == 1
    assert f"node{stopped.server.options.id}: " in text


@pytest.mark.live
async def test_kv_status_names_a_removed_node(
    nodes: list[Node], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    leader = await leader_of(nodes)
    config = tmp_path / "old.conf"
    config.write_text(
        "".join(f"node{n}ip=127.0.0.1\nnode{n}port={nodes[n].provider.port}\n" for n in range(3))
    )
    removed = next(node.server.options.id for node in nodes if node is not leader)
    assert await _kv([leader], "member", "remove", str(removed)) == 0

    assert await asyncio.to_thread(main, ["kv", "status", "--config", str(config)]) == 0

    assert f"node{removed}: was removed" in capsys.readouterr().out


@pytest.mark.live
async def test_a_request_that_times_out_says_that_there_is_no_leader(nodes: list[Node]) -> None:
    leader = await leader_of(nodes)
    survivor = next(node for node in nodes if node is not leader)
    for node in nodes:
        if node is not survivor:
            await node.stop()
    await until(lambda: survivor.server.raft.leader is None)
    cluster = Cluster(
        {survivor.server.options.id: NodeAddress("127.0.0.1", survivor.provider.port)}
    )
    with pytest.raises(DeadlinePassed, match="knows no leader"):
        await Clerk(cluster, deadline=1).get(b"a")
    await cluster.close()


@pytest.mark.live
async def test_a_failed_node_fails_http_and_ping_probes(node: Node) -> None:
    probe = partial(exchange, node, b"GET /health HTTP/1.0\r\n\r\n", port=node.status.port)

    idle_connections = [
        await asyncio.open_connection("127.0.0.1", node.status.port) for _ in range(70)
    ]
    assert b" 200 OK" in await probe()
    for _, writer in idle_connections:
        writer.close()
    node.server._fail("the disk is full")
    assert b" 503 " in await probe()
    assert await exchange(node, b"PING\r\n", b"\r\n") == b"-UNAVAILABLE the disk is full\r\n"
