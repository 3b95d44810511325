"""The history of threads: lives, the order of intervals, and bounds."""

from __future__ import annotations

from math import inf

from kvtop.model.events import (
    KernelState,
    LifeEvent,
    Precision,
    ProcessActivity,
    ThreadActivity,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
)
from kvtop.model.state.threads import ThreadHistory

PID = 7


def add_wait(history: ThreadHistory, start: float, end: float, waker: int = 0) -> None:
    state = KernelState.FUTEX, Precision.TRACED
    interval = ThreadInterval(PID, PID, start, end, end - start, *state, waker=waker)
    history.add(ThreadObservations(end, (interval,)))


def add_events(history: ThreadHistory, *events: LifeEvent) -> None:
    history.add(ThreadObservations(events[-1].time, life_events=events))


def add_reading(history: ThreadHistory, time: float, name: str) -> None:
    counters = ThreadActivity(PID, name, cpu_seconds=1.0, run_queue_seconds=0.0, timeslices=1)
    history.add_reading(ProcessActivity(time, 1.0, "shop(7)", PID, (counters,)))


def waits(history: ThreadHistory, start: float = -inf, end: float = inf) -> list[ThreadInterval]:
    return history.by_tid[PID].overlapping(Precision.TRACED, start, end)


def test_a_long_interval_is_found_behind_shorter_ones_that_start_later() -> None:
    history = ThreadHistory(60)
    add_wait(history, 0, 5)
    add_wait(history, 3, 4)
    assert [wait.end for wait in waits(history, 1, 2)] == [5]


def test_all_parts_of_a_long_wait_get_its_waker() -> None:
    history = ThreadHistory(60)
    add_wait(history, 0, 0.5)
    add_wait(history, 1, 2)
    revision = history.revision
    add_wait(history, 2, 3, waker=9)
    assert [wait.waker for wait in waits(history)] == [0, 9, 9]
    assert history.earliest_change_since(revision) == 1


def test_everything_has_changed_since_a_revision_of_a_replaced_history() -> None:
    revision = ThreadHistory(60).revision
    history = ThreadHistory(60)
    add_wait(history, 1, 2)
    assert history.earliest_change_since(revision) == -inf


def test_old_intervals_expire() -> None:
    history = ThreadHistory(10)
    for second in range(100):
        add_wait(history, second, second + 1)
    assert 10 <= len(waits(history)) <= 12


def test_the_oldest_intervals_make_room() -> None:
    history = ThreadHistory(600, max_intervals=20)
    for second in range(100):
        add_wait(history, second, second + 1)
    assert 18 <= len(waits(history)) <= 20 and waits(history)[-1].end == 100


def test_processes_that_never_end_are_bounded_and_displace_no_intervals() -> None:
    history = ThreadHistory(inf, max_threads=20)
    for second in range(100):
        add_wait(history, second, second + 1)
        add_events(history, ThreadStart(second, 100 + second, 100 + second, "worker"))
    assert 18 <= len(history.by_tid) == len(history.processes) <= 20
    assert len(waits(history)) == 100


def test_a_reused_tid_is_a_new_thread() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadStart(1, PID, 8, "old", PID), ThreadExit(2, PID, 8))
    add_events(history, ThreadStart(3, PID, 8, "new", PID))
    thread = history.by_tid[8]
    assert (thread.name, thread.start, thread.end) == ("new", 3, inf)


def test_an_exit_that_a_poll_reports_later_does_not_prolong_a_life() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadStart(1, PID, PID, "shop"), ThreadExit(2.5, PID, PID))
    add_events(history, ThreadExit(2, PID, PID, 0))
    thread = history.by_tid[PID]
    assert (history.processes[PID].end_of(thread), thread.wait_status) == (2, 0)


def test_a_reused_tid_is_a_new_thread_even_if_its_fork_was_not_seen() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadStart(1, PID, 8, "old", PID), ThreadExit(2, PID, 8))
    add_events(history, ThreadStart(30, PID, 8, "new"))
    assert (history.by_tid[8].name, history.by_tid[8].end) == ("new", inf)


def test_a_process_lives_on_after_an_exec_from_another_thread() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadStart(1, PID, PID, "launcher"), ThreadExit(2, PID, PID, 0))
    add_events(history, ThreadRename(2.001, PID, PID, "shop", "./shop"))
    add_events(history, ThreadExit(2, PID, PID))  # from a second collector
    assert (history.by_tid[PID].start, history.by_tid[PID].end) == (1, inf)


def test_an_earlier_exec_that_is_reported_later_changes_neither_name_nor_command() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadRename(2, PID, PID, "python3", "python3 shop.py"))
    add_events(history, ThreadRename(1, PID, PID, "bash", "bash start.sh"))
    thread = history.by_tid[PID]
    assert (thread.name, thread.command) == ("python3", "python3 shop.py")


def test_a_reading_with_a_cached_name_does_not_undo_a_rename() -> None:
    history = ThreadHistory(60)
    add_reading(history, 1, "bash")
    add_events(history, ThreadRename(1.5, PID, PID, "python3"))
    add_reading(history, 2, "bash")
    assert history.by_tid[PID].name == "python3"


def test_a_reading_gives_the_name_of_a_later_rename_that_nobody_reported() -> None:
    history = ThreadHistory(60)
    add_events(history, ThreadRename(1.5, PID, PID, "python3"))
    add_reading(history, 30, "worker")
    assert history.by_tid[PID].name == "worker"
