"""Decodes the records of ``threads.h`` and ``scheduler.h``.

The tracer's ``slice`` record, unlike the `Slice` class, holds a period in which a thread was
active, and the wait that followed. Times are rounded to microseconds, as in a recording.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator

from msgspec import Struct

from kvtop.collectors.scheduler.waits import WAIT, Wait, decode_name, decode_wait
from kvtop.model.events import (
    KernelState,
    LifeEvent,
    Precision,
    ThreadExit,
    ThreadInterval,
    ThreadRename,
    ThreadStart,
)
from kvtop.targets.public_arguments import public_command

RECORD_COARSE_SLICE, RECORD_FINE_SLICE, RECORD_FORK, RECORD_EXEC, RECORD_EXIT = range(2, 7)
SLICE_HEADER = struct.Struct(f"=BB?x3I6Q{WAIT.size}s")
SUM = struct.Struct(f"=Q{WAIT.size}s")
LIFE_EVENT = struct.Struct("=4IQ16s2I")
_SLICE_RANGE = struct.Struct("=4x2I4xQ16xQ")
_SLICE_ACTIVE_RANGE = struct.Struct("=16xQ8xQ")
_NAME_BYTES = 16
_MAX_COMMAND_LENGTH = 400
"""Command lines are truncated to this many characters. The limit is generous because a compiler's
source file often comes after many options.
"""
_MAX_TICK_US = 10_000
"""The longest scheduler tick, in microseconds. A running thread's CPU time is updated at least this
often."""
_MAX_SHARE_OF_CLOCK_ERROR = 0.01
"""Time on a CPU may exceed the kernel's accounted CPU time by this fraction before the excess
counts as scheduling delay.
"""


class DecodedPart(Struct, frozen=True):
    """How much of a scheduler record has been decoded. Times are in microseconds."""

    began: int = 0
    until: int = 0
    cpu: int = 0
    timeslices: int = 0


NO_PROGRESS = DecodedPart()


def slice_range(data: bytes) -> tuple[int, int, float, float]:
    """Return a scheduler record's (PID, TID, start, end), without decoding the rest."""
    pid, tid, began_ns, ended_ns = _SLICE_RANGE.unpack_from(data)
    return pid, tid, began_ns // 1000 / 1e6, ended_ns // 1000 / 1e6


def busy_seconds(data: bytes, start: float, end: float) -> float:
    """Return how long a scheduler record's thread was running or runnable in a time range."""
    began_ns, slept_ns = _SLICE_ACTIVE_RANGE.unpack_from(data)
    overlap = min(end, slept_ns / 1e9) - max(start, began_ns / 1e9)
    if overlap <= 0:
        return 0.0
    waited_ns: int = sum(wait_ns for wait_ns, _ in SUM.iter_unpack(data[SLICE_HEADER.size :]))
    return float(overlap * max(0.0, 1 - waited_ns / (slept_ns - began_ns)))


