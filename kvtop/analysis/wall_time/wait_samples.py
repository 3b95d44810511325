"""Joins stack samples with the waits in which they were taken, by thread and time.

Stacks and thread states are recorded separately. A state comes as a `ThreadInterval`, which is
either sampled or traced. Like a sampled interval, a stack sample stands for the time before it:

    ms                 0         10        20        30
    stack samples                A                   B     each stands for 10 ms
    sampled interval   | futex   |
    traced interval                   | fsync             |

A has the same end and length as the sampled interval, so the two were read together, and
`sampled_waits` pairs them. B has no such *twin*, so `join_with_trace` looks up the traced interval
around it. The result is 10 ms of futex in A, and 10 ms of fsync in B.

`accounts` uses the paired samples to divide the measured waits of a `Span`. `attribution` later
uses both kinds for the waits that still lack a stack. A wait's *object* is the futex, socket, file,
child or timer that it is on.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.analysis.wall_time.measured_time import MeasuredTime, Span
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.model.events import (
    ON_CPU,
    WALL_CLOCK,
    KernelState,
    OnSocket,
    ThreadInterval,
    WaitObject,
    is_cpu_time,
)
from kvtop.model.state.run_state import RunState

NOT_BLOCKED = frozenset((KernelState.RUNNING, KernelState.RUNNABLE, KernelState.UNOBSERVED))
"""The states in which a thread is not known to be blocked."""
MAX_SECONDS_PER_SAMPLE = 2.0
"""The longest period that one sample is assumed to cover. A sample covers the time before it, so
samples up to this long after a time range are read too."""
_TOLERANCE_SECONDS = 2e-4
"""Tolerance for matching a stack sample with the thread state that was polled at the same moment.
Their times can differ slightly because recordings round them.
"""
_REFINEMENTS = {
    KernelState.FUTEX: (KernelState.GIL, KernelState.MUTEX),
    KernelState.FUTEX_TIMED: (KernelState.GIL,),
    KernelState.MUTEX: (KernelState.GIL,),
    KernelState.EVENTS: (KernelState.TRANSACTION,),
    KernelState.POLL: (KernelState.PEER, KernelState.CHILD, KernelState.OTHER),
    KernelState.OTHER: (KernelState.PEER, KernelState.CHILD),
}
"""Maps a traced kernel state to the more specific states that a sampler may report for the same
wait. A sampler knows more because it can read memory and socket tables."""
_END = attrgetter("end")

TraitsOf = Callable[[int | None], StackTraits]
"""Returns what a stack implies about its thread, given the stack's ID or None for no stack."""


class WaitSample(NamedTuple):
    """A thread's kernel state, awaited object and stack at one moment."""

    state: KernelState | None
    """The kernel state; None for a stack that was sampled while nothing reported the state."""
    waits_on: WaitObject | None
    stack: int | None


WaitSamples = dict[WaitSample, float]
"""Maps each sampled (state, awaited object, stack) to the seconds that it represents."""


class _Sample(Struct, frozen=True):
    """A stack that was read at ``time``, and stands for the ``seconds`` before that."""

    time: float
    seconds: float
    stack: int

    def seconds_within(self, measured: MeasuredTime) -> float:
        return min(self.time, measured.end) - max(self.time - self.seconds, measured.start)


class ThreadSamples(Struct):
    """The samples of one thread during one period of about a second."""

    cpu_seconds: float = 0.0
    """The CPU time that perf's samples of the thread stand for."""
    runtime: list[_Sample] = field(default_factory=list)
    """The stacks that a runtime sampler, such as Python's, read while the thread was not
    running."""
    blocked: list[_Sample] = field(default_factory=list)
    """The native stacks of the thread's waits."""

    def extend(self, other: ThreadSamples) -> None:
        """Append the wait samples of ``other``. Its CPU time is not added."""
        self.runtime += other.runtime
        self.blocked += other.blocked


def read_samples(state: RunState, pid: int, span: Span) -> defaultdict[int, ThreadSamples]:
    """Return the samples that cover any part of ``span``, by TID."""
    threads: defaultdict[int, ThreadSamples] = defaultdict(ThreadSamples)
    frequency = state.pipeline.frequency if state.pipeline else 0
    # perf may sample several events that measure CPU time. Only the first one seen is counted.
    time_event = None
    for origin, _, period, _ in state.ring.rows(pid, span.start, span.end):
        if time_event is None and is_cpu_time(origin.event):
            time_event = origin.event
        if origin.event != time_event:
            continue
        if "clock" in origin.event:
            threads[origin.tid].cpu_seconds += period / 1e9
        elif frequency:
            threads[origin.tid].cpu_seconds += state.ring.thinning / frequency

    horizon = span.end + MAX_SECONDS_PER_SAMPLE
    rows = list(state.runtime_samples.rows(pid, span.start, horizon))
    # A runtime's sampler reports a running thread under both the on-CPU and wall-clock events. Such
    # a sample is not a wait.
    running = {
        (origin.tid, time, stack) for origin, time, _, stack in rows if origin.event == ON_CPU
    }
    for origin, time, period, stack in rows:
        is_relevant = origin.event == WALL_CLOCK and time - period / 1e9 < span.end
        if is_relevant and (origin.tid, time, stack) not in running:
            threads[origin.tid].runtime.append(_Sample(time, period / 1e9, stack))

    for origin, time, period, stack in state.wait_samples.rows(pid, span.start, horizon):
        if time - period / 1e9 < span.end:
            threads[origin.tid].blocked.append(_Sample(time, period / 1e9, stack))
    return threads


