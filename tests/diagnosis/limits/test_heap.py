"""A JVM whose heap is full."""

from __future__ import annotations

import pytest

from kvtop.model.events import HeapActivity, KernelState
from tests.diagnosis.checked import matches
from tests.diagnosis.scenario import RUNNING, Scenario, with_share
from tests.diagnosis.served import light_server, serve
from tests.factories.observed import InState, WaitingFor


def jvm(used: int = 99, collections: int = 11, pause_seconds: float = 0.9) -> Scenario:
    """Return a JVM whose collector is busy. ``used`` is in percent, and the others per second."""
    heap = HeapActivity(used, 100, collections, pause_seconds)
    return with_share(0.9, "gc_collect_main libpython3.13", heap=heap)


@pytest.mark.parametrize(("used", "expected"), [(81, True), (79, False)])
def test_a_full_heap_stays_nearly_full(used: int, expected: bool) -> None:
    assert matches(jvm(used=used), "heap-full") is expected


@pytest.mark.parametrize(("seconds", "expected"), [(0.31, True), (0.29, False)])
def test_a_full_heap_costs_much_of_the_time(seconds: float, expected: bool) -> None:
    assert matches(jvm(pause_seconds=seconds), "heap-full") is expected


def test_short_pauses_of_a_full_heap_count_if_slow_requests_wait_for_them() -> None:
    waiting = WaitingFor("GC Thread#0", InState(KernelState.RUNNING, 0.08))
    assert matches(serve(jvm(pause_seconds=0.08), waiting, fast=99), "heap-full")


def test_collections_that_the_program_asks_for_do_not_show_a_full_heap() -> None:
    heap = HeapActivity(99, 100, 11, 0.9, lacks_space=False)
    assert not matches(Scenario().process(RUNNING, heap=heap), "heap-full")


def test_a_heap_without_full_collections_may_be_full_of_garbage() -> None:
    assert jvm(collections=0).rule_ids == ["garbage-collection"]


def assert_only_the_full_heap_has_advice(scenario: Scenario) -> None:
    heap, collection = scenario.diagnose().findings
    assert (heap.rule_id, collection.rule_id) == ("heap-full", "garbage-collection")
    assert heap.recommendation and not collection.recommendation


def test_a_full_heap_comes_before_the_garbage_collection_that_it_causes() -> None:
    assert_only_the_full_heap_has_advice(jvm())


def test_a_heap_that_one_collection_has_emptied_is_not_full() -> None:
    scenario = jvm().extend(1, RUNNING, cpu=1.0, heap=HeapActivity(20, 100, 1, 0.9))
    assert not matches(scenario, "heap-full")


def test_a_full_heap_comes_before_the_requests_that_wait_for_the_collector() -> None:
    server = light_server(heap=HeapActivity(99, 100, 11, 0.9))
    waiting = WaitingFor("GC Thread#0", InState(KernelState.RUNNING, 0.25))
    assert_only_the_full_heap_has_advice(serve(server, waiting, fast=99))
