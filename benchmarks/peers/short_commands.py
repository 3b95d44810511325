"""Times the commands that scripts call often: ``--help`` beside perf's, and ``kv`` beside etcdctl.

The store and etcd each run one node, and hold the same pairs.
"""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence

from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.race import Contender, race
from benchmarks.tables import Line
from benchmarks.terminal_run import KVTOP
from kvtop.util.http_client import HttpConnection
from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

_FEW_KEYS = 1000
_VALUE = "v" * 256
_WRITERS = 500
_PUTS_PER_TRANSACTION = 128
"""etcd's default limit."""
_MORE_ROUNDS = 7
"""Factor for the rounds of a command that takes milliseconds, whose time varies more."""


def help_and_version(rounds: int) -> Iterator[Line]:
    """Yield the rows for ``--version`` and ``--help``."""
    # perf --help starts man, so its peer is the list of commands.
    for option, perf_argument in (("--version", "--version"), ("--help", "help")):
        ours = Contender("kvtop", [*KVTOP, option], "kvtop")
        perf = Contender("perf", ["perf", perf_argument], "perf")
        yield race(option, ours, perf, _MORE_ROUNDS * rounds)


def kv_against_etcdctl(many_keys: int, rounds: int) -> Iterator[Line]:
    """Yield the rows for ``put``, ``get``, and scans of a few keys and of ``many_keys``."""
    keys = [f"k{number:07}" for number in range(max(many_keys, _FEW_KEYS))]
    with EtcdCluster(nodes=1) as etcd, TemporaryCluster(Start(nodes=1, no_stress=True)) as store:
        kv = *KVTOP, "kv", "--target", str(store.addresses[0])
        etcdctl = "etcdctl", "--endpoints", etcd.leader, "--command-timeout", "60s"

        def row(case: str, ours: Sequence[str], theirs: Sequence[str], turns: int) -> Line:
            result = "" if ours[0] == "put" else _VALUE
            peer = Contender("etcdctl", [*etcdctl, *theirs], result)
            return race(case, Contender("kvtop", [*kv, *ours], result), peer, turns)

        asyncio.run(_fill_store(store.addresses, keys))
        asyncio.run(_fill_etcd(etcd.leader, keys))
        for words in (["put", keys[0], _VALUE], ["get", keys[0]]):
            yield row(f"kv {words[0]}", words, words, _MORE_ROUNDS * rounds)
        for count in (_FEW_KEYS, len(keys)):
            span = keys[0], f"k{count:07}"
            yield row(f"kv scan of {count:,} keys", ["scan", *span], ["get", *span], rounds)


async def _fill_store(addresses: Mapping[int, NodeAddress], keys: Sequence[str]) -> None:
    cluster = Cluster(addresses)

    async def write(own_keys: Sequence[str]) -> None:
        clerk = Clerk(cluster)
        for key in own_keys:
            await clerk.put(key.encode(), _VALUE.encode())

    try:
        await asyncio.gather(*(write(keys[first::_WRITERS]) for first in range(_WRITERS)))
    finally:
        await cluster.close()


async def _fill_etcd(address: str, keys: Sequence[str]) -> None:
    host, _, port = address.rpartition(":")
    connection, value = HttpConnection(host, int(port)), b64encode(_VALUE.encode()).decode()
    for first in range(0, len(keys), _PUTS_PER_TRANSACTION):
        puts = [
            {"requestPut": {"key": b64encode(key.encode()).decode(), "value": value}}
            for key in keys[first : first + _PUTS_PER_TRANSACTION]
        ]
        response = await connection.post("/v3/kv/txn", json.dumps({"success": puts}).encode(), 30)
        if not response.json().get("succeeded"):
            raise SystemExit(f"etcd refused a write: {response.json()}")
    connection.close()
