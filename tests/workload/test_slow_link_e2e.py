"""A cluster whose nodes share a link of 40 Mbit/s, in a network namespace of its own."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.supervisor.protocol import Start
from tests.environment import Feature, needs, succeeds
from tests.programs import PYTHON_IN_SHELL
from tests.workload.harness import SupervisedCluster

# The MTU is lowered because a 64 KiB loopback packet would exceed the token bucket's burst.
SLOW_LINK = (
    "ip link set lo mtu 1500 && ip link set lo up"
    " && tc qdisc add dev lo root tbf rate 40mbit burst 64k latency 400ms"
)
IN_OWN_NETWORK = "unshare", "--net", "sh", "-c"


async def _write_large_value() -> None:
    async with SupervisedCluster(Start(no_stress=True)) as cluster:
        await Clerk(cluster.connections, deadline=40).put(b"large", bytes(MAX_VALUE_BYTES))


@pytest.mark.slow
@pytest.mark.live
@needs(Feature("permission to slow a link with tc", lambda: succeeds(*IN_OWN_NETWORK, SLOW_LINK)))
def test_a_large_value_does_not_depose_the_leader() -> None:
    """If heartbeats queued behind the 8 MiB value, no leader would live to commit it."""
    command = f"{SLOW_LINK} && exec {PYTHON_IN_SHELL} -m {__name__}"
    result = subprocess.run([*IN_OWN_NETWORK, command], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


if __name__ == "__main__":
    asyncio.run(_write_large_value())
