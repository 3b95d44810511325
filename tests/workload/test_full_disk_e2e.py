"""Nodes on a file system that is really full: a small tmpfs under their data directory."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from kvtop.workload.clerk.clerk import Clerk, Cluster, DeadlinePassed, OutcomeUnknown, Refused
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.supervisor.protocol import Error, Exited, Kill, Log, Start
from tests.collectors.helpers import until
from tests.environment import MOUNTS, needs
from tests.workload.harness import PATIENCE, SupervisedCluster

pytestmark = [
    pytest.mark.live,
    needs(MOUNTS),
]
SMALL, LARGE = "40m", "200m"
"""File system sizes. SMALL has room for two WAL segments, but not for a third."""


@contextmanager
def _small_file_system(path: Path, size: str = SMALL) -> Iterator[None]:
    path.mkdir(parents=True)
    mounting = ["mount", "-t", "tmpfs", "-o", f"size={size}", "kvtop-test", str(path)]
    subprocess.run(mounting, check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def _make_space(path: Path) -> None:
    subprocess.run(["mount", "-o", f"remount,size={LARGE}", str(path)], check=True)


class _Filler:
    """Writes large values to new keys, and records the writes that were acknowledged."""

    def __init__(self, connections: Cluster) -> None:
        self._connections = connections
        self.acknowledged: dict[bytes, bytes] = {}

    async def run(self, name: int) -> None:
        """Write until cancelled."""
        clerk = Clerk(self._connections, deadline=PATIENCE)
        number = 0
        while True:
            key, value = b"%d-%d" % (name, number), b"%d." % number * 20_000
            await clerk.put(key, value)
            self.acknowledged[key] = value
            number += 1


@asynccontextmanager
async def _filled_by(connections: Cluster) -> AsyncIterator[_Filler]:
    filler = _Filler(connections)
    tasks = [asyncio.create_task(filler.run(name)) for name in range(4)]
    yield filler
    for task in tasks:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert all(isinstance(result, asyncio.CancelledError) for result in results), results


@pytest.mark.slow
async def test_a_leader_with_a_full_disk_steps_down_and_recovers_once_there_is_space(
    tmp_path: Path,
) -> None:
    start = Start(no_stress=True, dir=str(tmp_path))
    with _small_file_system(tmp_path / "node1"):
        async with SupervisedCluster(start) as cluster:
            await _make_leader(cluster, 1)
            async with _filled_by(cluster.connections) as filler:
                failed = await cluster.wait_for(Error, lambda e: e.message.startswith("node1"))
                before = len(filler.acknowledged)
                # The other two nodes keep committing.
                await until(lambda: len(filler.acknowledged) >= before + 50, PATIENCE)
            assert "No space left on device" in failed.message
            assert "\n" not in failed.message
            assert (await cluster.report("node1")).failure in failed.message
            errors = [log.text for log in cluster.all(Log) if log.level == "error"]
            assert errors == [failed.message]

            _make_space(tmp_path / "node1")
            commit = max([(await cluster.report(name)).commit for name in ("node0", "node2")])
            await cluster.wait_report("node1", lambda r: r.applied >= commit and not r.failure)

            since = len(cluster.events)
            cluster.send(Kill("node2"))  # from now on, every quorum needs node1
            await cluster.wait_for(Exited, lambda e: e.name == "node2", since)
            reader = Clerk(cluster.connections, deadline=PATIENCE)
            for key, value in filler.acknowledged.items():
                assert await reader.get(key) == value
            await reader.put(b"after", b"all")
            assert not any("Traceback" in log.text for log in cluster.all(Log))


async def test_reads_are_served_while_the_only_disk_is_full(tmp_path: Path) -> None:
    with _small_file_system(tmp_path / "all"):
        start = Start(no_stress=True, dir=str(tmp_path / "all"), nodes=1)
        async with SupervisedCluster(start) as cluster:
            clerk = Clerk(cluster.connections, deadline=PATIENCE)
            await clerk.put(b"a", b"1")
            async with _filled_by(cluster.connections):
                await cluster.wait_for(Error)
                assert await clerk.get(b"a") == b"1"
                with pytest.raises(DeadlinePassed, match="No space left"):
                    await Clerk(cluster.connections, deadline=0.3).put(b"a", b"2")
                _make_space(tmp_path / "all")
                await clerk.put(b"a", b"3")
            assert await clerk.get(b"a") == b"3"


@pytest.mark.slow
async def test_reads_are_served_while_two_of_three_disks_are_full(tmp_path: Path) -> None:
    with _small_file_system(tmp_path / "node1"), _small_file_system(tmp_path / "node2"):
        async with SupervisedCluster(Start(no_stress=True, dir=str(tmp_path))) as cluster:
            await _make_leader(cluster, 1)
            async with _filled_by(cluster.connections) as filler:
                for name in ("node1", "node2"):
                    await cluster.wait_for(Error, lambda e, name=name: e.message.startswith(name))
                await asyncio.sleep(2)  # several election timeouts
                key, value = filler.acknowledged.popitem()
                assert await Clerk(cluster.connections, deadline=PATIENCE).get(key) == value
                _make_space(tmp_path / "node1")
                await Clerk(cluster.connections, deadline=PATIENCE).put(b"after", b"all")


@pytest.mark.slow
async def test_nodes_with_a_full_disk_do_not_campaign(tmp_path: Path) -> None:
    with _small_file_system(tmp_path / "all", "80m"):
        start = Start(no_stress=True, dir=str(tmp_path / "all"))
        async with SupervisedCluster(start) as cluster:
            async with _filled_by(cluster.connections):
                first = await cluster.wait_for(Error)
                await cluster.wait_for(Error, lambda e: e.message[:5] != first.message[:5])
                await asyncio.sleep(5)  # more than ten election timeouts
                _make_space(tmp_path / "all")
                await Clerk(cluster.connections, deadline=PATIENCE).put(b"a", b"1")
            assert (await cluster.leader()).term < 8


async def _make_leader(cluster: SupervisedCluster, node: int) -> None:
    """Transfer leadership to a node, retrying until it is the leader."""
    async with asyncio.timeout(PATIENCE):
        while (await cluster.report(f"node{node}")).role != "leader":
            with contextlib.suppress(OutcomeUnknown, Refused):
                await Clerk(cluster.connections).change(Change.TRANSFER, node)
            await asyncio.sleep(0.3)
