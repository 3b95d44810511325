"""Data that a node of protocol version 1 wrote stays readable.

Commit 6a6b2ba1 wrote the fixture; never write it again with later code. Sessions 1 to 5 each ran a
command before the snapshot. Session 6 and its command are only in the log, and in the backup.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.node.main import Node
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.results import parse_result
from kvtop.workload.storage.backup import restore
from kvtop.workload.storage.directory import Identity
from kvtop.workload.storage.snapshots import open_snapshot
from tests.workload.conftest import start_node
from tests.workload.harness import PATIENCE

FIXTURE = Path(__file__).parents[1] / "fixtures" / "store_protocol1.zip"
LAST_RESULTS = {
    1: kv.Result(status=kv.OK),
    2: kv.Result(status=kv.OK, number=7),
    3: kv.Result(status=kv.NO_KEY),
    4: kv.Result(status=kv.MISMATCH),
    5: kv.Result(status=kv.INVALID, message="value is not an integer or out of range"),
    6: kv.Result(status=kv.OK, number=6),
}


@pytest.fixture(params=["data", "restored"])
async def node(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Node]:
    """A node on the old data directory, or on one that was restored from the old backup."""
    shutil.unpack_archive(FIXTURE, tmp_path)
    restore(open_snapshot(tmp_path / "backup"), tmp_path / "restored", Identity(0, 0, (0,)))
    node = await start_node(tmp_path / request.param)
    yield node
    await node.stop()


async def test_all_keys_are_there(clerk: Clerk) -> None:
    assert await clerk.scan() == [(b"counter", b"7"), (b"key", b"value!")]


async def test_retries_get_the_original_results(cluster: Cluster) -> None:
    channel = cluster.channel(0)
    assert await channel.wait_connected(PATIENCE)

    for session, expected in LAST_RESULTS.items():
        retry = kv.Batch(commands=[kv.Command(operation=kv.INCREMENT, client=session, sequence=1)])
        response = await channel.call("write", retry.SerializeToString(), PATIENCE)
        assert parse_result(response) == expected


async def test_new_backup_has_the_same_bytes(clerk: Clerk, tmp_path: Path) -> None:
    old = open_snapshot(tmp_path / "backup")

    assert b"".join([chunk async for chunk in clerk.stream_backup()]) == old.read(0, old.size)
