"""Runs collectors as asyncio tasks, and checks beforehand that perf accepts the options."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from itertools import chain, repeat
from typing import Protocol

from kvtop.collectors.perf.events import check_sampling, default_events, single_events, split_events
from kvtop.collectors.perf.stat import with_sampled
from kvtop.config.settings import Config, UsageError
from kvtop.linux.permissions import call_graph_options
from kvtop.model.events import (
    CollectorStatus,
    Emit,
    Health,
    LogLine,
    Marker,
    MarkerKind,
    Target,
    parse_event,
)
from kvtop.model.profile.scope import is_clock_event
from kvtop.util.resources import explain_shortage
from kvtop.util.scheduler import StartupPhase

_log = logging.getLogger("kvtop.collecting")
RESTART_DELAYS = (0.5, 1.0, 2.0, 5.0, 10.0)
"""The delay in seconds before each restart of a collector that keeps failing. The last delay
repeats."""
_BOOSTED_SECONDS_AT_FULL_RATES = 30.0
"""Length of the fast-polling start-up phase for reports, recordings and user-chosen rates. Unlike a
live view, a report cannot wait for later samples."""


class Collector(Protocol):
    """A source of events."""

    name: str

    async def run(self, emit: Emit) -> None:
        """Emit events until cancelled, and leave no child process behind."""


class FollowingCollector(Collector, Protocol):
    """A collector that can switch to other targets."""

    def retarget(self, pids: Sequence[int]) -> None:
        """Follow these processes from now on."""


class OnDemand[CollectorT: FollowingCollector]:
    """A slot for one expensive collector, which runs only while its data is wanted."""

    def __init__(self, launch: Callable[[Collector], asyncio.Task[None]]) -> None:
        """Create an empty slot.

        ``launch`` runs a collector as a task. The caller must await that task, since the slot only
        cancels it.
        """
        self.collector: CollectorT | None = None
        self._launch = launch
        self._task: asyncio.Task[None] | None = None

    def begin(self, collector: CollectorT) -> None:
        """Start a collector in place of the current one."""
        self.end()
        self.collector, self._task = collector, self._launch(collector)

    def end(self) -> None:
        """Cancel the current collector, if there is one."""
        if self._task is not None:
            self._task.cancel()
            self.collector = self._task = None

    def retarget(self, targets: Sequence[Target]) -> None:
        """Pass new targets on to the current collector."""
        if self.collector is not None:
            self.collector.retarget([target.pid for target in targets])


async def keep_running(collector: Collector, emit: Emit) -> None:
    """Run a collector, and restart it with increasing delays whenever it raises an exception."""
    for delay in chain(RESTART_DELAYS, repeat(RESTART_DELAYS[-1])):
        try:
            await collector.run(emit)
            return
        except Exception as error:
            now = time.monotonic()
            reason = f"{collector.name} failed ({error!r}); trying again in {delay:g} s."
            health = Health.DEGRADED
            if shortage := explain_shortage(error):
                health, reason = Health.UNAVAILABLE, shortage
            _log.exception("%s failed", collector.name)
            emit(CollectorStatus(now, collector.name, health, reason))
            emit(LogLine(now, collector.name, "error", reason))
            emit(Marker(now, MarkerKind.GAP, f"{collector.name} failed"))
            await asyncio.sleep(delay)


async def check_options(config: Config) -> None:
    """Raise UsageError if perf cannot use the chosen events, or LBR call graphs."""
    if sampled_event(config) and (problem := await sampling_problem(config.event, config)):
        raise UsageError(problem)


def sampled_event(config: Config) -> str | None:
    """Return the event for perf to sample, or None for the CPU clock.

    LBR call graphs need a hardware event, so they default to ``cycles``.
    """
    return config.event or ("cycles" if config.call_graph == "lbr" else None)


def samples_only_clocks(config: Config) -> bool:
    """Return whether all sampled events are clocks, whose periods are nanoseconds."""
    events = single_events(sampled_event(config) or "")
    return all(is_clock_event(parse_event(event).base) for event in events)


async def sampling_problem(event: str | None, config: Config) -> str:
    """Return why perf cannot sample an event with these options, or "" if it can."""
    options: tuple[str, ...] = ()
    if config.period:
        options += ("-c", str(config.period))
    if config.call_graph != "auto":
        options += tuple(call_graph_options(config.call_graph))
    return await check_sampling(event, options)


def counted_events(event: str | None, has_topdown: bool = False) -> tuple[str, ...]:
    """Return the events for perf stat: the defaults, plus those that the user has chosen."""
    return with_sampled(default_events(has_topdown), split_events(event or ""))


def startup_of_pollers(config: Config, startup: StartupPhase) -> StartupPhase:
    """Return the start-up phase, during which pollers run at their full rates.

    Reports, recordings and runs with user-chosen rates get a longer phase.
    """
    return StartupPhase(_BOOSTED_SECONDS_AT_FULL_RATES) if config.keeps_rates else startup
