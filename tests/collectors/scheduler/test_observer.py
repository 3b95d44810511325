"""Tests converting scheduler records to thread intervals, without overlap and within a budget."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import pytest

from kvtop.collectors.blocking_calls import FileKind, Sleep
from kvtop.collectors.bpf.tracer import ThreadRecords, TracerSettings
from kvtop.collectors.scheduler import observer as limits
from kvtop.collectors.scheduler.budget import fit
from kvtop.collectors.scheduler.observer import ThreadObserver
from kvtop.collectors.scheduler.records import (
    LIFE_EVENT,
    RECORD_EXEC,
    RECORD_EXIT,
    RECORD_FORK,
    decode_life_events,
    decode_slice,
)
from kvtop.collectors.scheduler.waits import WAIT, ObjectType, decode_wait
from kvtop.model.events import (
    KernelState,
    OnFile,
    OnFutex,
    ThreadExit,
    ThreadInterval,
    ThreadRename,
    ThreadStart,
)
from kvtop.model.text_filter import filtered
from tests.collectors.scheduler.synthetic import ADDRESS, raw_slice, running, waiting

TID = 7
RUNNING, RUNNABLE, FUTEX = KernelState.RUNNING, KernelState.RUNNABLE, KernelState.FUTEX


def totals(intervals: Iterable[ThreadInterval]) -> dict[KernelState, float]:
    seconds = defaultdict[KernelState, float](float)
    for interval in intervals:
        seconds[interval.state] += interval.seconds
    return {state: round(total, 6) for state, total in seconds.items()}


def contending(start: float, count: int, wakers: int = 1) -> list[bytes]:
    """Return slices that each run for 0.1 ms, and wait for 0.4 ms."""
    starts = enumerate(start + 0.0005 * index for index in range(count))
    return [
        raw_slice(TID, (at, at, at + 0.0001, at + 0.0005), FUTEX, 100 + index % wakers)
        for index, at in starts
    ]


def decoded(slices: Iterable[bytes]) -> list[ThreadInterval]:
    return [interval for data in slices for interval in decode_slice(data)[0]]


def test_stolen_time_is_not_running_time() -> None:
    data = raw_slice(TID, (1, 1, 2, 3), FUTEX, cpu=0.8)

    assert totals(decoded([data])) == {RUNNING: 0.8, RUNNABLE: 0.2, FUTEX: 1}


def test_cpu_time_after_a_missed_switch_is_running_time() -> None:
    data = raw_slice(TID, (1, 1, 1.5, 2), RUNNABLE, cpu=0.9)

    assert totals(decoded([data])) == {RUNNING: 0.9, RUNNABLE: 0.1}


def test_the_time_since_the_last_tick_is_running_time() -> None:
    data = raw_slice(TID, (1, 1, 1.05, 1.05), FUTEX, cpu=0.046)

    assert totals(decoded([data])) == {RUNNING: 0.05}


def test_what_was_listed_is_not_reported_again() -> None:
    observer, sums = ThreadObserver(1), [(KernelState.DISK, 0.25)]
    in_progress = raw_slice(TID, (1, 1, 2, 2), FUTEX, short_waits=sums)
    complete = raw_slice(TID, (1, 1, 3, 5), FUTEX, short_waits=sums)

    first = observer.observe(ThreadRecords(listed=[("main", in_progress)]), 2)
    second = observer.observe(ThreadRecords([complete]), 5)

    assert totals(first.intervals) == {KernelState.DISK: 0.25, RUNNING: 0.75}
    assert totals(second.intervals) == {RUNNING: 1, FUTEX: 2}


def test_a_listing_that_is_out_of_date_is_ignored() -> None:
    slices = [running(TID, 1, 3), waiting(TID, 3, 4, FUTEX)]

    seen = ThreadObserver(1).observe(ThreadRecords(slices, [("main", running(TID, 1, 5))]), 5)

    assert totals(seen.intervals) == {RUNNING: 2, FUTEX: 1}


def test_a_listed_thread_is_announced_once_and_when_it_is_renamed() -> None:
    observer = ThreadObserver(1)

    events = [
        observer.observe(ThreadRecords(listed=[(name, running(TID, 1, now))]), now).life_events
        for now, name in enumerate("aab", 2)
    ]

    assert events == [(ThreadStart(1, TID, TID, "a"),), (), (ThreadRename(4, TID, TID, "b"),)]


def test_an_argument_that_was_cut_off_is_left_out() -> None:
    data = (
        LIFE_EVENT.pack(RECORD_EXEC, TID, TID, 0, 0, b"psql", 0, 0)
        + b"psql\0postgres://anna:hunter2"
    )

    assert decode_life_events(data) == (ThreadRename(0, TID, TID, "psql", "psql"),)


@pytest.mark.live
def test_after_the_burst_the_same_time_is_reported_in_fewer_intervals() -> None:
    observer = ThreadObserver(0)

    first, *_, last = (
        observer.observe(ThreadRecords(contending(second, 1000)), second + 1).intervals
        for second in range(30)
    )

    assert len(first) == 2000
    assert len(last) <= limits.INTERVALS_PER_SECOND * 1.1
    assert totals(last) == totals(first)


def test_sums_keep_their_lock_and_waker() -> None:
    sums = fit([decoded(contending(1, 1000, wakers=2))], limit=6)

    waits = {(interval.waits_on, interval.waker) for interval in sums if interval.state is FUTEX}
    assert waits == {(OnFutex(ADDRESS), 100), (OnFutex(ADDRESS), 101)}


def test_too_many_wakers_are_dropped_before_the_lock() -> None:
    sums = fit([decoded(contending(1, 1000, wakers=500))], limit=6)

    assert len(sums) <= 6
    assert totals(interval for interval in sums if interval.waits_on) == {FUTEX: 0.4}
    assert max(interval.seconds for interval in sums if interval.waker) == pytest.approx(0.0008)


def test_a_long_wait_among_short_ones_stays_exact() -> None:
    stall = waiting(TID, 1.5, 2, KernelState.DISK)

    sums = fit([decoded([*contending(1, 1000), stall, *contending(2, 1000)])], limit=20)

    assert [interval for interval in sums if interval.state is KernelState.DISK] == decoded([stall])


def test_a_slow_sync_stays_exact_however_small_the_limit() -> None:
    sync = waiting(TID, 1.5, 1.55, KernelState.SYNC)

    sums = fit([decoded([*contending(1, 1000), sync, *contending(1.55, 1000)])], limit=1)

    assert [wait for wait in sums if wait.state is KernelState.SYNC] == decoded([sync])


def test_no_sum_covers_a_pause() -> None:
    sums = fit([decoded([*contending(1, 100), *contending(1.06, 100)])], limit=1)

    assert {(interval.start, interval.end) for interval in sums} == {(1, 1.05), (1.06, 1.11)}


def settings_after(records: ThreadRecords, quiet_threads: int = 0) -> TracerSettings:
    observer, settings = ThreadObserver(1), TracerSettings()
    observer.observe(records, 2)
    observer.adjust(settings, quiet_threads)
    return settings


def test_many_threads_are_listed_in_turns() -> None:
    tids = range(1, 10 * limits.THREADS_PER_READING)
    listed = [("idle", waiting(tid, 1, 2, FUTEX)) for tid in tids]

    assert settings_after(ThreadRecords(listed=listed)).turns == 10


def test_quiet_threads_do_not_delay_the_turns_of_the_others() -> None:
    quiet = 20 * limits.QUIET_THREADS_PER_READING
    listed = [("idle", waiting(tid, 1, 2, FUTEX)) for tid in range(1, quiet + 2)]

    settings = settings_after(ThreadRecords(listed=listed), quiet)

    assert (settings.turns, settings.quiet_turns) == (1, 20)


def test_the_kernel_sums_sooner_when_the_burst_is_used_up() -> None:
    few, many = (settings_after(ThreadRecords(contending(1, count))) for count in (10, 1000))

    assert many.intervals_per_doubling < few.intervals_per_doubling / 10


def test_a_fork_storm_uses_up_the_burst() -> None:
    forks = [LIFE_EVENT.pack(RECORD_FORK, 1, 2, 1, 0, b"sh", 0, 0)] * limits.BURST_OF_LIFE_EVENTS

    settings = settings_after(ThreadRecords(life_events=forks))

    assert settings.life_events == limits.LIFE_EVENTS_PER_SECOND


def test_an_exit_is_not_prolonged_by_the_next_owner_of_the_tid() -> None:
    exited = LIFE_EVENT.pack(RECORD_EXIT, TID, TID, 0, 2 * 10**9, b"launcher", 0, 0)
    executed = LIFE_EVENT.pack(RECORD_EXEC, TID, TID, 0, 3 * 10**9, b"shop", 0, 0) + b"./shop\0"
    records = ThreadRecords([running(TID, 3, 4)], life_events=[exited, executed])

    assert ThreadExit(2, TID, TID, 0) in ThreadObserver(1).observe(records, 4).life_events


def test_the_name_of_a_file_is_redacted() -> None:
    file = ObjectType.FILE, 0, b"dump?token=hunter2"
    _, waits_on, _ = decode_wait(WAIT.pack(0, Sleep.IO, FileKind.REGULAR, 0, 0, 0, 0, *file))

    assert filtered(waits_on) == OnFile("dump?token=***")
