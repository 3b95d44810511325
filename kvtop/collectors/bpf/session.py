"""The blocking part of the collector: it decides when to trace, and has the records analyzed."""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvtop.collectors.bpf import pacing
from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.intervals import (
    SIZE_PER_SECOND_OF_LONG_RUN,
    IntervalAnalyzer,
    IntervalResult,
    Period,
)
from kvtop.collectors.scheduler.observer import ThreadObserver
from kvtop.model.events import ThreadObservations

INTERVAL_SECONDS = 1.0
FIRST_INTERVAL_SECONDS = 0.05
"""Until the rates are known, the kernel reports every exchange."""
_MAX_SECONDS_LOST_BY_PAUSE = 2.5
"""A pause discards what threads have done since their last turn to be listed."""


class TracingSession:
    """Call `open`, then `begin_interval` and `end_interval` in turns. Methods raise OSError."""

    def __init__(self, max_hops: int, privacy: Privacy) -> None:
        self.measures_requests = False
        """Set this to attach the socket hooks too, from the next interval on."""
        self.quiet_tids = frozenset[int]()
        """Set this to have the kernel sum their waits, from the next interval on."""
        self.skipped_life_events = 0
        self.threads = ThreadObserver(time.monotonic())
        self._analyzer = IntervalAnalyzer(privacy)
        self._grace = pacing.Grace()
        self._max_hops = max_hops
        self._tracer: Tracer | None = None
        self._watched: frozenset[int] = frozenset()
        self._traced_share = self._share_of_rates = 1.0
        self._began = self._next_begins = self._previous_end = 0.0

    @property
    def _is_first(self) -> bool:
        return not self._previous_end

    def open(self, tracer: Tracer, launcher: int) -> None:
        """Take over a tracer. ``launcher`` is a PID for `Tracer.watch_launcher`, or 0."""
        self._tracer = tracer
        self.threads.adjust(tracer.settings, quiet_threads=0)
        if launcher:
            tracer.watch_launcher(launcher)
            self._watched = frozenset((launcher,))

    def lower_rates(self) -> None:
        """Report fewer requests of a busy server. A live view adds up many seconds of them."""
        self._share_of_rates = pacing.STEADY_SHARE_OF_RATES

    def reduce_overhead(self) -> None:
        """Report less, for a run of days."""
        self.threads.reduce_overhead()
        self._analyzer.size_per_second = SIZE_PER_SECOND_OF_LONG_RUN

    def close(self) -> None:
        """Unload the tracer, if there is one."""
        if self._tracer is not None:
            self._tracer.close()

    @property
    def seconds_until_next_interval(self) -> float:
        """The rest of the current pause."""
        return max(0.0, self._next_begins - time.monotonic())

    def begin_interval(self, pids: Sequence[int]) -> float:
        """Make sure that tracing is on, and return the seconds until `end_interval` is due."""
        tracer = self._tracer
        assert tracer is not None
        tracer.watch(*set(pids) - self._watched)
        self._watched = frozenset(pids)
        starts_measuring = self.measures_requests and not tracer.measures_requests
        if starts_measuring:
            self._previous_end = 0.0
        if tracer.is_paused or starts_measuring:
            tracer.resume(self.measures_requests)
            self._began = time.monotonic()
        length = FIRST_INTERVAL_SECONDS if self._is_first else self._traced_share * INTERVAL_SECONDS
        return max(0.0, self._began + length - time.monotonic())

    def flush(self) -> ThreadObservations:
        """Return what every thread has done until now, even if it is not its turn."""
        tracer = self._tracer
        assert tracer is not None
        tracer.poll_all_threads()
        return self.threads.observe(tracer.take_thread_records(), time.monotonic())

    def end_interval(self) -> tuple[ThreadObservations, IntervalResult | None]:
        """Return the interval's events, and pause tracing if it would cost too much otherwise."""
        tracer, now = self._tracer, time.monotonic()
        assert tracer is not None
        reading = tracer.read(is_last=self._traced_share < 1)
        began, traced_seconds = self._began, now - self._began
        exchanges = filter(pacing.is_front_request, (*reading.exchanges, *reading.unanswered))
        requests = list(filter(self._analyzer.counts, exchanges))
        hook_calls_per_second = reading.hook_calls / traced_seconds
        frames_share = reading.frames_cpu_seconds / traced_seconds
        affordable_share = pacing.traced_share(hook_calls_per_second, frames_share)
        self._traced_share = max(
            self._grace.share(affordable_share, now),
            min(1.0, pacing.min_traced_seconds(requests) / INTERVAL_SECONDS),
        )

        self._began = self._next_begins = now
        if self._traced_share < 1 and not self._is_first:
            takes_turns = max(tracer.settings.turns, tracer.settings.quiet_turns) > 1
            if takes_turns and now - tracer.since > _MAX_SECONDS_LOST_BY_PAUSE:
                tracer.poll_all_threads()
            tracer.pause()
            self._next_begins = now + (1 - self._traced_share) * INTERVAL_SECONDS
        if reading.responses or requests:
            # A program that serves no requests has no calls that are worth following.
            tracer.settings.max_hops = self._max_hops
        scale = self._traced_share / traced_seconds / self._share_of_rates
        pacing.adjust_sampling(tracer.settings, reading, scale)
        observations = self.threads.observe(tracer.take_thread_records(), now)
        self.skipped_life_events += reading.skipped_life_events
        tracer.set_quiet(self.quiet_tids)
        self.threads.adjust(tracer.settings, len(self.quiet_tids))
        tracer.apply_settings()

        was_first = self._is_first
        seconds, self._previous_end = now - (self._previous_end or began), now
        if not tracer.measures_requests:
            return observations, None
        result = self._analyzer.analyze(reading, Period(began, now, seconds))
        return observations, None if was_first else result
