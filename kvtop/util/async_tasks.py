"""Waiting for tasks and events, and ending what is not needed any more."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import Any, TypeVar

T = TypeVar("T")
STARTUP_SECONDS = 30.0
"""In this time after a start people wait for an answer, so that frequent polls are worth it."""


def aligned_delay(interval: float) -> float:
    """Seconds to sleep until the monotonic clock is at a multiple of ``interval``.

    Loops that sleep so long wake kvtop up together: to wake up costs more than most of their work.
    At least half an interval, so that no loop runs twice in a row.
    """
    left = interval - time.monotonic() % interval
    return left if left >= interval / 2 else left + interval


def poll_delay(began_at: float, first_interval: float, later_interval: float) -> float:
    """Seconds to sleep as by `aligned_delay`, with the first interval for `STARTUP_SECONDS`."""
    is_starting = time.monotonic() - began_at < STARTUP_SECONDS
    return aligned_delay(first_interval if is_starting else later_interval)


async def first_completed(*work: Awaitable[T]) -> T:
    """Run all of it until one part ends: its result or error. The others are cancelled.

    Of several that end at once the earliest argument counts. For a timeout add ``asyncio.sleep``;
    a future that must outlive this goes into ``asyncio.shield``.
    """
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        ended = next(task for task in tasks if task.done())
    finally:
        await cancel(*tasks)
    return ended.result()


class CpuThrottle:
    """Keeps one source of input from using more than about half of the event loop's time.

    Do the work inside ``with throttle:``, and ``await throttle.pause()`` between pieces of it.
    """

    BURST_SECONDS = 0.05
    """Work of up to this length is never delayed, so ordinary traffic does not notice."""

    def __init__(self) -> None:
        self._paid_off_at = 0.0
        self._work_began_at = 0.0

    def __enter__(self) -> None:
        self._work_began_at = time.monotonic()

    def __exit__(self, *exception: object) -> None:
        worked = time.monotonic() - self._work_began_at
        self._paid_off_at = max(self._paid_off_at, self._work_began_at) + 2 * worked

    async def pause(self) -> None:
        while (debt := self._paid_off_at - time.monotonic()) > self.BURST_SECONDS:  # noqa: ASYNC110
            await asyncio.sleep(debt)


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks, and return when they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def result_within(work: Awaitable[T], seconds: float) -> T:
    """Return the result of ``work``, or cancel it and raise TimeoutError after ``seconds``.

    This replaces `asyncio.wait_for`, which in Python 3.11 drops a cancellation that arrives just as
    the work ends (CPython issue 86296), so that the cancelled task runs on. Unlike the
    `asyncio.timeout` of Python 3.11.2, it also works while a cancelled task cleans up.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise TimeoutError
    finally:
        if not task.done():
            await cancel(task)
    return task.result()


async def set_within(event: asyncio.Event, seconds: float) -> bool:
    """Whether an event was set within the time; returns when it is."""
    try:
        await result_within(event.wait(), seconds)
    except TimeoutError:
        return False
    return True
