"""Helpers for asyncio: timeouts and cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any


async def first_completed[T](*work: Awaitable[T]) -> T:
    """Return the result of the awaitable that finishes first, and cancel the others.

    If several finish at once, the earliest argument wins. Add ``asyncio.sleep`` for a timeout, and
    wrap a future in ``asyncio.shield`` if it must survive.
    """
    tasks = [asyncio.ensure_future(awaitable) for awaitable in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = next(task for task in tasks if task.done())
    finally:
        await cancel(*tasks)
    return winner.result()


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks, and return when they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def set_within(event: asyncio.Event, seconds: float) -> bool:
    """Wait up to ``seconds`` for an event, and return whether it is set."""
    try:
        await asyncio.wait_for(event.wait(), seconds)
    except TimeoutError:
        return False
    return True
