"""Timeouts, cancellation and polling intervals."""

from __future__ import annotations

import asyncio

import pytest

from kvtop.util.async_tasks import cancel, first_completed, set_within


async def test_first_completed_waits_until_the_other_tasks_have_been_cancelled() -> None:
    ended = []

    async def endless() -> int:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(True)
        return 0

    async def short() -> int:
        await asyncio.sleep(0)
        return 1

    assert await first_completed(endless(), short()) == 1
    assert ended == [True]


async def test_first_completed_raises_the_error_of_the_first_task() -> None:
    async def fail() -> None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await first_completed(asyncio.Event().wait(), fail())


async def test_first_completed_does_not_cancel_a_shielded_future() -> None:
    lost = asyncio.get_running_loop().create_future()
    assert await first_completed(asyncio.shield(lost), asyncio.sleep(0, "slept")) == "slept"
    assert not lost.done()


@pytest.mark.live
async def test_a_cancellation_is_not_lost_when_the_event_is_set_at_the_same_time() -> None:
    event = asyncio.Event()
    waiting = asyncio.create_task(set_within(event, 60))
    await asyncio.sleep(0.01)

    event.set()
    waiting.cancel()

    await asyncio.wait([waiting])
    assert waiting.cancelled()


async def test_a_time_limit_works_while_a_cancelled_task_cleans_up() -> None:
    results = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            results.append(await set_within(asyncio.Event(), 0.01))

    task = asyncio.create_task(work())
    await asyncio.sleep(0)

    await cancel(task)

    assert results == [False]
