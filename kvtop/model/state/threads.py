"""The observations of each thread of a run."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import groupby, pairwise, takewhile
from math import inf
from operator import itemgetter

from msgspec import Struct, field

from kvtop.model.events import (
    OTHER_THREADS,
    QUIET_THREADS,
    KernelState,
    LifeEvent,
    Precision,
    ProcessActivity,
    QuietThreads,
    StackSample,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
)
from kvtop.model.events.proc_stats import MAX_AGE_OF_THREAD_NAME
from kvtop.model.state.intervals import IntervalList
from kvtop.model.state.revisions import next_revision

MAX_INTERVALS = 200_000
"""The most thread intervals to keep, which take about 10 MB."""
MAX_THREADS = 20_000
MAX_SECONDS_OF_SHORT_THREAD = 2.0
"""Threads that live for fewer seconds than this count as short-lived. They may lack the counter
readings and samples needed to analyze them individually.
"""
_SHARE_FORGOTTEN_AT_ONCE = 0.1
"""The fraction of the history to evict at a time. Eviction is batched because it visits every
thread."""
_FIRST_SUM_STEP_SECONDS, _MAX_SUM_STEP_SECONDS = 1.0, 86400.0
"""The shortest and the longest time over which the intervals of a whole run are summed up."""
_SHARE_LEFT_BY_SUMS = 0.75
"""The fraction of the room for intervals that may remain in use after they were summed up."""
_MAX_REMEMBERED_CHANGES = 10_000
_MAX_COMMANDS_OF_THREAD = 8
"""How many command lines are kept per thread. Wrappers such as env and nice exec a few in a row."""
_MAX_SECONDS_AS_ZOMBIE = 5.0
"""How long a poll may still see an exited thread. After that, the same TID is treated as a new
thread."""


class ObservedThread(Struct):
    """One thread, from when it was first seen until its exit."""

    pid: int
    tid: int
    start: float
    end: float = inf
    """The thread's exit time; infinity if no exit was seen. See `ObservedProcess.end_of`."""
    name: str = ""
    name_seen_at: float = -inf
    command: str = ""
    """The command line of the thread's latest execve(2), if one was seen."""
    command_seen_at: float = -inf
    commands: tuple[tuple[float, str], ...] = ()
    """(first seen, command line) for each program that the thread ran, oldest first."""
    creator: int = 0
    wait_status: int | None = None
    last_seen: float = -inf
    has_life_events: bool = False
    """Whether a collector reports this thread's lifecycle events, and so would have reported its
    exit."""
    quiet_since: float = inf
    """The time from which this idle thread is counted under `QUIET_THREADS` instead of
    individually. When the thread becomes active, this resets to infinity, so its past is counted
    individually again too.
    """
    _traced: IntervalList | None = None
    _sampled: IntervalList | None = None

    @property
    def interval_lists(self) -> list[IntervalList]:
        """The thread's lists of traced and of sampled intervals, where they exist."""
        return [intervals for intervals in (self._traced, self._sampled) if intervals is not None]

    def overlapping(self, precision: Precision, start: float, end: float) -> list[ThreadInterval]:
        """Return the intervals that lie at least partly in a time range, ordered by their ends."""
        intervals = self._traced if precision is Precision.TRACED else self._sampled
        return [] if intervals is None else intervals.overlapping(start, end)

    def insert(self, interval: ThreadInterval) -> float:
        """Add an interval, and return the earliest time whose data has changed."""
        if interval.precision is Precision.TRACED:
            self._traced = self._traced or IntervalList(self.pid, self.tid, Precision.TRACED)
            return self._traced.insert(interval)
        self._sampled = self._sampled or IntervalList(self.pid, self.tid, Precision.SAMPLED)
        return self._sampled.insert(interval)


