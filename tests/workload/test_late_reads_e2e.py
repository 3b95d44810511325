"""A read may time out, but must never say that an existing key is absent."""

from __future__ import annotations

import asyncio
import os
import signal
from collections import Counter
from contextlib import suppress

import pytest

from kvtop.util.async_tasks import cancel
from kvtop.workload.clerk.clerk import Clerk, DeadlinePassed
from tests.collectors.helpers import until
from tests.workload.harness import PATIENCE, SupervisedCluster
from tests.workload.test_cluster_e2e import QUIET

pytestmark = pytest.mark.live

_FREEZES = 10
_FREEZE_SECONDS = 0.05
_READS_BETWEEN_FREEZES = 200
_DEADLINES_SECONDS = (0.002, _FREEZE_SECONDS, PATIENCE) * 8
"""One per reader. They pass during a normal read, at the end of a freeze, and never."""


async def test_reads_with_short_deadlines_find_the_key_around_freezes() -> None:
    values: Counter[bytes | None] = Counter()

    async def keep_reading(clerk: Clerk) -> None:
        while True:
            with suppress(DeadlinePassed):
                values[await clerk.get(b"key")] += 1

    async def wait_for_reads() -> None:
        target = values.total() + _READS_BETWEEN_FREEZES
        await until(lambda: values.total() >= target, PATIENCE)

    async with SupervisedCluster(QUIET) as cluster:
        await Clerk(cluster.connections, deadline=PATIENCE).put(b"key", b"value")
        clerks = [Clerk(cluster.connections, deadline=seconds) for seconds in _DEADLINES_SECONDS]
        readers = [asyncio.create_task(keep_reading(clerk)) for clerk in clerks]
        for _ in range(_FREEZES):
            for pid in cluster.pids:
                os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(_FREEZE_SECONDS)
            for pid in cluster.pids:
                os.kill(pid, signal.SIGCONT)
            await wait_for_reads()
        assert not any(reader.done() for reader in readers)
        await cancel(*readers)

    assert set(values) == {b"value"}, values
