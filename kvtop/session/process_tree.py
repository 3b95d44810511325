"""The base class of the sessions that follow the children of a program or command."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from importlib import import_module
from typing import override

from kvtop.collectors.perf.errors import PerfSupport, probe
from kvtop.collectors.privacy import ForeignProcesses
from kvtop.collectors.target_watch import TargetWatch
from kvtop.config.settings import Config, NoTargetError
from kvtop.model.events import (
    TARGETS,
    CollectorStatus,
    Event,
    Health,
    LogLine,
    SampleBatch,
    Target,
    ThreadObservations,
)
from kvtop.session.jobs import check_options
from kvtop.session.live import LiveSession
from kvtop.targets.attach import AttachError

_COLLECTORS_MODULE = "kvtop.session.collectors.live"


class ProcessTreeSession(LiveSession):
    """Profiles some processes and their descendants, which become targets as they appear."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._watch: TargetWatch | None = None
        self._foreign_pids: ForeignProcesses | None = None
        self._warnings: list[str] = []

    async def _probe_perf_during[Found](
        self, find: Callable[[], Coroutine[None, None, Found]]
    ) -> tuple[PerfSupport, Found]:
        await check_options(self.config)
        # The imports take about as long as the start of perf and of a command's launcher.
        probing = asyncio.gather(probe(), asyncio.to_thread(import_module, _COLLECTORS_MODULE))
        try:
            found = await find()
        except AttachError as error:
            raise NoTargetError(f"{error}.") from None
        finally:
            # Await it even after an error: asyncio hangs at exit if a process is being spawned.
            perf, _ = await probing
        return perf, found

    def emit(self, event: Event) -> None:
        """Apply an event, and look for new child processes in its samples and traced forks.

        The data of foreign descendants is left out.
        """
        if self._foreign_pids is not None:
            if (own := self._foreign_pids.filtered(event, self.state.table)) is None:
                return
            event = own
        if isinstance(event, SampleBatch) and self._watch is not None:
            self._watch.add_sampled(event.samples)
        super().emit(event)
        if isinstance(event, ThreadObservations) and self._watch is not None:
            self._watch.add_life_events(event.life_events)
        if self._warnings:
            text = " ".join(self._warnings)
            self._warnings.clear()
            super().emit(LogLine(time.monotonic(), TARGETS, "warning", text))
            # A report has no log, and the diagnosis must not call a parent idle.
            super().emit(CollectorStatus(time.monotonic(), TARGETS, Health.DEGRADED, text))

    @override
    def _retarget(self, targets: tuple[Target, ...]) -> None:
        self.ended = self._has_ended(targets)
        if (record := self.collectors.perf.record) is not None:
            record.remember_targets([target.pid for target in targets])
        # perf stat counts children with their parents.
        roots = tuple(target for target in targets if target.parent is None)
        self.collectors.retarget(targets, roots)

    def _has_ended(self, targets: tuple[Target, ...]) -> bool:
        return not targets
