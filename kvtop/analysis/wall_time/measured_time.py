"""Measures the time of a process's threads by kernel state, for one `Span`.

Traced intervals count where they exist. For the rest of a thread's life, the counters in /proc give
the time on a CPU and in the run queue, or perf's samples do if the thread has no counters. What
then remains is blocked time. For a thread that was traced for 0.4 s of one second:

                  counters   traced   so in the untraced 0.6 s
    on a CPU      0.3 s      0.1 s    0.2 s
    run queue     0.1 s      0.0 s    0.1 s
    blocked                  0.3 s    0.3 s

`accounts` then divides the untraced blocked time by the sampled intervals.

A *reading* is one poll of the process's counters. It has those of the *listed* threads one by one,
and may have a sum for the *unlisted* ones under the pseudo TID `OTHER_THREADS`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import isclose

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.model.events import (
    OTHER_THREADS,
    KernelState,
    Precision,
    ProcessActivity,
    ThreadInterval,
)
from kvtop.model.state.threads import ObservedProcess, ObservedThread

MAX_EXAMINED_WAITS = 100
"""Number of waits to sample when analyzing a long list of waits. With this many samples, spread
evenly over the waiting time, the estimated shares are accurate to about five percentage points.
"""
RESOLUTION_SECONDS = 1e-5
"""The smallest meaningful duration. Anything shorter is rounding error in timestamps."""
_ERROR_OF_COUNTER_SECONDS = 0.01
"""How far a thread's CPU counter may lag. The kernel updates it on each tick, at 100 Hz or more."""


class Span(Struct, frozen=True):
    """About one second of a process's lifetime, with the /proc reading that covers it, if any."""

    start: float
    end: float
    reading: ProcessActivity | None = None


class MeasuredTime(Struct):
    """One thread's measured time by kernel state, during one period of about a second."""

    start: float
    end: float
    traced: list[ThreadInterval] = field(default_factory=list)
    sampled: list[ThreadInterval] = field(default_factory=list)
    untraced_seconds: float = 0.0
    """The time from ``start`` to ``end`` that no traced interval covers."""
    cpu_seconds: float = 0.0
    """The part of `untraced_seconds` in which the thread was on a CPU."""
    run_queue_seconds: float = 0.0
    """The part of `untraced_seconds` in which the thread waited for a CPU."""

    @property
    def blocked_seconds(self) -> float:
        """The untraced time in which the thread was neither running nor runnable."""
        return self.untraced_seconds - self.cpu_seconds - self.run_queue_seconds

    def seconds_of(self, interval: ThreadInterval) -> float:
        """Return how many of an interval's seconds fall within this period."""
        return seconds_within(interval, self.start, self.end)

    def seconds_in(self, state: KernelState, intervals: Iterable[ThreadInterval]) -> float:
        """Return the seconds that ``intervals`` spend in ``state`` within this period."""
        return sum(self.seconds_of(interval) for interval in intervals if interval.state is state)

    def set_untraced(self, cpu_seconds: float, run_queue_seconds: float) -> None:
        """Set the untraced CPU and run-queue times, clamped to fit in `untraced_seconds`."""
        self.cpu_seconds = max(0.0, min(cpu_seconds, self.untraced_seconds))
        room = self.untraced_seconds - self.cpu_seconds
        self.run_queue_seconds = max(0.0, min(run_queue_seconds, room))


def seconds_within(interval: ThreadInterval, start: float, end: float) -> float:
    """Return the part of an interval's seconds that falls into a range."""
    if start <= interval.start and interval.end <= end:
        return interval.seconds
    overlap = min(end, interval.end) - max(start, interval.start)
    return interval.seconds * overlap / (interval.end - interval.start) if overlap > 0 else 0.0


def traced_intervals(thread: ObservedThread, start: float, end: float) -> list[ThreadInterval]:
    """Return a thread's scheduler-traced intervals in a range, omitting unobserved ones."""
    intervals = thread.overlapping(Precision.TRACED, start, end)
    return [interval for interval in intervals if interval.state is not KernelState.UNOBSERVED]


def evenly_spread(waits: Sequence[ThreadInterval]) -> list[ThreadInterval]:
    """Sample waits in proportion to their durations. A long wait may be picked several times."""
    total, so_far = sum(wait.seconds for wait in waits), 0.0
    picked: list[ThreadInterval] = []
    for wait in waits:
        so_far += wait.seconds
        picked += [wait] * (round(MAX_EXAMINED_WAITS * so_far / total) - len(picked))
    return picked


