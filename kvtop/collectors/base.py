"""Base classes that report a collector's health and restart its recording."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence

from kvtop.collectors.perf.errors import PerfFailure
from kvtop.linux.procfs import can_be_sampled
from kvtop.model.events import ALL_EXITED, CollectorStatus, Emit, Health

MAX_FAILURES_IN_A_ROW = 3


class StatusReporter:
    """Base class of collectors that emit a CollectorStatus whenever their health changes."""

    name: str
    _status: tuple[Health, str, str, str] | None = None

    def _report(
        self,
        emit: Emit,
        health: Health = Health.OK,
        reason: str = "",
        *,
        fix: str = "",
        truncated_in: str = "",
    ) -> None:
        if self._status != (health, reason, fix, truncated_in):
            self._status = health, reason, fix, truncated_in
            emit(CollectorStatus(time.monotonic(), self.name, health, reason, fix, truncated_in))


class RestartingCollector(StatusReporter):
    """Base class of collectors that restart their recording when it fails or the targets change."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = tuple(pids)
        self._changed = asyncio.Event()

    def retarget(self, pids: Sequence[int]) -> None:
        """Record these processes from now on. Recording restarts only if a PID was added."""
        if not set(pids) <= set(self._pids):
            self._changed.set()
        self._pids = tuple(pids)

    def add_inherited(self, pids: Iterable[int]) -> None:
        """Add child processes that perf has followed by itself, so that it need not restart."""
        self._pids = tuple(dict.fromkeys((*self._pids, *pids)))

    async def _until_changed(self) -> None:
        await self._changed.wait()

    async def _keep_recording(
        self,
        record: Callable[[tuple[int, ...]], Awaitable[PerfFailure | None]],
        emit: Emit,
        system_wide: bool = False,
    ) -> None:
        """Call ``record`` with the live targets, and call it again whenever it returns.

        ``record`` must return None when `_until_changed` returns, and otherwise the failure that
        stopped it. The loop gives up after a permanent failure, or after several failures in a row.
        """
        failures = 0
        while failures < MAX_FAILURES_IN_A_ROW:
            self._changed.clear()
            alive = tuple(pid for pid in self._pids if can_be_sampled(pid))
            if not alive and not system_wide:
                self._report(emit, Health.UNAVAILABLE, ALL_EXITED)
                await self._changed.wait()
                continue
            failure = await record(alive)
            if failure is None or self._changed.is_set() or not all(map(can_be_sampled, alive)):
                failures = 0
                continue
            failures = MAX_FAILURES_IN_A_ROW if failure.is_permanent else failures + 1
            self._report(emit, Health.UNAVAILABLE, failure.message)
