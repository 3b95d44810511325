"""A cluster whose nodes share a link of 40 Mbit/s, in a network namespace of its own."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess

import pytest

from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.supervisor.protocol import Start
from tests.programs import PYTHON_IN_SHELL
from tests.workload.harness import SupervisedCluster

# The MTU is lowered because a 64 KiB loopback packet would exceed the token bucket's burst.
SLOW_LINK = (
    "ip link set lo mtu 1500 && ip link set lo up"
    " && tc qdisc add dev lo root tbf rate 40mbit burst 64k latency 400ms"
)
NO_NAMESPACE = 77


async def _write_large_value() -> None:
    async with SupervisedCluster(Start(no_stress=True)) as cluster:
        await Clerk(cluster.connections, deadline=40).put(b"large", bytes(MAX_VALUE_BYTES))


@pytest.mark.e2e
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("tc"), reason="needs root and tc")
def test_a_large_value_does_not_depose_the_leader() -> None:
    """If heartbeats queued behind the 8 MiB value, no leader would live to commit it."""
    command = f"{{ {SLOW_LINK}; }} || exit {NO_NAMESPACE}; exec {PYTHON_IN_SHELL} -m {__name__}"
    result = subprocess.run(["unshare", "-n", "sh", "-c", command], capture_output=True, text=True)
    if result.returncode == NO_NAMESPACE:
        pytest.skip(f"cannot set up a slow link: {result.stderr.strip()}")
    assert result.returncode == 0, result.stderr


if __name__ == "__main__":
    asyncio.run(_write_large_value())
