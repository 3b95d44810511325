"""Lowers the sampling rates of a live view once it has enough samples."""

from __future__ import annotations

from collections.abc import Callable

from kvtop.events import Emit
from kvtop.util.scheduler import Job

_CHECK_INTERVAL_SECONDS = 1.0


class RateControl:
    """A collector without events. It calls ``lower`` once the start is over and ``has_enough``."""

    name = "rates"

    def __init__(self, has_enough: Callable[[], bool], lower: Callable[[], None]) -> None:
        self._has_enough = has_enough
        self._lower = lower

    async def run(self, emit: Emit) -> None:
        """Return when the rates have been lowered."""
        job = Job(_CHECK_INTERVAL_SECONDS)
        job.hurry()
        while job.is_hurried or not self._has_enough():
            await job.rest()
        self._lower()