class ObservedProcess(Struct, eq=False):
    """The threads of one process."""

    pid: int
    others: ObservedThread
    """A pseudo thread that holds the intervals not attributed to a specific thread
    (`OTHER_THREADS`)."""
    threads: dict[int, ObservedThread] = field(default_factory=dict)
    start: float = inf
    end: float = -inf
    """When any thread of the process was last seen."""
    last_in: dict[KernelState, float] = field(default_factory=dict)
    """When any thread of the process was last seen in each kernel state."""
    has_quiet_threads: bool = False

    def group_of(self, tid: int) -> int:
        """Return the pseudo TID that a thread's time is summed under when not listed individually.

        This is `QUIET_THREADS` for an idle thread, and otherwise `OTHER_THREADS`.
        """
        thread = self.threads.get(tid)
        return QUIET_THREADS if thread and thread.quiet_since < inf else OTHER_THREADS

    def name_of(self, tid: int) -> str:
        """Return the name of a thread, or of what a pseudo TID stands for."""
        return "quiet" if tid == QUIET_THREADS else self.threads.get(tid, self.others).name

    def end_of(self, thread: ObservedThread) -> float:
        """Return the latest time at which a thread is known to have been alive."""
        return min(thread.end, self.end) if thread.has_life_events else thread.last_seen

    def threads_between(self, start: float, end: float) -> list[ObservedThread]:
        """Return the threads that lived during some of a time range."""
        return [
            thread
            for thread in self.threads.values()
            if thread.end > start and thread.start < end and self.end_of(thread) > start
        ]


