"""Real node processes join a cluster, replace other nodes, and recover from a lost majority."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from kvtop.util.http_client import HttpError
from kvtop.workload.clerk.clerk import Clerk, Cluster, OutcomeUnknown, Refused
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.status import NodeReport
from kvtop.workload.supervisor.plan import free_ports
from tests.workload.fetch_status import fetch_status

pytestmark = pytest.mark.live

CLUSTER_ID = 77
KEY_COUNT = 600
WRITERS = 20
TIMEOUT = 40.0

Condition = Callable[[NodeReport], bool]


class NodeProcesses:
    """Up to four node processes. Node 2 stays a member in every test."""

    def __init__(self, directory: Path) -> None:
        ports = free_ports(8)
        self.addresses = {node: NodeAddress("127.0.0.1", ports[node]) for node in range(4)}
        self._status_ports = ports[4:]
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int, peers: Iterable[int], *options: str) -> None:
        """Start a node that knows only the addresses of ``peers``."""
        command = [
            *(sys.executable, "-m", "kvtop.workload.node.main", "--id", str(node)),
            *("--peers", ",".join(f"{peer}={self.addresses[peer]}" for peer in peers)),
            *("--dir", str(self._directory / f"node{node}"), "--cluster", str(CLUSTER_ID)),
            *("--status-port", str(self._status_ports[node])),
            *("--snapshot-entries", "10", "--parent", str(os.getpid()), *options),
        ]
        with (self._directory / f"node{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            process = self._processes.pop(node)
            process.kill()
            process.wait()

    def kill_all(self) -> None:
        self.kill(*self._processes)

    def erase_data(self, node: int) -> None:
        shutil.rmtree(self._directory / f"node{node}")

    def log_text(self, node: int) -> str:
        return (self._directory / f"node{node}.log").read_text()

    @asynccontextmanager
    async def clerk(self, *nodes: int) -> AsyncIterator[Clerk]:
        """Yield a client that initially knows only these nodes."""
        connections = Cluster({node: self.addresses[node] for node in nodes})
        try:
            yield Clerk(connections, deadline=TIMEOUT)
        finally:
            await connections.close()

    async def wait_for(self, node: int, condition: Condition = lambda _: True) -> NodeReport:
        """Poll a node until its status meets the condition, and return that status."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with suppress(HttpError):
                    status = await fetch_status("127.0.0.1", self._status_ports[node])
                    if condition(status):
                        return status
                await asyncio.sleep(0.05)

    async def change(self, clerk: Clerk, kind: Change.Kind, node: int) -> None:
        """Request a change until node 2 sees it. It may have to wait for an earlier change."""
        conditions: dict[Change.Kind, Condition] = {
            Change.ADD_LEARNER: lambda status: node in status.learners,
            Change.ADD_VOTER: lambda status: node in status.voters,
            Change.REMOVE: lambda status: node not in status.voters,
            Change.TRANSFER: lambda status: status.leader == f"node{node}",
        }
        async with asyncio.timeout(TIMEOUT):
            while not conditions[kind](await self.wait_for(2)):
                with suppress(OutcomeUnknown, Refused):
                    await clerk.change(kind, node)
                await asyncio.sleep(0.1)


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[NodeProcesses]:
    """Start nodes 0 to 2 with `KEY_COUNT` keys, most of which exist only in a snapshot."""
    members = NodeProcesses(tmp_path)

    async def write_keys(first: int) -> None:
        async with members.clerk(0, 1, 2) as clerk:
            for number in range(first, KEY_COUNT, WRITERS):
                await clerk.put(b"key%d" % number, b"%d" % number)

    try:
        for node in range(3):
            members.start(node, range(3))
        await asyncio.gather(*map(write_keys, range(WRITERS)))
        for node in range(3):
            await members.wait_for(node, lambda status: status.keys == KEY_COUNT)
            await members.wait_for(node, lambda status: status.first_index > 10)
        yield members
    finally:
        members.kill_all()


async def test_node_that_never_announced_itself_cannot_be_added(members: NodeProcesses) -> None:
    async with members.clerk(0, 1, 2) as clerk:
        with pytest.raises(Refused, match=r"node ?3"):
            await clerk.change(Change.ADD_LEARNER, 3)


async def test_new_node_catches_up_by_snapshot_and_replaces_a_voter(members: NodeProcesses) -> None:
    members.start(3, range(4), "--join")
    waiting = await members.wait_for(3, lambda status: status.role == "follower")
    assert (waiting.voters, waiting.applied, waiting.elections) == ((), 0, 0)

    async with members.clerk(0, 1, 2) as clerk:
        await members.change(clerk, Change.ADD_LEARNER, 3)
        learner = await members.wait_for(
            3, lambda status: status.role == "learner" and status.keys == KEY_COUNT
        )
        assert learner.snapshot_index is not None
        assert learner.first_index > 1
        await members.change(clerk, Change.ADD_VOTER, 3)
        await members.change(clerk, Change.REMOVE, 0)
        members.kill(0)
        await members.change(clerk, Change.TRANSFER, 3)

    # The remaining majority needs node 3, whose address node 2 was never configured with.
    members.kill(1, 2, 3)
    members.start(2, range(3))
    members.start(3, range(4))
    async with members.clerk(2) as clerk:
        await clerk.put(b"late", b"1")
        assert await clerk.get(b"key7") == b"7"
    status = await members.wait_for(3, lambda status: status.keys == KEY_COUNT + 1)
    assert (status.voters, status.learners) == ((1, 2, 3), ())
    assert "Traceback" not in "".join(map(members.log_text, range(4)))


async def test_voter_that_lost_its_disk_catches_up_and_counts_again(members: NodeProcesses) -> None:
    members.kill(1)
    members.erase_data(1)
    members.start(1, range(3), "--join")
    await members.wait_for(1, lambda status: status.keys == KEY_COUNT and not status.unproven)

    members.kill(0)

    async with members.clerk(1, 2) as clerk:
        await clerk.put(b"late", b"1")
        assert await clerk.get(b"key7") == b"7"


@pytest.mark.slow
async def test_last_survivor_forms_a_new_cluster_that_others_can_join(
    members: NodeProcesses,
) -> None:
    members.kill_all()
    members.start(2, range(3), "--force-new-cluster")
    alone = await members.wait_for(
        2, lambda status: status.role == "leader" and status.keys == KEY_COUNT
    )
    assert alone.voters == (2,)
    assert alone.cluster != CLUSTER_ID

    members.kill(2)
    members.start(2, range(3))
    # The replacement for node 0 has no data, and an address that node 2 does not know yet.
    members.erase_data(0)
    members.addresses[0] = NodeAddress("127.0.0.1", free_ports(1)[0])
    async with members.clerk(2) as clerk:
        await members.change(clerk, Change.ADD_LEARNER, 0)
        members.start(0, (0, 2), "--join", "--cluster", str(alone.cluster))
        await members.change(clerk, Change.ADD_VOTER, 0)

    await members.wait_for(0, lambda status: status.voters == (0, 2) and status.keys == KEY_COUNT)


async def test_whole_cluster_restarts_from_its_snapshots_and_logs(members: NodeProcesses) -> None:
    async with members.clerk(0, 1, 2) as clerk:
        await clerk.put(b"newest", b"value")
        before = await clerk.scan()

    members.kill_all()
    for node in range(3):
        members.start(node, range(3))

    async with members.clerk(0, 1, 2) as clerk:
        assert await clerk.scan() == before
    assert len(before) == KEY_COUNT + 1
