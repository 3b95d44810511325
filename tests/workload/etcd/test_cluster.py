"""A real etcd cluster under the supervisor: failover, restarts and cleanup."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvtop.linux.procfs import arguments, process_exists
from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.workload.etcd.cluster import PORTS_FILE, load_ports
from kvtop.workload.supervisor.protocol import (
    Exited,
    Kill,
    Pause,
    Paused,
    Restart,
    Resume,
    Start,
    StartClients,
    Started,
    Stress,
)
from tests.environment import needs_tool
from tests.workload.harness import PATIENCE, SupervisedCluster, wait_all_gone


async def leader_and_term(cluster: SupervisedCluster, other_than: str = "") -> tuple[str, int]:
    """Wait for a leader. The supervisor does not watch etcd, so ask the members."""
    await cluster.wait_for(Started, lambda event: event.name == "node2")
    async with asyncio.timeout(PATIENCE):
        while True:
            for name in {"node0", "node1", "node2"} - {other_than}:
                connection = HttpConnection("127.0.0.1", cluster.started(name).port or 0)
                with closing(connection), suppress(HttpError, ValueError, KeyError):
                    status = (await connection.post("/v3/maintenance/status", b"{}", 1)).json()
                    if status["leader"] == status["header"]["member_id"]:
                        return name, int(status["raftTerm"])
            await asyncio.sleep(0.1)


@pytest.mark.live
@needs_tool("etcd")
async def test_cluster_recovers_from_a_killed_and_from_a_paused_leader(tmp_path: Path) -> None:
    start = Start(cluster="etcd", clients=4, dir=str(tmp_path))
    async with SupervisedCluster(start) as cluster:
        leader, _ = await leader_and_term(cluster)
        cluster.send(StartClients())
        await cluster.wait_for(Stress, lambda event: event.operations > 0)
        since = len(cluster.events)
        cluster.send(Kill(leader))
        killed = await cluster.wait_for(Exited, since=since)
        assert killed.signal == signal.SIGKILL
        leader, _ = await leader_and_term(cluster, other_than=killed.name)
        port, since = cluster.started(killed.name).port, len(cluster.events)
        await cluster.wait_for(Stress, lambda event: event.operations > 0, since)
        cluster.send(Restart(killed.name))
        restarted = await cluster.wait_for(Started, since=since)
        assert (restarted.name, restarted.port) == (killed.name, port)
        cluster.send(Pause(leader))
        paused = await cluster.wait_for(Paused)
        since = len(cluster.events)
        cluster.send(Resume(paused.name))
        await cluster.wait_for(Stress, lambda event: event.operations > 0, since)
        pids = cluster.pids
    assert not any(map(process_exists, pids))
    assert (tmp_path / PORTS_FILE).exists()


@pytest.mark.live
@needs_tool("etcd")
async def test_cluster_resumes_from_its_data_directory(tmp_path: Path) -> None:
    start = Start(cluster="etcd", no_stress=True, dir=str(tmp_path))
    terms = []
    for _ in range(2):
        async with SupervisedCluster(start) as cluster:
            _, term = await leader_and_term(cluster)
            terms.append(term)
    assert terms[1] > terms[0]


@pytest.mark.live
@needs_tool("etcd")
async def test_members_exit_when_the_supervisor_is_killed() -> None:
    async with SupervisedCluster(Start(cluster="etcd", clients=1)) as cluster:
        await leader_and_term(cluster)
        cluster.send(StartClients())
        await cluster.wait_for(Stress)
        command_line = arguments(cluster.started("node0").pid)
        directory = Path(command_line[command_line.index("--data-dir") + 1]).parent
        os.kill(cluster.process.pid, signal.SIGKILL)
        await cluster.process.wait()
        await wait_all_gone(cluster.pids)
    await asyncio.to_thread(shutil.rmtree, directory)  # normally done by the supervisor's parent


@pytest.mark.live
def test_chosen_ports_are_distinct_and_reused(tmp_path: Path) -> None:
    ports = load_ports(tmp_path, Start(cluster="etcd"))

    assert len({*ports.clients, *ports.peers}) == 6
    assert load_ports(tmp_path, Start(cluster="etcd")) == ports


@pytest.mark.live
def test_saved_cluster_cannot_be_resized(tmp_path: Path) -> None:
    load_ports(tmp_path, Start(cluster="etcd", nodes=3))

    with pytest.raises(ValueError, match="holds 3 etcd members, not 5"):
        load_ports(tmp_path, Start(cluster="etcd", nodes=5))


def test_damaged_ports_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / PORTS_FILE).write_text("{")

    with pytest.raises(ValueError, match="is damaged"):
        load_ports(tmp_path, Start(cluster="etcd"))