class ThreadHistory:
    """The threads seen in the last ``seconds``, with their state intervals.

    Old data is dropped sooner if there are too many threads or intervals. If ``seconds`` is
    infinite, intervals are first summed up over ever longer steps, which keeps the threads' totals.
    """

    def __init__(
        self, seconds: float, max_intervals: int = MAX_INTERVALS, max_threads: int = MAX_THREADS
    ) -> None:
        self.by_tid: dict[int, ObservedThread] = {}
        self.processes: dict[int, ObservedProcess] = {}
        self._quiet_tids = frozenset[int]()
        self.quiet_thread_blocked_at = -inf
        """The last time that a thread was found to have gone from idle to blocked, such as on a
        lock. See `QuietThreads.newly_blocked`.
        """
        self.revision = next_revision()
        self._seconds = seconds
        self._max_intervals = max_intervals
        self._max_threads = max_threads
        self._interval_count = 0
        self._sum_step = _FIRST_SUM_STEP_SECONDS
        self._expired_until = -inf
        self._changes = deque([(self.revision, inf)], maxlen=1 + _MAX_REMEMBERED_CHANGES)
        """A log of (revision, earliest time affected). The first entry only marks the revision
        since which the log is complete."""

    def was_short_lived(self, tid: int) -> bool:
        """Return whether a thread ended soon after its start, or lived between two polls."""
        thread = self.by_tid.get(tid)
        if thread is None:
            return True
        if thread.has_life_events:
            return thread.end - thread.start < MAX_SECONDS_OF_SHORT_THREAD
        if thread.last_seen - thread.start >= MAX_SECONDS_OF_SHORT_THREAD:
            return False
        # Polling reveals an exit only when a later poll lacks the thread or its process.
        polled = self.processes.values() if tid == thread.pid else [self.processes[thread.pid]]
        return any(process.end > thread.last_seen for process in polled)

    def add(self, observations: ThreadObservations) -> None:
        """Store the thread starts, exits and state intervals that a collector has observed.

        Several collectors may report the same start or exit.
        """
        earliest = observations.time
        for event in observations.life_events:
            self._add_life_event(event)
            earliest = min(earliest, event.time)
        for interval in observations.intervals:
            if interval.seconds <= 0 or interval.end <= interval.start:
                continue
            thread = self._see(interval.pid, interval.tid, interval.start, interval.end)
            changed_from = thread.insert(interval)
            last_in = self.processes[interval.pid].last_in
            last_in[interval.state] = max(interval.end, last_in.get(interval.state, -inf))
            self._interval_count += 1
            earliest = min(earliest, changed_from)
        self.note_change(earliest)
        self._keep_bounds(observations.time)

    def add_reading(self, reading: ProcessActivity) -> None:
        """Record the names and lifetimes of the threads in a process's counter reading."""
        start = reading.time - reading.interval
        self._see(reading.pid, OTHER_THREADS, start, reading.time)
        for counters in reading.threads:
            thread = self._see(reading.pid, counters.tid, start, reading.time)
            if counters.name:
                _note_name(thread, counters.name, reading.time - MAX_AGE_OF_THREAD_NAME)
        self.note_change(start)
        self._keep_bounds(reading.time)

    def set_quiet(self, quiet: QuietThreads) -> None:
        """Update which threads are summed under `QUIET_THREADS`. Exited threads stay there."""
        before, self._quiet_tids = self._quiet_tids, frozenset(quiet.tids)
        if quiet.newly_blocked:
            self.quiet_thread_blocked_at = quiet.time
        changed_from = inf
        for thread in filter(None, map(self.by_tid.get, before | self._quiet_tids)):
            if thread.tid not in self._quiet_tids and thread.end == inf:
                changed_from, thread.quiet_since = min(changed_from, thread.quiet_since), inf
            elif thread.tid in self._quiet_tids and thread.quiet_since == inf:
                changed_from, thread.quiet_since = min(changed_from, quiet.since), quiet.since
        pids = {thread.pid for thread in filter(None, map(self.by_tid.get, self._quiet_tids))}
        for pid, process in self.processes.items():
            process.has_quiet_threads = pid in pids
        self.note_change(changed_from)

    def note_samples(self, samples: Iterable[StackSample], periods_are_time: bool) -> None:
        """Advance `revision`, and log a change from the earliest time that the samples cover."""
        scale = 1e-9 if periods_are_time else 0.0
        self.note_change(
            min((sample.time - scale * sample.period for sample in samples), default=inf)
        )

    def note_change(self, time: float) -> None:
        """Advance `revision`, and log that the thread data from ``time`` onward has changed."""
        self.revision = next_revision()
        self._changes.append((self.revision, time))

    def earliest_change_since(self, revision: int) -> float:
        """Return the earliest time whose data changed after ``revision``; -inf if unknown."""
        remembered_since, _ = self._changes[0]
        if not remembered_since <= revision <= self.revision:
            return -inf
        newer = takewhile(lambda change: change[0] > revision, reversed(self._changes))
        return min((time for _, time in newer), default=inf)

    def was_seen_in(self, pid: int, state: KernelState, seconds: float) -> bool:
        """Return whether any thread of a process was recently seen in ``state``.

        "Recently" means within ``seconds`` before the process was last observed.
        """
        process = self.processes.get(pid)
        return process is not None and process.last_in.get(state, -inf) > process.end - seconds

    def _see(self, pid: int, tid: int, since: float, until: float) -> ObservedThread:
        process = self.processes.get(pid)
        if process is None:
            others = ObservedThread(pid, OTHER_THREADS, since, name="others")
            process = self.processes[pid] = ObservedProcess(pid, others)
        thread = process.others if tid == OTHER_THREADS else process.threads.get(tid)
        if thread is None:
            self._remove(tid)  # Another process may have had this TID.
            thread = process.threads[tid] = self.by_tid[tid] = ObservedThread(
                process.pid, tid, since
            )
        if not thread.creator:  # If the creator is known, the start time is already exact.
            thread.start = min(thread.start, since)
        thread.last_seen = max(thread.last_seen, until)
        process.start = min(process.start, thread.start)
        process.end = max(process.end, min(until, thread.end))
        return thread

    def _remove(self, tid: int) -> None:
        if (thread := self.by_tid.pop(tid, None)) is not None:
            del self.processes[thread.pid].threads[tid]

    def _add_life_event(self, event: LifeEvent) -> None:
        known = self.by_tid.get(event.tid)
        if isinstance(event, ThreadStart) and known and _reuses_tid(event, known):
            self._remove(event.tid)
        thread = self._see(event.pid, event.tid, event.time, event.time)
        thread.has_life_events = True
        match event:
            case ThreadStart():
                thread.name = thread.name or event.name
                if event.creator and not thread.creator:
                    thread.creator, thread.start = event.creator, event.time
            case ThreadRename():
                _note_name(thread, event.name, event.time)
                if event.command:
                    _note_command(thread, event)
            case ThreadExit() if event.time >= thread.command_seen_at:
                thread.end = min(thread.end, event.time)
                if event.wait_status is not None:
                    thread.wait_status = event.wait_status

    def _keep_bounds(self, now: float) -> None:
        kept_share = 1 - _SHARE_FORGOTTEN_AT_ONCE
        oldest_wanted = now - self._seconds
        if oldest_wanted > self._expired_until + _SHARE_FORGOTTEN_AT_ONCE * self._seconds:
            self._expired_until = oldest_wanted
            self._forget_threads(oldest_wanted)
            self._forget_intervals(oldest_wanted)
        if max(len(self.by_tid), len(self.processes)) > self._max_threads:
            times = sorted(thread.last_seen for thread in self.by_tid.values())
            times += [process.end for process in self.processes.values() if not process.threads]
            self._forget_threads(sorted(times)[-int(kept_share * self._max_threads) - 1])
        if self._interval_count > self._max_intervals:
            if self._seconds == inf:
                self._sum_up_intervals()
            else:
                self._forget_oldest_intervals(kept_share)

    def _sum_up_intervals(self) -> None:
        lists = self._interval_lists()
        while True:
            for intervals in lists:
                intervals.sum_up(self._sum_step)
            self._interval_count = sum(map(len, lists))
            has_room = self._interval_count <= _SHARE_LEFT_BY_SUMS * self._max_intervals
            if has_room or self._sum_step >= _MAX_SUM_STEP_SECONDS:
                break
            self._sum_step *= 4
        if not has_room:  # Too many threads have lived only briefly.
            self._forget_oldest_intervals(_SHARE_LEFT_BY_SUMS)
        self.note_change(-inf)

    def _forget_oldest_intervals(self, kept_share: float) -> None:
        ends = sorted(end for intervals in self._interval_lists() for end in intervals.ends)
        dropped = ends[: -int(kept_share * self._max_intervals)]
        self._forget_intervals(max(dropped, default=-inf))

    def _forget_threads(self, last_seen_by: float) -> None:
        for thread in list(self.by_tid.values()):
            if thread.last_seen <= last_seen_by:
                self._remove(thread.tid)
        self.processes = {
            pid: process
            for pid, process in self.processes.items()
            if process.threads or process.end > last_seen_by
        }

    def _forget_intervals(self, ended_by: float) -> None:
        self._interval_count = 0
        for intervals in self._interval_lists():
            intervals.forget(ended_by)
            self._interval_count += len(intervals)

    def _interval_lists(self) -> list[IntervalList]:
        threads = [*self.by_tid.values(), *(process.others for process in self.processes.values())]
        return [intervals for thread in threads for intervals in thread.interval_lists]


