"""Base classes that report a collector's health and restart its recording."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from kvtop.collectors.perf.errors import kernel_profiling_denied, not_permitted, perf_missing
from kvtop.events import CollectorStatus, Emit, Health
from kvtop.linux.procfs import process_exists

MAX_FAILURES_IN_A_ROW = 3
ALL_EXITED = "Every profiled process has exited."


class StatusReporter:
    """Emits CollectorStatus whenever it changes how the collector works."""

    name: str
    _status: tuple[Health, str] | None = None

    def _report(self, emit: Emit, health: Health = Health.OK, reason: str = "") -> None:
        if self._status != (health, reason):
            self._status = health, reason
            emit(CollectorStatus(time.monotonic(), self.name, health, reason))


class GiveUpError(Exception):
    """There is no use in recording again: one sentence with the reason."""


class RestartingCollector(StatusReporter):
    """Records processes that may change meanwhile, again and again until it makes no sense."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = tuple(pids)
        self._changed = asyncio.Event()

    def retarget(self, pids: Sequence[int]) -> None:
        """Follow these processes from now on; nothing is interrupted where none is new."""
        if not set(pids) <= set(self._pids):
            self._changed.set()
        self._pids = tuple(pids)

    async def _until_changed(self) -> str:
        """Return '', which is no reason to give up."""
        await self._changed.wait()
        return ""

    def _is_final(self, reason: str) -> bool:
        return reason in (perf_missing(), not_permitted(), kernel_profiling_denied())

    async def _keep_recording(
        self,
        record: Callable[[tuple[int, ...]], Awaitable[str]],
        emit: Emit,
        without_targets: bool = False,
    ) -> None:
        """Record the processes that live, and again whenever ``record`` ends.

        ``record`` is to return when `_until_changed` does, as the processes are others then, or
        when it fails, with the reason. After several failures in a row, or one that will not
        pass, this gives up.
        """
        failures = 0
        while failures < MAX_FAILURES_IN_A_ROW:
            self._changed.clear()
            alive = tuple(pid for pid in self._pids if process_exists(pid))
            if not alive and not without_targets:
                self._report(emit, Health.UNAVAILABLE, ALL_EXITED)
                await self._changed.wait()
                continue
            try:
                reason = await record(alive)
            except GiveUpError as error:
                self._report(emit, Health.UNAVAILABLE, str(error))
                return
            if self._changed.is_set() or not all(map(process_exists, alive)):
                failures = 0
                continue
            failures = MAX_FAILURES_IN_A_ROW if self._is_final(reason) else failures + 1
            self._report(emit, Health.UNAVAILABLE, reason)
