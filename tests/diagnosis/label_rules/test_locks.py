"""Findings about threads that wait for each other."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvtop.model.events import KernelState
from kvtop.model.profile.frames import Frame
from tests.diagnosis.scenario import PID, RUNNING, Scenario, blocked
from tests.diagnosis.stacks import CONDITION_WAIT, HTTP_POST, JAVA_PARK, app, java, package, stdlib


def test_threads_that_wait_for_a_mutex_are_named_by_their_function() -> None:
    scenario = blocked(KernelState.MUTEX, threads=3)
    assert scenario.rule_ids == ["lock-contention"]
    assert scenario.first.headline == "sell (shop.py:4) waits for a lock; the holder is unknown"


def test_a_parked_java_thread_waits_for_its_lock() -> None:
    scenario = blocked(KernelState.FUTEX, java("ReentrantLock.lock"), *JAVA_PARK, threads=3)
    assert scenario.rule_ids == ["lock-contention"]
    assert "ReentrantLock.lock" in scenario.text


def test_a_wait_inside_a_pool_checkout_is_pool_exhaustion() -> None:
    checkout = package("QueuePool._do_get", "sqlalchemy/pool.py")
    assert blocked(KernelState.FUTEX, checkout, CONDITION_WAIT).rule_ids == ["pool-exhausted"]


def test_a_file_lock_names_its_holder() -> None:
    scenario = blocked(KernelState.FILE_LOCK, lock_holder="rsync (PID 12)")
    assert scenario.rule_ids == ["file-lock"]
    assert scenario.headline.endswith("held by rsync (PID 12)")


def test_a_full_queue_names_what_its_consumer_does() -> None:
    scenario = blocked(
        KernelState.FUTEX, stdlib("Queue.put", "queue.py"), CONDITION_WAIT, threads=3
    )
    scenario.process({KernelState.SYNC: 20}, pid=9).wall_samples(90, app("save", 9), pid=9)
    assert scenario.first.rule_id == "queue-full"
    assert "another thread waits for disk I/O in save" in scenario.headline


GIL_WAITS = pytest.mark.parametrize(
    ("wait", "callees"),
    [(KernelState.GIL, ()), (KernelState.GIL, (stdlib("SocketIO.write", "socket.py"),))],
    ids=["in bytecode", "after a system call"],
)


def python_threads(
    wait: KernelState = KernelState.GIL,
    callees: Sequence[Frame] = (),
    waiters: int = 2,
    cpu: float = 0.35,
) -> Scenario:
    scenario = Scenario().process(RUNNING, *[{}] * waiters, cpu=cpu)
    for tid in range(PID + 1, PID + 1 + waiters):
        scenario.waits(1.0, wait, app("<module>"), app("statistics", 4), *callees, tid=tid)
    return scenario


def all_computing(scenario: Scenario, threads: int = 3) -> Scenario:
    for tid in range(PID, PID + threads):
        scenario.cpu_samples(900, app("statistics", 4), tid=tid)
    return scenario


@GIL_WAITS
def test_a_function_that_mostly_waits_for_the_gil(
    wait: KernelState, callees: Sequence[Frame]
) -> None:
    assert python_threads(wait, callees).first.rule_id == "gil-wait"


@GIL_WAITS
def test_threads_that_wait_for_each_other_are_cpu_bound(
    wait: KernelState, callees: Sequence[Frame]
) -> None:
    scenario = all_computing(python_threads(wait, callees))
    assert scenario.headline.endswith("of CPU time; 2 threads wait for the GIL")


@pytest.mark.parametrize(("waiters", "expected"), [(2, True), (1, False)])
def test_gil_contention_needs_two_waiting_threads(waiters: int, expected: bool) -> None:
    scenario = all_computing(python_threads(waiters=waiters, cpu=0.6), threads=waiters + 1)
    assert scenario.matches("gil-contention") is expected


@pytest.mark.parametrize(("share", "expected"), [(0.11, True), (0.09, False)])
def test_gil_contention_needs_a_noticeable_wait(share: float, expected: bool) -> None:
    scenario = Scenario().process(*[{KernelState.GIL: 20}] * 2, cpu=1 - share)
    for tid in (PID, PID + 1):
        scenario.wall_samples(900, app("statistics", 4), tid=tid)
    assert all_computing(scenario, threads=2).matches("gil-contention") is expected


def test_a_sleep_inside_execute_is_a_locked_database_despite_other_rare_stacks() -> None:
    scenario = blocked(KernelState.SLEEP, package("Cursor.execute", "db/base.py"))
    scenario.wall_samples(20, app("sell", 4), HTTP_POST, app("pause", 7))
    assert scenario.first.rule_id == "sqlite-busy"
    assert "Cursor.execute" in scenario.text


def test_a_sleep_in_another_library_is_not_a_locked_database() -> None:
    assert not blocked(KernelState.SLEEP, HTTP_POST).matches("sqlite-busy")
