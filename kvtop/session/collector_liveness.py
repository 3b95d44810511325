"""Says of each collector with a helper process or thread when it should deliver something."""

from __future__ import annotations

from collections.abc import Callable, Collection

from kvtop.collectors.quiet_threads import SECONDS_BETWEEN_READINGS
from kvtop.model.events import (
    REQUEST_TRACER,
    TASKS,
    CounterReading,
    Event,
    RuntimeSampleBatch,
    SampleBatch,
    ServedRequests,
    StressStats,
)
from kvtop.model.events.trace import TraceReading, TraceView
from kvtop.model.runtimes import DRIVER
from kvtop.session.staleness import Expectation

_CERTAIN_SAMPLES = 20
"""If so many are expected, the chance that there is none is two in a billion."""
_LONGEST_DELAY_SECONDS = 5.0
"""Of data on its way through the helper processes, on an overloaded machine."""
_LONGEST_QUIET_SECONDS = 3 * SECONDS_BETWEEN_READINGS
"""Quiet processes are read rarely, and tracing pauses on a busy one."""

Pids = Callable[[], Collection[int]]


def perf_samples(
    pids: Pids, frequency: Callable[[], int], sees_kernel: Callable[[], bool]
) -> Expectation:
    """Expect samples only of processes that run where perf may sample them."""
    return Expectation(
        "perf_record",
        "samples from perf",
        lambda event: isinstance(event, SampleBatch),
        pids,
        longest_silence_if_busy=_LONGEST_DELAY_SECONDS,
        cpu_seconds=lambda: _CERTAIN_SAMPLES / frequency(),
        sees_kernel=sees_kernel,
    )


def counts(pids: Pids, interval: float, labels: Callable[[], Collection[str]]) -> Expectation:
    """Expect a reading every ``interval`` seconds, or rarely of quiet processes.

    ``labels`` are the targets that each have a perf stat.
    """
    return Expectation(
        "perf_stat",
        "counts from perf stat",
        lambda event: isinstance(event, CounterReading),
        pids,
        longest_silence=_LONGEST_QUIET_SECONDS + interval,
        longest_silence_if_busy=_LONGEST_DELAY_SECONDS + interval,
        separate_labels=labels,
        label_of=lambda event: event.label if isinstance(event, CounterReading) else "",
    )


def runtime_stacks(pids: Pids) -> Expectation:
    """Expect stacks of blocked threads too."""
    return Expectation(
        DRIVER,
        "stacks from the runtime sampler",
        _is_from_sampler,
        pids,
        longest_silence=_LONGEST_QUIET_SECONDS,
        longest_silence_if_busy=_LONGEST_DELAY_SECONDS,
    )


def _is_from_sampler(event: Event) -> bool:
    """Leave out the stacks of tasks, which kvtop reads itself."""
    return isinstance(event, RuntimeSampleBatch) and any(
        sample.event != TASKS for sample in event.samples
    )


def request_counts(pids: Pids) -> Expectation:
    """Expect counts even of an interval without requests."""
    return Expectation(
        REQUEST_TRACER,
        "counts of requests",
        lambda event: isinstance(event, ServedRequests),
        pids,
        longest_silence=_LONGEST_QUIET_SECONDS,
    )


def trace_readings(pids: Pids, view: TraceView) -> Expectation:
    """Expect a table for each second in which perf has answered, even without events."""
    return Expectation(
        view,
        "events from perf",
        lambda event: isinstance(event, TraceReading),
        pids,
        longest_silence=_LONGEST_DELAY_SECONDS,
    )


def stress_stats(pids: Pids) -> Expectation:
    """Expect the figures of all clients, even of an interval without operations."""
    return Expectation(
        "stress",
        "complete figures from the stress clients",
        lambda event: isinstance(event, StressStats) and not event.is_partial,
        pids,
        longest_silence=_LONGEST_DELAY_SECONDS,
    )
