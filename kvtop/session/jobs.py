"""Runs collectors: for the whole run, or only while their figures are on the screen."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

from kvtop.collectors.perf.events import check_sampling, split_events
from kvtop.collectors.perf.stat import default_events, with_sampled
from kvtop.config.settings import Config, UsageError
from kvtop.events import CollectorStatus, Emit, Health, LogLine, Marker, MarkerKind, Target
from kvtop.linux.permissions import call_graph_options

_log = logging.getLogger("kvtop.collecting")
RESTART_DELAYS = (0.5, 1.0, 2.0, 5.0, 10.0)


class Collector(Protocol):
    """A source of figures; ``run`` works until cancelled and leaves no child behind."""

    name: str

    async def run(self, emit: Emit) -> None: ...


class FollowingCollector(Collector, Protocol):
    @property
    def child_pids(self) -> tuple[int, ...]: ...

    def retarget(self, pids: Sequence[int]) -> None: ...


CollectorT = TypeVar("CollectorT", bound=FollowingCollector)


class OnDemand(Generic[CollectorT]):
    """Runs one collector at a time, and only while its figures are shown."""

    def __init__(self, launch: Callable[[Collector], asyncio.Task[None]]) -> None:
        """``launch`` runs a collector; its task is awaited, so that perf is reaped, elsewhere."""
        self.collector: CollectorT | None = None
        self._launch = launch
        self._running: asyncio.Task[None] | None = None

    def begin(self, collector: CollectorT) -> None:
        self.end()
        self.collector, self._running = collector, self._launch(collector)

    def end(self) -> None:
        if self._running is not None:
            self._running.cancel()
            self.collector = self._running = None

    def retarget(self, targets: Sequence[Target]) -> None:
        if self.collector is not None:
            self.collector.retarget([target.pid for target in targets])

    @property
    def child_pids(self) -> tuple[int, ...]:
        return () if self.collector is None else self.collector.child_pids


async def keep_running(collector: Collector, emit: Emit) -> None:
    """Run a collector; one that fails is started again, at growing distances."""
    for failures in range(1_000_000):
        try:
            await collector.run(emit)
            return
        except Exception as error:
            delay = RESTART_DELAYS[min(failures, len(RESTART_DELAYS) - 1)]
            now = time.monotonic()
            reason = f"{collector.name} failed ({error!r}); trying again in {delay:g} s."
            _log.exception("%s failed", collector.name)
            emit(CollectorStatus(now, collector.name, Health.DEGRADED, reason))
            emit(LogLine(now, collector.name, "error", reason))
            emit(Marker(now, MarkerKind.GAP, f"{collector.name} failed"))
            await asyncio.sleep(delay)


async def check_options(config: Config) -> None:
    """Raise UsageError if perf cannot sample what special options ask for."""
    if config.event is None and config.call_graph != "lbr":
        return
    if problem := await sampling_problem(config.event, config):
        raise UsageError(problem)


async def sampling_problem(event: str | None, config: Config) -> str:
    """Why perf cannot sample this event with these options; '' if it can."""
    options: tuple[str, ...] = ()
    if config.period:
        options += ("-c", str(config.period))
    if config.call_graph != "auto":
        options += tuple(call_graph_options(config.call_graph))
    return await check_sampling(event, options)


def counted_events(event: str | None) -> tuple[str, ...]:
    return with_sampled(default_events(), split_events(event or ""))