def sampled_waits(
    measured: MeasuredTime, samples: Iterable[_Sample]
) -> tuple[WaitSamples, list[_Sample]]:
    """Match stack samples to the waits that polling found at the same moments.

    Return two values. The first maps each polled wait to its seconds, and includes the wait's stack
    if a sample matched. The second lists the samples that matched nothing.
    """
    stacks, unpaired = {}, []
    for sample in samples:
        index = _index_of_twin(measured.sampled, sample)
        if index is None:
            unpaired.append(sample)
        else:
            stacks[index] = sample.stack

    wait_samples: defaultdict[WaitSample, float] = defaultdict(float)
    for index, interval in enumerate(measured.sampled):
        if interval.state not in NOT_BLOCKED and (seconds := measured.seconds_of(interval)):
            wait_samples[WaitSample(interval.state, interval.waits_on, stacks.get(index))] += (
                seconds
            )
    return wait_samples, unpaired


def _index_of_twin(intervals: Sequence[ThreadInterval], sample: _Sample) -> int | None:
    """Return the index of the interval that was polled at the same time as ``sample``, or None."""
    first = bisect_left(intervals, sample.time - _TOLERANCE_SECONDS, key=_END)
    for index in range(first, len(intervals)):
        if intervals[index].end > sample.time + _TOLERANCE_SECONDS:
            break
        if abs(intervals[index].seconds - sample.seconds) < _TOLERANCE_SECONDS:
            return index
    return None


def join_with_trace(
    measured: MeasuredTime, samples: Iterable[_Sample], traits: TraitsOf
) -> WaitSamples:
    """Assign each stack sample the state of the traced wait during which it was taken.

    The tracer sums up short waits without their exact times, so a sample may match waits in several
    states. Its state is then None, unless the blocking call in its stack fits only one of them.
    """
    wait_samples: defaultdict[WaitSample, float] = defaultdict(float)
    for sample in samples:
        seconds = sample.seconds_within(measured)
        if seconds <= 0:
            continue
        around = _intervals_around(measured.traced, sample.time)
        if states := traits(sample.stack).blocks_in:
            around = [interval for interval in around if interval.state in states]
        if len({interval.state for interval in around}) != 1:
            wait_samples[WaitSample(None, None, sample.stack)] += seconds
        elif around[0].state not in NOT_BLOCKED:
            objects = {interval.waits_on for interval in around}
            waits_on = objects.pop() if len(objects) == 1 else None
            wait_samples[WaitSample(around[0].state, waits_on, sample.stack)] += seconds
    return wait_samples


def _intervals_around(intervals: Sequence[ThreadInterval], time: float) -> Sequence[ThreadInterval]:
    first = last = bisect_left(intervals, time, key=_END)
    while last < len(intervals) and intervals[last].start < time:
        last += 1
    return intervals[first:last]


class WaitSampleIndex:
    """An index of one thread's wait samples, by kernel state and by awaited object."""

    def __init__(self, wait_samples: Mapping[WaitSample, float]) -> None:
        self._by_state: defaultdict[KernelState | None, WaitSamples] = defaultdict(dict)
        self._by_object: defaultdict[WaitObject | None, WaitSamples] = defaultdict(dict)
        for wait_sample, seconds in wait_samples.items():
            self._by_state[wait_sample.state][wait_sample] = seconds
            self._by_object[_identity(wait_sample.waits_on)][wait_sample] = seconds

    def of_wait(self, state: KernelState, waits_on: WaitObject | None) -> WaitSamples:
        """Return the samples that wait on ``waits_on``, in ``state`` or a more specific state.

        If ``waits_on`` is None, samples with any object match.
        """
        states = state, *_REFINEMENTS.get(state, ())
        if waits_on is None:
            return {
                key: value
                for candidate in states
                for key, value in self._by_state[candidate].items()
            }
        return {
            key: value
            for key, value in self._by_object[_identity(waits_on)].items()
            if key.state in states
        }

    def without_object(self, state: KernelState) -> WaitSamples:
        """Return the samples in ``state`` whose awaited object is unknown."""
        return {key: value for key, value in self._by_object[None].items() if key.state is state}

    def of_state(self, state: KernelState | None, waits_on: WaitObject | None) -> WaitSamples:
        """Return the samples in ``state``.

        If ``waits_on`` is a socket, samples that wait on a different object are omitted, because a
        wait for a different peer is probably in different code. Other values of ``waits_on`` are
        ignored, because the same line of code may wait on a new futex, timer or child each time.
        """
        wait_samples = self._by_state[state]
        if not isinstance(waits_on, OnSocket):
            return wait_samples
        alike = None, _identity(waits_on)
        return {
            key: value for key, value in wait_samples.items() if _identity(key.waits_on) in alike
        }


def _identity(waits_on: WaitObject | None) -> WaitObject | None:
    """Return an awaited object without the peer's program name, which only some collectors know."""
    return OnSocket(waits_on.address) if isinstance(waits_on, OnSocket) else waits_on
