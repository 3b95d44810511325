"""Runs the request tracer for as long as the targets are watched, and emits its results."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TypeVar

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests import pacing
from kvtop.collectors.requests.intervals import IntervalAnalyzer, IntervalResult, Period
from kvtop.collectors.requests.tracer import Tracer, why_unavailable
from kvtop.events import REQUEST_TRACER, Emit, Health, Target
from kvtop.linux.procfs import live_task

INTERVAL_SECONDS = 1.0
FIRST_INTERVAL_SECONDS = 0.05
"""Until the rates are known, the kernel reports every exchange."""
_SECONDS_BETWEEN_SOCKET_CHECKS = 0.5
_MAX_DESCRIPTORS_CHECKED = 200
_LAST_STANDARD_STREAM = 2
_MIN_AGE_TO_VERIFY_SECONDS = 0.1

_T = TypeVar("_T")


class RequestCollector(StatusReporter):
    """Emits `ServedRequests` and `RequestTrace` once a second, and its status."""

    name = REQUEST_TRACER

    def __init__(
        self,
        targets: Sequence[Target],
        max_hops: int,
        profile_upstreams: Callable[[Sequence[int]], None] = lambda pids: None,
        load: Callable[[], Tracer] = Tracer,
    ) -> None:
        """Follow calls to local servers for ``max_hops``.

        ``profile_upstreams`` is told the PIDs of the servers that slow requests wait for.
        """
        self._pids: tuple[int, ...] = ()
        self._max_hops = max_hops
        self._profile_upstreams = profile_upstreams
        self._load = load
        self.retarget(targets)

    def retarget(self, targets: Sequence[Target]) -> None:
        """Measure these processes too, from the next interval on."""
        self._pids = tuple(target.pid for target in targets)

    async def run(self, emit: Emit) -> None:
        """Measure until cancelled. Nothing is loaded before a target has a socket."""
        while not any(map(_may_have_socket, self._pids)):  # noqa: ASYNC110 (there is no event for it)
            await asyncio.sleep(_SECONDS_BETWEEN_SOCKET_CHECKS)
        if (unavailable := why_unavailable()) is not None:
            self._report_unavailable(emit, *unavailable)
            return
        session = _TracingSession(self._load, self._max_hops, Privacy(lambda: self._pids))
        # One thread, so that closing waits for a step that was cancelled.
        executor = ThreadPoolExecutor(1, "requests")

        async def call(function: Callable[[], _T]) -> _T:
            return await asyncio.get_running_loop().run_in_executor(executor, function)

        try:
            await call(session.open)
            self._report(emit, Health.STARTING, "No request has arrived yet.")
            while True:
                await asyncio.sleep(await call(lambda: session.begin_interval(self._pids)))
                result = await call(session.end_interval)
                if result is not None:
                    self._deliver(result, emit)
                await asyncio.sleep(session.seconds_until_next_interval)
        except OSError as error:
            self._report_unavailable(emit, f"kvtop {error.strerror}", "run kvtop doctor")
        finally:
            executor.submit(session.close)
            executor.shutdown(wait=False)

    def _deliver(self, result: IntervalResult, emit: Emit) -> None:
        stats = result.stats
        if stats.lost_records:
            self._report(
                emit, Health.DEGRADED, "Some requests were not counted: kvtop fell behind."
            )
        elif stats.routes or stats.multiplexed:
            self._report(emit, Health.OK)
        emit(stats)
        if result.trace is not None:
            emit(result.trace)
        if result.upstream_pids:
            self._profile_upstreams(result.upstream_pids)

    def _report_unavailable(self, emit: Emit, reason: str, fix: str) -> None:
        message = f"Requests are not measured: {reason}" + (f"; {fix}." if fix else ".")
        self._report(emit, Health.UNAVAILABLE, message)


class _TracingSession:
    """The blocking part of the collector: it decides when to trace, and analyzes the records."""

    def __init__(self, load: Callable[[], Tracer], max_hops: int, privacy: Privacy) -> None:
        self._privacy = privacy
        self._load = load
        self._max_hops = max_hops
        self._tracer: Tracer | None = None
        self._watched: frozenset[int] = frozenset()
        self._traced_share = 1.0
        self._began = self._next_begins = self._previous_end = 0.0

    @property
    def _is_first(self) -> bool:
        return not self._previous_end

    def open(self) -> None:
        self._tracer = self._load()
        self._analyzer = IntervalAnalyzer(self._tracer.slice_in_progress, self._privacy)

    def close(self) -> None:
        if self._tracer is not None:
            self._tracer.close()

    @property
    def seconds_until_next_interval(self) -> float:
        return max(0.0, self._next_begins - time.monotonic())

    def begin_interval(self, pids: Sequence[int]) -> float:
        """Make sure that tracing is on, and return the seconds until `end_interval` is due."""
        tracer = self._tracer
        assert tracer is not None
        for pid in set(pids) - self._watched:
            tracer.watch(pid)
        self._watched = frozenset(pids)
        if tracer.is_paused:
            tracer.resume()
            tracer.read()  # Whatever was recorded while the hooks came and went is incomplete.
            self._began = time.monotonic()
        length = FIRST_INTERVAL_SECONDS if self._is_first else self._traced_share * INTERVAL_SECONDS
        return max(0.0, self._began + length - time.monotonic())

    def end_interval(self) -> IntervalResult | None:
        """Return the interval's events, and pause tracing if it would cost too much otherwise."""
        tracer, now = self._tracer, time.monotonic()
        assert tracer is not None
        reading = tracer.read()
        unanswered = tracer.open_exchanges(now, _MIN_AGE_TO_VERIFY_SECONDS)
        began, traced_seconds = self._began, now - self._began
        exchanges = filter(pacing.is_front_request, (*reading.exchanges, *unanswered))
        requests = list(filter(self._analyzer.counts, exchanges))
        hook_calls_per_second = reading.hook_calls / traced_seconds
        self._traced_share = max(
            pacing.traced_share(hook_calls_per_second),
            min(1.0, pacing.min_traced_seconds(requests) / INTERVAL_SECONDS),
        )

        self._began = self._next_begins = now
        if self._traced_share < 1 and not self._is_first:
            tracer.pause()
            self._next_begins = now + (1 - self._traced_share) * INTERVAL_SECONDS
        if reading.responses or requests:
            # A program that serves no requests has no calls that are worth following.
            tracer.settings.max_hops = self._max_hops
        pacing.adjust_sampling(tracer.settings, reading, self._traced_share / traced_seconds)
        tracer.apply_settings()

        was_first = self._is_first
        seconds, self._previous_end = now - (self._previous_end or began), now
        result = self._analyzer.analyze(reading, unanswered, Period(began, now, seconds))
        return None if was_first else result


def _may_have_socket(pid: int) -> bool:
    """Return whether a process has a socket other than its standard streams, or hides that."""
    try:
        with os.scandir(f"/proc/{live_task(pid)}/fd") as entries:
            return any(map(_is_own_socket, islice(entries, _MAX_DESCRIPTORS_CHECKED)))
    except PermissionError:
        return True
    except OSError:
        return False


def _is_own_socket(descriptor: os.DirEntry[str]) -> bool:
    if int(descriptor.name) <= _LAST_STANDARD_STREAM:
        return False
    with suppress(FileNotFoundError):  # It has just been closed.
        return Path(descriptor).readlink().name.startswith("socket:")
    return False
