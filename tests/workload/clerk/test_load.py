"""The pace of the stress clients: schedules, stalls and rate changes."""

from __future__ import annotations

import asyncio
import math

import pytest

from kvtop.util.async_tasks import cancel
from kvtop.workload.clerk.load import Load, Mix, Schedule
from tests.collectors.helpers import until

INTERVAL = 0.01
MAX_BACKLOG = 0.1


def overdue_operations(schedule: Schedule, now: float) -> int:
    """Count the operations that a client would send back to back at ``now``."""
    count = 0
    while schedule.next_due(now) <= now:
        count += 1
    return count


def test_a_short_stall_is_made_up_for() -> None:
    schedule = Schedule(0.0, INTERVAL, MAX_BACKLOG)

    assert overdue_operations(schedule, now=5.5 * INTERVAL) == 5


def test_an_outage_leaves_a_bounded_backlog() -> None:
    schedule = Schedule(0.0, INTERVAL, MAX_BACKLOG)

    assert overdue_operations(schedule, now=60.005) == round(MAX_BACKLOG / INTERVAL)


def test_a_benchmark_skips_no_operation() -> None:
    schedule = Schedule(0.0, INTERVAL, math.inf)

    assert overdue_operations(schedule, now=60.005) == round(60 / INTERVAL)


def test_clients_stay_spread_out_after_an_outage() -> None:
    offset = INTERVAL / 4
    first, second = (Schedule(start, INTERVAL, MAX_BACKLOG) for start in (0.0, offset))

    assert (second.next_due(60.005) - first.next_due(60.005)) % INTERVAL == pytest.approx(offset)


class InstantClient:
    async def get(self, key: bytes) -> None:
        await asyncio.sleep(0)

    async def put(self, key: bytes, value: bytes) -> None:
        await asyncio.sleep(0)


@pytest.mark.live
@pytest.mark.parametrize("new_rate", [1000, 0])
async def test_a_waiting_client_follows_a_new_rate(new_rate: int) -> None:
    once_an_hour = Mix(clients=1, reads=1, writes=0, value_size=1, keys=1, rate=1 / 3600)
    load = Load(once_an_hour, lambda number: InstantClient(), lambda error: None)
    running = asyncio.create_task(load.run())
    await asyncio.sleep(0.01)

    load.set_rate(new_rate)

    await until(lambda: load.counts.latency.count > 10)
    await cancel(running)
