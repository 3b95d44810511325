"""A real etcd under the supervisor: it loses its leader and serves on; nothing outlives it."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from kvtop.linux.procfs import arguments, process_exists
from kvtop.util.http_client import HttpConnection
from kvtop.workload.etcd.api import fetch_status
from kvtop.workload.etcd.cluster import PORTS_FILE, load_ports
from kvtop.workload.etcd.traces import parse_log_line
from kvtop.workload.supervisor.protocol import (
    Exited,
    Kill,
    Pause,
    Paused,
    Restart,
    Resume,
    Serving,
    Start,
    Started,
    Stress,
    Trace,
)
from tests.collectors.helpers import needs_etcd
from tests.workload.harness import SupervisedCluster, wait_all_gone


@pytest.mark.e2e
@needs_etcd
async def test_a_killed_leader_is_replaced_and_comes_back(tmp_path: Path) -> None:
    start = Start(cluster="etcd", clients=4, dir=str(tmp_path))
    async with SupervisedCluster(start) as cluster:
        await cluster.wait_for(Stress, lambda event: event.operations > 0)
        since = len(cluster.events)
        cluster.send(Kill(cluster.all(Serving)[-1].leader))
        dead = await cluster.wait_for(Exited, since=since)
        assert dead.signal == signal.SIGKILL
        after = await cluster.wait_for(Serving, since=since)
        assert after.leader != dead.name
        port, since = cluster.started(dead.name).port, len(cluster.events)
        await cluster.wait_for(Stress, lambda event: event.operations > 0, since)
        cluster.send(Restart(dead.name))
        again = await cluster.wait_for(Started, since=since)
        assert (again.name, again.port) == (dead.name, port)
        cluster.send(Pause(cluster.all(Serving)[-1].leader))
        paused = await cluster.wait_for(Paused)
        await asyncio.sleep(0.3)
        cluster.send(Resume(paused.name))
        slow = await cluster.wait_for(Trace, lambda event: event.timed)
        _, began, ended, _ = slow.timed[0]
        assert ended - began > 0.1
        pids = cluster.pids
    assert not any(map(process_exists, pids))
    assert (tmp_path / PORTS_FILE).exists()


@pytest.mark.e2e
@needs_etcd
async def test_data_that_were_kept_are_found_again(tmp_path: Path) -> None:
    start = Start(cluster="etcd", no_stress=True, dir=str(tmp_path))
    terms = []
    for _ in range(2):
        async with SupervisedCluster(start) as cluster:
            serving = await cluster.wait_for(Serving)
            port = cluster.started(serving.leader).port
            assert port is not None
            connection = HttpConnection("127.0.0.1", port)
            terms.append((await fetch_status(connection, 10)).term)
            connection.close()
    assert terms[1] > terms[0]


@pytest.mark.e2e
@needs_etcd
async def test_members_die_with_a_supervisor_that_is_killed() -> None:
    async with SupervisedCluster(Start(cluster="etcd", clients=1)) as cluster:
        await cluster.wait_for(Stress)
        words = arguments(cluster.started("node0").pid)
        directory = Path(words[words.index("--data-dir") + 1]).parent
        os.kill(cluster.process.pid, signal.SIGKILL)
        await cluster.process.wait()
        await wait_all_gone(cluster.pids)
    await asyncio.to_thread(
        shutil.rmtree, directory
    )  # its user's part, as SupervisorProcess does it


def test_the_addresses_of_a_cluster_stay(tmp_path: Path) -> None:
    first = load_ports(tmp_path, Start(cluster="etcd"))
    assert load_ports(tmp_path, Start(cluster="etcd")) == first
    assert len({*first.clients, *first.peers}) == 6
    with pytest.raises(ValueError, match="holds 3 members of etcd, not 5"):
        load_ports(tmp_path, Start(cluster="etcd", nodes=5))
    (tmp_path / PORTS_FILE).write_text("{")
    with pytest.raises(ValueError, match="is damaged"):
        load_ports(tmp_path, Start(cluster="etcd"))


def test_lines_of_etcds_log_are_read() -> None:
    line = {"level": "warn", "ts": "x", "caller": "a.go:1", "msg": "slow", "took": "2s"}
    assert parse_log_line(json.dumps(line)) == ("warning", "slow took=2s")
    for other in ("", "{", "[1]", '{"level":"loud","msg":"x"}', "[" * 100_000):
        assert parse_log_line(other) is None
