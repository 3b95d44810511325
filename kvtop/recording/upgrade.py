"""Turns the polls in recordings of kvtop 1.0 into sampled intervals.

Those recordings count how many polls found each thread in each state, about once a second. They
have neither the times of the polls nor their stacks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from kvtop.events import (
    OTHER_THREADS,
    PYTHON_SAMPLER,
    CollectorStatus,
    Event,
    Health,
    KernelState,
    OnSocket,
    Precision,
    ProcessActivity,
    RuntimeSampleBatch,
    ThreadActivity,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.recording.codec import Decoder
from kvtop.recording.py_spy import BlockedStackFilter

Polls = Mapping[KernelState, int]

_POLLS_FIELD = "wait_channels"
_MIN_WAKEUPS_PER_SECOND_AT_GIL = 100
"""A thread that waits for the GIL wakes up every 5 ms, CPython's switch interval. This is half."""


class Upgrader:
    """Upgrades the events of one recording, in their order."""

    def __init__(self, decoder: Decoder) -> None:
        self._decoder = decoder
        self._runs_python = False
        self._py_spy: BlockedStackFilter | None = None
        self._excess_cpu_seconds: dict[int, float] = {}

    def upgrade(self, event: Event, line: object) -> tuple[Event, ...]:
        """Return the event of a line as today's kvtop would record it. Raises DecodeError."""
        if isinstance(event, CollectorStatus) and event.collector == PYTHON_SAMPLER:
            self._runs_python |= event.health is Health.OK
        if isinstance(event, CollectorStatus) and event.collector == "py-spy":
            self._py_spy = self._py_spy or BlockedStackFilter()
        if isinstance(event, RuntimeSampleBatch) and self._py_spy:
            return (self._py_spy.filter(event),)
        if isinstance(event, ProcessActivity) and (polls := _stored_polls(self._decoder, line)):
            if self._py_spy:
                self._py_spy.note(event)
            return with_polls(self._without_rounding_errors(event), polls, self._runs_python)
        return (event,)

    def _without_rounding_errors(self, reading: ProcessActivity) -> ProcessActivity:
        """Correct `OTHER_THREADS`, which got whatever the process's clock ticks had rounded up."""
        *listed, last = reading.threads
        excess = self._excess_cpu_seconds.get(reading.pid, 0.0)
        excess += sum(thread.cpu_seconds for thread in reading.threads)
        excess -= reading.cpu.user_seconds + reading.cpu.system_seconds
        error = max(0.0, min(excess, last.cpu_seconds)) if last.tid == OTHER_THREADS else 0.0
        self._excess_cpu_seconds[reading.pid] = excess - error
        return replace(
            reading, threads=(*listed, replace(last, cpu_seconds=last.cpu_seconds - error))
        )


def _stored_polls(decoder: Decoder, line: object) -> list[Polls] | None:
    """Return the polls of each thread in a valid `ProcessActivity`; None in later formats."""
    if _POLLS_FIELD not in decoder.stored_fields(ThreadActivity):
        return None
    threads = decoder.stored_values(ProcessActivity, line).get("threads", [])
    stored = (decoder.stored_values(ThreadActivity, each).get(_POLLS_FIELD, []) for each in threads)
    return [dict(decoder.value(tuple[tuple[KernelState, int], ...], raw)) for raw in stored]


def with_polls(
    reading: ProcessActivity, polls: Sequence[Polls], runs_python: bool = False
) -> tuple[ThreadObservations, ProcessActivity]:
    """Return today's events for a reading and the polls of each of its threads."""
    intervals: list[ThreadInterval] = []
    for thread, counts in zip(reading.threads, polls, strict=True):
        intervals += _intervals(reading, thread, counts, runs_python)
    blocked_polls = sum(counts.get(KernelState.PEER, 0) for counts in polls)
    reading = replace(reading, outbound=replace(reading.outbound, blocked_polls=blocked_polls))
    return ThreadObservations(reading.time, tuple(intervals)), reading


def _intervals(
    reading: ProcessActivity, thread: ThreadActivity, polls: Polls, runs_python: bool
) -> Iterator[ThreadInterval]:
    polls = {state: count for state, count in polls.items() if count > 0}
    where = reading.pid, thread.tid, reading.time - reading.interval, reading.time
    peer = OnSocket(reading.outbound.peer) if reading.outbound.peer else None
    for state, count in polls.items():
        seconds = reading.interval * thread.thread_count * count / sum(polls.values())
        if runs_python and _is_gil(state, seconds, thread, reading):
            state = KernelState.GIL
        waits_on = peer if state is KernelState.PEER else None
        yield ThreadInterval(*where, seconds, state, Precision.SAMPLED, waits_on)


def _is_gil(
    state: KernelState, seconds: float, thread: ThreadActivity, reading: ProcessActivity
) -> bool:
    """Tell the GIL without its address: the waiter keeps waking up while other threads run."""
    if state not in (KernelState.FUTEX_TIMED, KernelState.MUTEX):
        return False
    others = (other for other in reading.threads if other is not thread)
    demand = sum(other.cpu_seconds + other.run_queue_seconds for other in others)
    return demand >= seconds / 2 and thread.timeslices >= _MIN_WAKEUPS_PER_SECOND_AT_GIL * seconds
