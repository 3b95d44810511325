"""The rules for garbage collection."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.context import Wait
from kvtop.diagnosis.rules.cpu import (
    CpuHotspot,
)
from kvtop.diagnosis.rules.gc import GarbageCollection, HeapFull
from kvtop.model.events import (
    HeapActivity,
    KernelState,
    ThreadState,
)
from kvtop.model.profile.frames import Frame, FrameKind
from tests.diagnosis.scenario import (
    PARKED,
    PID,
    RUNNING,
    SLOW_CLIENTS,
    Scenario,
    with_share,
)
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import (
    JAVA_PARK,
    java,
)
from tests.factories.activity import PolledThread
from tests.factories.observed import Doing, WaitingFor


def collector_thread(name: str, cpu: float) -> tuple[PolledThread]:
    return (PolledThread(99, name, cpu, 0.0, 9, ((KernelState.RUNNING, 20),)),)


def stopped_workers(worker_cpu: float, collector_cpu: float) -> Scenario:
    """Return three idle Java threads that block on a JVM mutex while the VM thread collects."""
    collector = collector_thread("VM Thread", collector_cpu)
    scenario = Scenario().process(
        *[{KernelState.MUTEX: 20}] * 3, cpu=worker_cpu, more_threads=collector, **SLOW_CLIENTS
    )
    for tid in range(PID, PID + 3):
        scenario.wall_samples(900, java("LinkedBlockingQueue.take"), *JAVA_PARK, tid=tid)
    return scenario


@pytest.mark.parametrize(("share", "expected"), [(0.31, True), (0.29, False)])
def test_the_collectors_functions_must_take_a_large_share(share: float, expected: bool) -> None:
    scenario = with_share(share, "gc_collect_main libpython3.13")
    assert scenario.first.evidence == (GarbageCollection(share) if expected else CpuHotspot())


def test_the_collector_is_known_by_its_threads_while_the_application_is_stopped() -> None:
    visit = Frame("Sessions.visit", "Sessions.java", FrameKind.MANAGED, "Sessions.java", 11)
    scenario = Scenario().process(PARKED, more_threads=collector_thread("GC Thread#0", 0.9))
    scenario.cpu_samples(900, "[unknown] libjvm.so", tid=99)
    scenario.wall_samples(900, java("Thread.run"), visit)
    scenario.wall_samples(900, visit, java("Unsafe.allocateUninitializedArray"))
    assert scenario.first.evidence == GarbageCollection(1.0)


def test_the_collector_explains_lock_waits() -> None:
    scenario = stopped_workers(worker_cpu=0.2, collector_cpu=0.9)
    assert scenario.first.evidence == GarbageCollection(pytest.approx(0.6))
    assert scenario.context.wait == Wait(ThreadState.ON_CPU)  # Those that wait are its victims.


@pytest.mark.parametrize(("cores", "expected"), [(0.31, True), (0.29, False)])
def test_the_collector_explains_lock_waits_only_in_a_busy_process(
    cores: float, expected: bool
) -> None:
    assert stopped_workers(0.0, collector_cpu=cores).matches(GarbageCollection) is expected


def jvm(used: int = 99, collections: int = 11, pause_seconds: float = 0.9) -> Scenario:
    """Return a JVM whose collector is busy. ``used`` is in percent, and the others per second."""
    heap = HeapActivity(used, 100, collections, pause_seconds)
    return with_share(0.9, "gc_collect_main libpython3.13", heap=heap)


@pytest.mark.parametrize(("used", "expected"), [(81, True), (79, False)])
def test_a_full_heap_stays_nearly_full(used: int, expected: bool) -> None:
    assert jvm(used=used).matches(HeapFull) is expected


@pytest.mark.parametrize(("seconds", "expected"), [(0.31, True), (0.29, False)])
def test_a_full_heap_costs_much_of_the_time(seconds: float, expected: bool) -> None:
    assert jvm(pause_seconds=seconds).matches(HeapFull) is expected


def test_short_pauses_of_a_full_heap_count_if_slow_requests_wait_for_them() -> None:
    waiting = WaitingFor("GC Thread#0", Doing(KernelState.RUNNING, 0.08))
    assert serve(jvm(pause_seconds=0.08), waiting, fast=99).matches(HeapFull)


def test_collections_that_the_program_asks_for_do_not_show_a_full_heap() -> None:
    heap = HeapActivity(99, 100, 11, 0.9, lacks_space=False)
    assert not Scenario().process(RUNNING, heap=heap).matches(HeapFull)


def test_a_heap_without_full_collections_may_be_full_of_garbage() -> None:
    assert jvm(collections=0).rule_ids == [GarbageCollection.id]


def test_a_full_heap_is_reported_instead_of_garbage_collection() -> None:
    assert jvm().rule_ids == [HeapFull.id]


def test_a_heap_that_one_collection_has_emptied_is_not_full() -> None:
    scenario = jvm().extend(1, RUNNING, cpu=1.0, heap=HeapActivity(20, 100, 1, 0.9))
    assert not scenario.matches(HeapFull)
