"""Memory that grows."""

from __future__ import annotations

from collections.abc import Callable
from math import exp

import pytest
from msgspec.structs import replace

from kvtop.diagnosis.model import Finding, Kind
from kvtop.diagnosis.searches.memory import rise_of_memory
from kvtop.model.events import (
    ContainerGrowth,
    KernelState,
    MemoryLimit,
    ObjectGrowth,
    TargetsChanged,
    TypeGrowth,
)
from kvtop.model.profile.frames import Frame
from tests.diagnosis.checked import MB, finding_of, matches, sleeper, snapshot_of
from tests.diagnosis.scenario import (
    PID,
    RUNNING,
    SECONDS,
    SLEEPING,
    SLOW_CLIENTS,
    Scenario,
    blocked,
    cpu_bound,
)
from tests.diagnosis.stacks import app

LEAK = {"rss": 20 * MB}
SESSIONS = ContainerGrowth("SESSIONS", False, "dict", 90_000, None, 15_000, "Session", 19 * MB)


def with_megabytes(size_at: Callable[[int], float]) -> Scenario:
    scenario = Scenario()
    for second in range(SECONDS):
        scenario.process(SLEEPING, rss=round(MB * size_at(second)), since=second, until=second + 1)
    return scenario


def leak_of(scenario: Scenario) -> Finding:
    finding = finding_of(scenario, "memory-growth")
    assert finding is not None
    return finding


def test_memory_growth_reports_the_rate_and_the_size() -> None:
    finding = sleeper(rss=10 * MB, growth=LEAK).first
    assert finding.sentences.startswith(
        "Memory grows by 20 MB/s. Private memory has reached 610 MB"
    )


def test_the_headroom_is_stated_and_not_extrapolated() -> None:
    scenario = sleeper(growth=LEAK, headroom=4000 * MB, nearest_limit=MemoryLimit.CGROUP)
    assert leak_of(scenario).sentences == (
        "Memory grows by 20 MB/s. "
        "Private memory has reached 610 MB, and 4 GB of its cgroup's limit is left."
    )


def test_temporary_spikes_do_not_change_the_rate() -> None:
    scenario = with_megabytes(lambda second: 20 * second + (40 if second % 5 == 4 else 0))
    assert leak_of(scenario).headline == "Memory grows by 20 MB/s"


def test_growth_is_found_below_a_buffer_that_most_readings_include() -> None:
    scenario = Scenario(12)
    for second in range(12):
        kept, buffer = 6 * MB * (second + 1), 80 * MB * bool(second % 5)
        scenario.process(
            SLEEPING, rss=kept + buffer, lowest_rss=kept, since=second, until=second + 1
        )

    assert matches(scenario, "memory-growth")