def measure(
    process: ObservedProcess, span: Span, sampled_cpu_seconds: Mapping[int, float]
) -> dict[int, MeasuredTime]:
    """Return each thread's measured time during ``span`` by TID, including `OTHER_THREADS`.

    ``sampled_cpu_seconds`` is the CPU time that perf's samples represent, by TID.
    """
    reading = span.reading
    counters = {thread.tid: thread for thread in reading.threads} if reading else {}
    share_of_reading = (span.end - span.start) / reading.interval if reading else 0.0

    listed, unlisted = {}, {}
    for thread in process.threads_between(span.start, span.end):
        measured = _observed_time(thread, span, process.end_of(thread))
        if counted := counters.get(thread.tid):
            listed[thread.tid] = measured
            if isclose(share_of_reading, 1) and not measured.untraced_seconds:
                _divide_sums_at_edges(measured, counted.cpu_seconds)
            was_awake = counted.cpu_seconds or counted.run_queue_seconds
            if reading is not None and measured.untraced_seconds and was_awake:
                # The counters cover the whole reading, traced time included. Scale them to this
                # span, and subtract what the traced intervals already account for.
                counted_life = min(reading.interval, reading.time - thread.start)
                part = (measured.end - measured.start) / counted_life
                running = measured.seconds_in(KernelState.RUNNING, measured.traced)
                runnable = measured.seconds_in(KernelState.RUNNABLE, measured.traced)
                measured.set_untraced(
                    part * counted.cpu_seconds - running,
                    part * counted.run_queue_seconds - runnable,
                )
        elif thread.has_life_events or measured.traced or measured.sampled:
            unlisted[thread.tid] = measured

    others = MeasuredTime(span.start, span.end)
    others.sampled = process.others.overlapping(Precision.SAMPLED, span.start, span.end)
    # Derive the unlisted threads' lifetime from their count in the reading, if polls saw them as a
    # group or there is no other source. A collector of thread starts and exits would have reported
    # them individually.
    knows_lives = any(process.threads[tid].has_life_events for tid in listed)
    pool = counters.get(OTHER_THREADS)
    if pool is not None and reading and not pool.thread_count and reading.threads_started == 0:
        # There were no other threads. The process's total was read at another moment than the
        # threads' counters, which have this time in the reading before or after.
        pool = replace(pool, cpu_seconds=0.0)
    if pool is not None and (others.sampled or not (unlisted or knows_lives)):
        others.untraced_seconds = pool.thread_count * (span.end - span.start)

    cpu = _untraced_cpu_seconds(unlisted, listed, sampled_cpu_seconds)
    delay_per_cpu_second = 0.0
    # The unlisted threads' total CPU time is known, so samples only divide it among them.
    if pool is not None:
        traced = sum(
            measured.seconds_in(KernelState.RUNNING, measured.traced)
            for measured in unlisted.values()
        )
        if cpu or not traced:
            cpu = _scaled(
                cpu or _seen_running(unlisted), share_of_reading * pool.cpu_seconds - traced
            )
        delay_per_cpu_second = pool.run_queue_seconds / (pool.cpu_seconds or 1.0)
    elif reading is not None and cpu:
        # The samples cannot claim more than the process used beyond its listed threads.
        total = reading.cpu.user_seconds + reading.cpu.system_seconds
        unlisted_cpu_seconds = share_of_reading * (
            total - sum(thread.cpu_seconds for thread in reading.threads)
        )
        cpu = _scaled(cpu, min(unlisted_cpu_seconds, sum(cpu.values())))
    for tid, measured in unlisted.items():
        _set_estimated_times(measured, cpu.get(tid, 0.0), delay_per_cpu_second)

    # A sample can stand for more time than its thread lived. The excess belongs to threads that no
    # sample hit, so `OTHER_THREADS` gets it.
    unclaimed = sum(cpu.values()) - sum(measured.cpu_seconds for measured in unlisted.values())
    others.untraced_seconds = max(others.untraced_seconds, unclaimed)
    _set_estimated_times(others, unclaimed, delay_per_cpu_second)
    return listed | unlisted | {OTHER_THREADS: others}