def _reuses_tid(start: ThreadStart, known: ObservedThread) -> bool:
    return start.time > known.end + (0.0 if start.creator else _MAX_SECONDS_AS_ZOMBIE)


def _note_name(thread: ObservedThread, name: str, seen_at: float) -> None:
    """Set a thread's name, unless a newer one is known. Collectors report out of order."""
    if seen_at >= thread.name_seen_at:
        thread.name, thread.name_seen_at = name, seen_at


def _note_command(thread: ObservedThread, event: ThreadRename) -> None:
    """Record a thread's new command line after an execve(2).

    If the thread had exited before, it is marked as alive again. This is because an execve(2) in
    another thread ends the main thread, and the calling thread takes over its TID.
    """
    if event.time >= thread.command_seen_at:
        thread.command, thread.command_seen_at = event.command, event.time
    if event.time > thread.end:
        thread.end, thread.wait_status = inf, None
    seen = sorted([*thread.commands, (event.time, event.command)])
    changes = [next(same) for _, same in groupby(seen, key=itemgetter(1))]
    if len(changes) > _MAX_COMMANDS_OF_THREAD:
        briefest, _ = min(pairwise(changes), key=lambda pair: pair[1][0] - pair[0][0])
        changes.remove(briefest)
    thread.commands = tuple(changes)