@pytest.mark.parametrize(
    "size_at",
    [
        lambda second: 30 * min(second, 23),
        lambda second: 900 * (1 - exp(-second / 10)),
        lambda second: 100 + 40 * (second % 7),
        lambda second: 100 + 30 * ((second + 26) % 28),
        lambda second: 100 if second < 12 else 900,
        lambda second: 100 + 400 * (second > 5) + 400 * (second > 20),
        lambda second: 100 + 200 * min(second // 6, 3),
    ],
    ids=[
        "warm-up that ends",
        "warm-up that slows",
        "sawtooth",
        "one long tooth",
        "one step",
        "two steps",
        "steps that end",
    ],
)
def test_growth_that_is_not_steady_is_no_leak(size_at: Callable[[int], float]) -> None:
    assert not matches(with_megabytes(size_at), "memory-growth")


@pytest.mark.parametrize("offset", [1, 3, 5, 7])
def test_growth_in_steps_is_a_leak_at_its_mean_rate(offset: int) -> None:
    scenario = with_megabytes(lambda second: 100 + 58 * ((second + offset) // 10))
    assert leak_of(scenario).headline == "Memory grows by 6 MB/s"


@pytest.mark.parametrize(("seconds", "expected"), [(26, True), (25, False)])
def test_slow_growth_must_last_longer(seconds: int, expected: bool) -> None:
    assert matches(sleeper(seconds, growth={"rss": 2 * MB}), "memory-growth") is expected


def test_fast_growth_is_reported_in_a_large_heap_too() -> None:
    assert matches(sleeper(12, rss=4000 * MB, growth=LEAK), "memory-growth")


@pytest.mark.parametrize(("seconds", "expected"), [(26, True), (25, False)])
def test_a_short_command_may_build_its_data(seconds: int, expected: bool) -> None:
    scenario = sleeper(seconds, growth=LEAK).event(TargetsChanged(float(seconds), ()))
    assert matches(scenario, "memory-growth") is expected


def test_growth_comes_before_the_hot_function_of_a_job() -> None:
    scenario = cpu_bound(growth=LEAK).cpu_samples(600, app("main"), app("build_csv", 11))
    assert scenario.rule_ids == ["memory-growth", "cpu-hotspot"]


def counted(*containers: ContainerGrowth, small_objects: float = 0.0) -> Scenario:
    types = TypeGrowth("str", 9000), TypeGrowth("Order", 3000)
    census = ObjectGrowth(9.0, PID, small_objects, types, containers)
    return sleeper(growth=LEAK, headroom=4000 * MB).event(census)


def test_slow_growth_needs_no_more_time_if_the_objects_are_counted() -> None:
    census = ObjectGrowth(9.0, PID, 0.0, (), (replace(SESSIONS, bytes_per_second=500_000),))
    scenario = sleeper(growth={"rss": 500_000}).event(census)

    assert leak_of(scenario).headline.startswith("Session objects grow")


def test_a_type_that_grows_with_a_cache_of_plain_values_is_named() -> None:
    cache = replace(SESSIONS, item_type="str", per_second=3100)

    assert leak_of(counted(cache)).headline.startswith("Order objects grow by about 3,100 a second")


def test_the_container_that_explains_the_growth_is_the_headline() -> None:
    headline = "Session objects grow by 15,000 a second, in the dict SESSIONS"
    assert leak_of(counted(SESSIONS)).headline == headline


def test_a_container_that_gains_little_leaves_the_headline_to_the_objects() -> None:
    scenario = counted(replace(SESSIONS, bytes_per_second=MB), small_objects=19 * MB)
    assert leak_of(scenario).headline == "Order objects grow by about 3,000 a second"
    assert "the dict SESSIONS gains 15,000 entries a second" in leak_of(scenario).detail


def test_a_container_of_entries_that_look_small_is_named_if_nothing_explains_the_growth() -> None:
    cache = ContainerGrowth("metrics", False, "deque", 600, 4096, 47, "float", 16_000)
    figures = ContainerGrowth("Gcf.figs", False, "dict", 41, None, 2.7, "Manager", 1000)

    finding = leak_of(counted(cache, figures, small_objects=4 * MB))

    assert finding.headline.endswith("20 MB/s, and the dict Gcf.figs gains 2.7 entries a second")
    assert "Another 16 MB/s is not in these objects" in finding.detail
    assert "metrics" not in finding.text
    assert "Gcf.figs" not in finding.recommendation


def test_growth_that_the_objects_do_not_explain_is_left_over() -> None:
    assert (
        "Another 16 MB/s is not in these objects" in leak_of(counted(small_objects=4 * MB)).detail
    )


@pytest.mark.parametrize(
    ("max_length", "megabytes", "is_leak"),
    [(10**6, 19, False), (10**9, 19, True), (10**6, 2, True)],
    ids=["fills up", "outgrows the memory", "beside a leak"],
)
def test_a_cache_with_a_limit_is_no_leak(max_length: int, megabytes: int, is_leak: bool) -> None:
    cache = replace(SESSIONS, max_length=max_length, bytes_per_second=megabytes * MB)
    assert matches(counted(cache), "memory-growth") is is_leak


@pytest.mark.parametrize(("heap", "kind"), [(19, "malloc's heap"), (1, "anonymous mappings")])
def test_the_kind_of_memory_that_grows_is_named(heap: int, kind: str) -> None:
    scenario = sleeper(malloc_heap=MB, growth=LEAK | {"malloc_heap": heap * MB})
    assert f"growth is in {kind}" in leak_of(scenario).detail


@pytest.mark.parametrize(("frame", "tool"), [("main shop", "heaptrack"), (app("main"), "memray")])
def test_the_advice_is_the_tool_of_the_language(frame: Frame | str, tool: str) -> None:
    assert tool in leak_of(sleeper(growth=LEAK).cpu_samples(9, frame)).recommendation


@pytest.mark.parametrize(("seconds", "expected"), [(560, True), (400, False)])
def test_slow_growth_is_a_finding_once_it_has_outlasted_a_warm_up(
    seconds: int, expected: bool
) -> None:
    scenario = sleeper(seconds, rss=10 * MB, growth={"rss": 100_000})

    assert ("memory-growth" in scenario.rule_ids) is expected


@pytest.mark.parametrize(("initial_mb", "expected"), [(135, True), (145, False)])
def test_memory_growth_must_be_large_relative_to_the_heap(initial_mb: int, expected: bool) -> None:
    assert (
        matches(sleeper(rss=initial_mb * MB, growth={"rss": 2 * MB}), "memory-growth") is expected
    )


def test_slow_growth_is_reported_in_a_large_heap_if_a_container_explains_it() -> None:
    census = ObjectGrowth(9.0, PID, 0.0, (), (replace(SESSIONS, bytes_per_second=2 * MB),))
    assert matches(sleeper(rss=900 * MB, growth={"rss": 2 * MB}).event(census), "memory-growth")


@pytest.mark.parametrize(("seconds", "expected"), [(11, True), (10, False)])
def test_memory_growth_must_outlast_the_warm_up(seconds: int, expected: bool) -> None:
    assert matches(sleeper(seconds, growth={"rss": 20 * MB}), "memory-growth") is expected


def test_a_growing_jvm_is_not_reported() -> None:
    assert not matches(
        sleeper(growth={"rss": 20 * MB}).cpu_samples(9, "run libjvm.so"), "memory-growth"
    )


def test_what_makes_clients_wait_outranks_memory_growth() -> None:
    scenario = blocked(KernelState.SLEEP, **SLOW_CLIENTS, growth={"rss": 20 * MB})
    findings = scenario.process(RUNNING, cpu=0.5, pid=9).diagnose().findings
    assert [finding.kind for finding in findings] == [Kind.SLEEP, Kind.MEMORY]


def test_memory_that_rose_is_stated_with_its_first_and_last_size() -> None:
    scenario = with_megabytes(lambda second: 100 if second < 12 else 900)
    assert rise_of_memory(snapshot_of(scenario)) == "Memory rose from 100 MB to 900 MB in 29 s."


def test_a_rise_that_has_ended_names_no_container() -> None:
    scenario = with_megabytes(lambda second: 30 + 5 * min(second, 18))
    scenario.event(ObjectGrowth(9.0, PID, 0.0, (), (SESSIONS,)))
    assert rise_of_memory(snapshot_of(scenario)) == "Memory rose from 30 MB to 120 MB in 29 s."


def test_a_rise_names_the_process_and_the_container_that_grew() -> None:
    scenario = sleeper().process(SLEEPING, pid=9, label="worker", growth={"rss": 0.8 * MB})
    scenario.event(ObjectGrowth(9.0, 9, 0.0, (), (SESSIONS,)))

    sentence = rise_of_memory(snapshot_of(scenario))

    assert sentence.startswith("The memory of worker rose from 11 MB to 34 MB")
    assert sentence.endswith("Meanwhile, the dict SESSIONS gained 15,000 entries a second.")


@pytest.mark.parametrize(
    "size_at",
    [
        lambda second: 20 if second < 2 else 300,
        lambda second: 100 + 40 * (second % 7),
        lambda second: 10 + 0.3 * second,
        lambda second: 4000 + 5 * second,
    ],
    ids=["start", "sawtooth", "few bytes", "small share"],
)
def test_memory_that_did_not_clearly_rise_is_left_out(size_at: Callable[[int], float]) -> None:
    assert rise_of_memory(snapshot_of(with_megabytes(size_at))) == ""


def test_a_few_plain_objects_beside_large_buffers_are_not_mentioned() -> None:
    census = ObjectGrowth(9.0, PID, 8.0, (TypeGrowth("int", 0.25),), ())

    detail = leak_of(sleeper(growth=LEAK).event(census)).detail

    assert detail.endswith("610 MB. 20 MB/s is in large buffers or native memory.")
