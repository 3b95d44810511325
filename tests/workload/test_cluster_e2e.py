"""A real cluster under a real supervisor: faults, recovery and cleanup."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
import socket
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.linux.procfs import arguments
from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.channel import CallFailed
from kvtop.workload.status import NodeReport
from kvtop.workload.supervisor.protocol import (
    Error,
    Exited,
    Kill,
    Pause,
    Paused,
    Restart,
    Resume,
    Resumed,
    Serving,
    Start,
    Started,
    Stop,
    Stopped,
    Stress,
)
from tests.workload.harness import PATIENCE, SupervisedCluster, wait_all_gone

pytestmark = pytest.mark.live
QUIET = Start(no_stress=True)


@pytest.mark.slow
async def test_a_paused_or_killed_leader_is_replaced_and_rejoins() -> None:
    async with SupervisedCluster(QUIET) as cluster:
        clerk = Clerk(cluster.connections)
        first = (await cluster.leader()).name
        cluster.send(Pause(first))
        await cluster.wait_for(Paused)
        second = (await cluster.leader(other_than=first)).name
        await clerk.put(b"key", b"during")
        cluster.send(Resume(first))
        await cluster.wait_for(Resumed)
        await cluster.wait_report(first, lambda r: r.leader not in (None, first))

        cluster.send(Kill(second))
        assert (await cluster.wait_for(Exited)).signal == signal.SIGKILL
        commit = (await cluster.leader(other_than=second)).commit
        cluster.send(Restart(second))
        await cluster.wait_report(second, lambda r: r.role == "follower" and r.applied >= commit)
        assert await clerk.get(b"key") == b"during"


async def test_stress_results_are_summed_over_the_client_processes() -> None:
    start = Start(clients=5, mix=(80, 20), keys=100)
    async with SupervisedCluster(start) as cluster:
        # The two processes do not start at the same moment.
        stress = await cluster.wait_for(
            Stress, lambda e: e.clients == 5 and e.total_operations > 500
        )
        intervals = cluster.all(Stress)
        assert sum(e.reads for e in intervals) > sum(e.writes for e in intervals) > 0
        assert all(e.reads + e.writes == e.operations for e in intervals)
        assert stress.p50 is not None
        assert stress.p99 is not None
        assert 0 < stress.p50 <= stress.p99
        assert sum(e.operations for e in cluster.all(Stress)) >= stress.total_operations
        assert {e.name for e in cluster.all(Started)} == {
            *("node0", "node1", "node2"),
            *("client0", "client1"),
        }
        assert (await cluster.leader()).leader
        for node in range(3):  # one of them may be behind
            report = await cluster.wait_report(
                f"node{node}", lambda r: r.fdatasyncs > 0 and bool(r.fdatasync_p99)
            )
            assert report.keys <= 100


@pytest.mark.slow
async def test_the_target_rate_is_not_exceeded() -> None:
    async with SupervisedCluster(Start(clients=4, rate=200.0)) as cluster:
        last = await cluster.wait_for(Stress, lambda e: e.total_operations >= 400)
        # Clients catch up after a stall, so only the total is bounded, not each interval.
        began = cluster.started("client0").time
        assert last.total_operations <= 200.0 * (last.time - began) + 4


@pytest.mark.parametrize(
    "stopped_by", ["stop", "end of input", "SIGTERM", "SIGINT", "SIGHUP", "SIGKILL"]
)
async def test_no_process_or_file_outlives_the_supervisor(tmp_path: Path, stopped_by: str) -> None:
    start = Start(clients=2, dir=str(tmp_path / "data"), is_temporary=True)
    async with SupervisedCluster(start) as cluster:
        await cluster.wait_for(Stress, lambda e: e.operations > 0)
        data = [Path(p) for p in _data_directories(cluster)]
        assert all(path.is_dir() for path in data)
        follower = next(n for n in ("node0", "node1") if n != cluster.all(Serving)[-1].leader)
        cluster.send(Pause(follower))  # a stopped process must not survive either
        await cluster.wait_for(Paused)
        if stopped_by == "stop":
            cluster.send(Stop())
        elif stopped_by == "end of input":
            cluster.process.stdin.close()
        else:
            os.kill(cluster.process.pid, signal.Signals[stopped_by])
        assert await cluster.process.wait() == (-9 if stopped_by == "SIGKILL" else 0)
        await wait_all_gone(cluster.pids)
        if stopped_by == "SIGKILL":
            # A killed supervisor cannot delete the data directory.
            for path in set(data):
                shutil.rmtree(path)
            return
        await cluster.wait_for(Stopped)
        assert not any(path.exists() for path in data)


def _data_directories(cluster: SupervisedCluster) -> list[str]:
    pids = [e.pid for e in cluster.all(Started) if e.kind == "node"]
    lines = map(arguments, pids)
    return [
        str(Path(command_line[command_line.index("--dir") + 1]).parent) for command_line in lines
    ]


async def test_a_failed_command_produces_an_error_event() -> None:
    async with SupervisedCluster(None) as cluster:
        cluster.send(Kill("node0"))
        assert "node0 is not running" in (await cluster.wait_for(Error)).message
        cluster.send(Restart("node9"))
        assert await cluster.wait_for(Error, lambda e: "node9" in e.message)
        cluster.process.stdin.write(b'{"cmd":"start","nodes":3,"color":1}\nnonsense\n')
        assert await cluster.wait_for(Error, lambda e: "color" in e.message)
        assert await cluster.wait_for(Error, lambda e: "Expecting value" in e.message)
        assert not cluster.pids


async def test_a_failed_start_stops_the_supervisor(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    async with SupervisedCluster(None) as cluster:
        cluster.send(replace(QUIET, dir=str(tmp_path / "file" / "data")))
        assert "Not a directory" in (await cluster.wait_for(Error)).message
        assert await cluster.wait_for(Stopped)
        assert not cluster.pids


async def test_a_node_whose_port_is_in_use_exits_with_an_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        node = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "kvtop.workload.node.main", "--id", "0"),
            *("--peers", f"0=127.0.0.1:{port}", "--dir", str(tmp_path)),
            stderr=asyncio.subprocess.PIPE,
        )
        _, errors = await node.communicate()
    assert node.returncode == 1 and str(port) in errors.decode()


async def _write(cluster: SupervisedCluster, leader: NodeReport, command: bytes) -> kv.Result:
    """Send a serialized batch to the leader. There is no retry, so an election cannot hide."""
    channel = cluster.connections.channel(int(leader.name.removeprefix("node")))
    assert await channel.wait_connected(PATIENCE)
    return kv.Result.FromString(await channel.call("write", command, PATIENCE))


@pytest.mark.alone
async def test_400_000_keys_cause_no_election() -> None:
    """With one skip list node per key, garbage collection paused the leader for 759 ms."""
    key_count, concurrent_writes = 400_000, 1000
    keys = [b"key%013d" % number for number in range(key_count)]
    random.Random(1).shuffle(keys)
    async with SupervisedCluster(QUIET) as cluster:
        leader = await cluster.leader()

        for start in range(0, key_count, concurrent_writes):
            chunk = keys[start : start + concurrent_writes]
            puts = (kv.Command(operation=kv.PUT, key=key, value=key) for key in chunk)
            bodies = (kv.Batch(commands=[put]).SerializeToString() for put in puts)
            results = await asyncio.gather(*(_write(cluster, leader, body) for body in bodies))
            assert {result.status for result in results} == {kv.OK}

        reports = [
            await cluster.wait_report(f"node{node}", lambda report: report.keys == key_count)
            for node in range(3)
        ]
        assert {report.term for report in reports} == {leader.term}


@pytest.mark.alone
async def test_a_batch_of_two_million_empty_commands_causes_no_election() -> None:
    batch = kv.Batch(commands=[kv.Command()] * 2_000_000)
    async with SupervisedCluster(QUIET) as cluster:
        leader = await cluster.leader()

        with pytest.raises(CallFailed, match="split it up"):
            await _write(cluster, leader, batch.SerializeToString())

        await Clerk(cluster.connections).put(b"key", b"value")
        assert (await cluster.leader()).term == leader.term