def _observed_time(thread: ObservedThread, span: Span, thread_end: float) -> MeasuredTime:
    start, end = max(span.start, thread.start), min(span.end, thread_end)
    sampled = thread.overlapping(
        Precision.SAMPLED, start + RESOLUTION_SECONDS, end - RESOLUTION_SECONDS
    )
    measured = MeasuredTime(start, end, traced_intervals(thread, start, end), sampled)
    untraced = end - start - sum(map(measured.seconds_of, measured.traced))
    measured.untraced_seconds = untraced if untraced > RESOLUTION_SECONDS else 0.0
    return measured


def _divide_sums_at_edges(measured: MeasuredTime, counted_cpu_seconds: float) -> None:
    """Give a period as much of the summed CPU time at its edges as the thread's counter shows.

    The tracer sums up short runs over up to a second. If the edge of the period cuts such a sum, a
    burst on one side of the edge would otherwise be spread over both sides.
    """
    missing = counted_cpu_seconds - measured.seconds_in(KernelState.RUNNING, measured.traced)
    if abs(missing) <= _ERROR_OF_COUNTER_SECONDS:
        return
    cut = [
        interval
        for interval in measured.traced
        if interval.is_sum and (interval.start < measured.start or interval.end > measured.end)
    ]
    runs = [interval for interval in cut if interval.state is KernelState.RUNNING]
    waits = [interval for interval in cut if interval.state is not KernelState.RUNNING]
    gaining, losing = (runs, waits) if missing > 0 else (waits, runs)
    outside = {interval: interval.seconds - measured.seconds_of(interval) for interval in gaining}
    inside = {interval: measured.seconds_of(interval) for interval in losing}
    moved = min(abs(missing), sum(outside.values()), sum(inside.values()))
    if not moved:
        return
    changes = {
        interval: sign * moved * seconds / sum(weights.values())
        for sign, weights in ((1, outside), (-1, inside))
        for interval, seconds in weights.items()
    }
    measured.traced = [
        replace(
            interval,
            start=max(interval.start, measured.start),
            end=min(interval.end, measured.end),
            seconds=measured.seconds_of(interval) + changes[interval],
        )
        if interval in changes
        else interval
        for interval in measured.traced
    ]


def _untraced_cpu_seconds(
    unlisted: Mapping[int, MeasuredTime],
    listed: Mapping[int, MeasuredTime],
    sampled_cpu_seconds: Mapping[int, float],
) -> dict[int, float]:
    """Return the CPU seconds that are known only from perf's samples, by TID."""
    cpu: defaultdict[int, float] = defaultdict(float)
    for tid, seconds in sampled_cpu_seconds.items():
        if tid in listed:
            continue
        measured = unlisted.get(tid)
        if measured is None:
            cpu[OTHER_THREADS] += seconds
        elif not measured.traced:
            cpu[tid] = seconds
        elif measured.untraced_seconds:
            seconds -= measured.seconds_in(KernelState.RUNNING, measured.traced)
            cpu[tid] = min(max(0.0, seconds), measured.untraced_seconds)
    return {tid: seconds for tid, seconds in cpu.items() if seconds > 0}


def _seen_running(threads: Mapping[int, MeasuredTime]) -> dict[int, float]:
    return {
        tid: measured.seconds_in(KernelState.RUNNING, measured.sampled)
        for tid, measured in threads.items()
    }


def _scaled(weights: Mapping[int, float], seconds: float) -> dict[int, float]:
    total, seconds = sum(weights.values()), max(0.0, seconds)
    if not total:
        return {OTHER_THREADS: seconds}
    return {tid: seconds * weight / total for tid, weight in weights.items()}


def _set_estimated_times(
    measured: MeasuredTime, cpu_seconds: float, delay_per_cpu_second: float
) -> None:
    """Set the CPU time of a thread without counters, and estimate its run-queue delay.

    /proc also reports a thread in the run queue as "running". If polls found the thread running for
    longer than its CPU time, the difference is therefore run-queue delay.
    """
    delay = delay_per_cpu_second * cpu_seconds
    if cpu_seconds and not measured.traced:
        delay = max(delay, measured.seconds_in(KernelState.RUNNING, measured.sampled) - cpu_seconds)
    measured.set_untraced(cpu_seconds, delay)
