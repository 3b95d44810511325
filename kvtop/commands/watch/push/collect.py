"""Splits a running session's profiles and request statistics into batches for ClickHouse."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import cache
from math import floor, inf, nextafter

from msgspec.structs import replace

from kvtop.analysis.cpu_profile import cpu_profile
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.analysis.requests.routes import Route, measure_traffic
from kvtop.fleet.clickhouse.address import Destination
from kvtop.fleet.clickhouse.batch import CPU_EVENT, OFF_CPU_EVENT, WALL_EVENT, RowBatch, frame_text
from kvtop.fleet.clickhouse.client import Row
from kvtop.model.events import OTHER_ROUTES, TASK_CLOCK, WALL_CLOCK
from kvtop.model.profile.model import CountsByThread, Profile, total_weight
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import shown_event_other_than_time
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text

_REQUEST_NUMBERS = "responses", "succeeded", "failed", "abandoned", "max_seconds"
MAX_ROUTES = 100
"""Maximum number of named routes per batch. The rest are merged, because clients can create any
number of routes."""
_SECONDS_OUT_OF_ORDER = 3.0
"""How long after a newer sample an older one may still arrive from another CPU or collector."""
_MAX_SAMPLE_DELAY_SECONDS = 30.0
"""Maximum wait for late samples before a batch is closed. If none arrive, the target is assumed to
have been idle."""
_EARLIER_STACKS_SECONDS = 300.0
"""How far before a batch to look for a thread's runtime stacks, such as Python's, if the batch has
none. In this time, a thread that uses 1% of a CPU gets about three samples even at 1 Hz.
"""
_ROUNDING_SECONDS = 0.001
"""Margin added when converting a batch boundary to wall-clock time, so that rounding cannot move it
into the previous second."""
_NS_PER_SECOND = 1e9


class BatchCutter:
    """Divides a run into intervals that end at multiples of ``interval`` on the wall clock.

    Every sample is in exactly one interval. An interval becomes a batch once its samples have
    arrived.
    """

    def __init__(self, state: RunState, destination: Destination, interval: float) -> None:
        self._state = state
        self._destination = destination
        self._interval = interval
        self._start = state.info.started

    def next_batch(self) -> RowBatch:
        """Return an empty batch for the next push interval."""
        return RowBatch.empty(self._destination, self._state.info.host, self._unix_start())

    def complete_batches(self, now: float) -> Iterator[RowBatch]:
        """Yield a batch for each push interval that has completed since the last call."""
        newest_sample = self._state.perf.last_time or -inf
        complete_until = max(newest_sample - _SECONDS_OUT_OF_ORDER, now - _MAX_SAMPLE_DELAY_SECONDS)
        while (end := self._next_boundary()) <= complete_until:
            yield from self._cut(end)

    def remaining_batches(self, now: float) -> Iterator[RowBatch]:
        """Yield the batches for the rest of the run, including an incomplete last interval."""
        while self._start < now:
            yield from self._cut(min(self._next_boundary(), now))

    def _unix_start(self) -> float:
        return self._state.wall_time(self._start) + _ROUNDING_SECONDS

    def _next_boundary(self) -> float:
        unix_end = (floor(self._unix_start() / self._interval) + 1) * self._interval
        return unix_end - self._state.info.wall_offset

    def _cut(self, end: float) -> Iterator[RowBatch]:
        batch = self.next_batch()
        start, self._start = self._start, end
        fill_batch(batch, self._state, start, nextafter(end, -inf))
        if batch.profiles:
            yield batch


def fill_batch(batch: RowBatch, state: RunState, start: float, last: float) -> None:
    """Add the profiles and requests between two monotonic times (inclusive) to ``batch``."""
    request_seconds = 0.0
    if (traffic := measure_traffic(state, start, last)) is not None:
        intervals = (
            served for served in state.requests.served.items if start <= served.time <= last
        )
        request_seconds = sum(served.interval for served in intervals)
        batch.requests = _request_rows(traffic.routes, request_seconds)
    cpu = _cpu(state, start, last)
    if cpu.duration or request_seconds:
        row = _profile_row(batch, state, cpu)
        row["is_multiplexed"] = int(traffic is not None and bool(traffic.multiplexed))
        batch.profiles.append(row | {"event": CPU_EVENT, "request_seconds": request_seconds})
    waits = {
        OFF_CPU_EVENT: _off_cpu(state, start, last),
        WALL_EVENT: _wall_clock(state, start, last),
    }
    for event, profile in waits.items():
        if profile.counts_by_thread:
            batch.profiles.append(_profile_row(batch, state, profile) | {"event": event})


def _sampled(state: RunState, profile: Profile, start: float, last: float) -> Profile:
    seconds = state.sampled_seconds(start, last) or (last - start if profile.counts else 0.0)
    return replace(profile, duration=seconds)


def _wall_clock(state: RunState, start: float, last: float) -> Profile:
    selection = SampleFilter(start, last, events=frozenset([WALL_CLOCK]))
    return _sampled(state, profile_of(state, selection, Measure.NATIVE, "period"), start, last)


def _cpu(state: RunState, start: float, last: float) -> Profile:
    if shown_event_other_than_time(state.perf):
        return Profile(state.table)
    earlier = SampleFilter(start - _EARLIER_STACKS_SECONDS, start)
    profile = cpu_profile(state, SampleFilter(start, last), "period", earlier)
    if not profile.is_time:
        cpu_seconds = _cpu_seconds(state, start, last, total_weight(profile.samples_by_thread))
        profile = profile.scaled(cpu_seconds * _NS_PER_SECOND / (profile.total or 1), "ns")
    return _sampled(state, profile, start, last)


def _cpu_seconds(state: RunState, start: float, last: float, samples: int) -> float:
    clocks = (state.counters.total(label, TASK_CLOCK) for label in state.counters.labels)
    if milliseconds := sum(clock.known(start, last)[0] for clock in clocks if clock):
        return milliseconds / 1000
    pipeline = state.pipeline
    if pipeline is None or not pipeline.frequency:
        return 0.0
    return samples / pipeline.frequency


def _off_cpu(state: RunState, start: float, last: float) -> Profile:
    profile = profile_of(state, SampleFilter(start, last), Measure.WAIT)
    return replace(profile, duration=last - start)


def _profile_row(batch: RowBatch, state: RunState, profile: Profile) -> Row:
    """Add the profile's stacks to the batch, and return a row with each stack's hash and weights.

    PIDs and threads are not stored.
    """
    table = state.table

    @cache
    def text_of(frame_id: int) -> str:
        return frame_text(table.display_frame(table.frame(frame_id)))

    @cache
    def hash_of(program: str, stack: int) -> int:
        frames = [text_of(frame_id) for frame_id in table.frames(stack)]
        return batch.add_stack(safe_text(program), frames)

    def by_hash(weights: CountsByThread) -> Counter[int]:
        totals = Counter[int]()
        for origin, counts in weights.items():
            program = origin.label.removesuffix(f"({origin.pid})")
            for stack, weight in counts.items():
                totals[hash_of(program, stack)] += weight
        return totals

    samples, nanoseconds = by_hash(profile.samples_by_thread), by_hash(profile.counts_by_thread)
    hashes = sorted(samples.keys() | nanoseconds.keys())  # The same order compresses better.
    return {
        "seconds": profile.duration,
        "stacks": hashes,
        "samples": [samples[stack_hash] for stack_hash in hashes],
        "nanoseconds": [nanoseconds[stack_hash] for stack_hash in hashes],
    }


def _request_rows(routes: tuple[Route, ...], seconds: float) -> list[Row]:
    """Return a row for each route, with counts scaled up if tracing covered only part of the time.

    A request is counted in the batch in which it ends. While it is in flight, its age affects only
    ``max_seconds``.
    """
    rows: dict[tuple[str, bool], Row] = {}
    histograms: dict[tuple[str, bool], Counter[int]] = {}
    for rank, route in enumerate(routes):
        name = safe_text(route.name) if rank < MAX_ROUTES else OTHER_ROUTES
        key = name, route.is_long_poll
        row = rows.setdefault(key, dict.fromkeys(_REQUEST_NUMBERS, 0.0))
        responses = route.rate * seconds
        scale = responses / route.count if route.count else 1.0
        row["responses"] += responses
        row["abandoned"] += route.abandoned * scale
        if (outcomes := route.estimated_outcomes).total:
            row["succeeded"] += responses * outcomes.succeeded / outcomes.total
            row["failed"] += responses * outcomes.failed_share
        row["max_seconds"] = max(row["max_seconds"], route.histogram.maximum)
        histograms.setdefault(key, Counter()).update(route.ended.buckets)
    for (name, is_long_poll), row in rows.items():
        histogram = histograms[name, is_long_poll]
        buckets = sorted(histogram)
        row.update(route=name, is_long_poll=int(is_long_poll), buckets=buckets)
        row["counts"] = [histogram[bucket] for bucket in buckets]
    return list(rows.values())