def split_listing(listing: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield (thread name, unfinished scheduler record) from the BPF iterator ``list_threads``."""
    position = 0
    while position + _NAME_BYTES + SLICE_HEADER.size <= len(listing):
        start = position + _NAME_BYTES
        sum_count = listing[start + 1]
        end = start + SLICE_HEADER.size + sum_count * SUM.size
        if end <= len(listing):
            yield decode_name(listing[position:start]), listing[start:end]
        position = end


def decode_slice(
    data: bytes, before: DecodedPart = NO_PROGRESS
) -> tuple[list[ThreadInterval], DecodedPart]:
    """Return a scheduler record's new intervals, and how much of the record is now decoded.

    ``before`` is the part that was decoded earlier. The intervals add up to the record's length
    even if the kernel changed the record while it was being copied.
    """
    _, _, is_on_cpu, pid, tid, timeslices, *times_ns, wait = SLICE_HEADER.unpack_from(data)
    began, ran, slept, ended, cpu, longest_delay = [time_ns // 1000 for time_ns in times_ns]
    sums = data[SLICE_HEADER.size :]
    if before.began == began:
        sums = b""
    else:
        before = DecodedPart(began, max(began, before.until))
    start = before.until
    ended = max(start, ended)
    slept = min(max(start, slept), ended)
    # If the hook has missed a switch to the thread, it ran during what looks like a wait.
    unexplained_cpu = cpu - before.cpu - (slept - start)
    if unexplained_cpu > _MAX_TICK_US:
        slept = min(slept + unexplained_cpu, ended)

    short_waits, unblocked = [], slept - start
    for wait_ns, short_wait in SUM.iter_unpack(sums):
        length = min(round(wait_ns / 1000), unblocked)
        short_waits.append((length, decode_wait(short_wait)))
        unblocked -= length
    running = min(max(0, cpu - before.cpu), unblocked)
    first_delay = min(max(0, ran - start), unblocked - running)
    # This includes the time that a hypervisor has stolen.
    later_delays = unblocked - running - first_delay
    was_switched = timeslices - before.timeslices > (ran > start)
    is_uncounted = is_on_cpu and not was_switched and later_delays <= _MAX_TICK_US
    if is_uncounted or later_delays <= _MAX_SHARE_OF_CLOCK_ERROR * running:
        running, later_delays = running + later_delays, 0

    ran = start + first_delay
    builder = _IntervalBuilder(pid, tid, longest_delay)
    builder.add(start, ran, first_delay, (KernelState.RUNNABLE, None, 0))
    for length, cause in short_waits:
        builder.add(ran, slept, length, cause)
    builder.add(ran, slept, later_delays, (KernelState.RUNNABLE, None, 0))
    builder.add(ran, slept, running, (KernelState.RUNNING, None, 0))
    builder.add(slept, ended, ended - slept, decode_wait(wait))
    return builder.intervals, DecodedPart(began, ended, before.cpu + running, timeslices)


class _IntervalBuilder:
    """Collects the intervals of one scheduler record. Times are in microseconds."""

    def __init__(self, pid: int, tid: int, longest_delay: int) -> None:
        self.intervals: list[ThreadInterval] = []
        self._pid = pid
        self._tid = tid
        self._longest_delay = longest_delay

    def add(self, start: int, end: int, length: int, cause: Wait) -> None:
        if length <= 0:
            return
        state, waits_on, waker = cause
        interval = ThreadInterval(
            self._pid,
            self._tid,
            start / 1e6,
            end / 1e6,
            length / 1e6,
            state,
            Precision.TRACED,
            waits_on,
            waker,
            min(length, self._longest_delay) / 1e6 if state is KernelState.RUNNABLE else 0.0,
        )
        self.intervals.append(interval)


def decode_life_events(data: bytes) -> tuple[LifeEvent, ...]:
    """Decode a ``struct life_event``. An exit also reports the thread's last name."""
    record_type, pid, tid, detail, time_ns, raw_name, _, _ = LIFE_EVENT.unpack_from(data)
    time, name = time_ns // 1000 / 1e6, decode_name(raw_name)
    if record_type == RECORD_FORK:
        return (ThreadStart(time, pid, tid, name, creator=detail),)
    if record_type == RECORD_EXEC:
        return (ThreadRename(time, pid, tid, name, _command_line(data[LIFE_EVENT.size :])),)
    return ThreadRename(time, pid, tid, name), ThreadExit(time, pid, tid, wait_status=detail)


def process_and_user(data: bytes) -> tuple[int, int]:
    """Return the PID and the real user ID in a ``struct life_event``."""
    _, pid, *_, uid, _ = LIFE_EVENT.unpack_from(data)
    return pid, uid


def _command_line(data: bytes) -> str:
    # A truncated argument is left out, because the part that marks it as a secret may be missing.
    *arguments, _ = os.fsdecode(data).split("\0")
    return public_command(arguments, _MAX_COMMAND_LENGTH)
