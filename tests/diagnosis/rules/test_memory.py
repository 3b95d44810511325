"""The rule for memory growth, and the diagnosis of events that are not time."""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import accumulate
from math import exp
from random import Random

import pytest
from msgspec.structs import replace

from kvtop.analysis.profiles import profile_of
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.profile_only import diagnose_event
from kvtop.diagnosis.rules.cpu import CpuHotspot
from kvtop.diagnosis.rules.memory import MemoryGrowth
from kvtop.diagnosis.rules.summary import EventHotspot
from kvtop.model.events import (
    ON_CPU,
    WALL_CLOCK,
    ContainerGrowth,
    KernelState,
    MemoryLimit,
    ObjectGrowth,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    TargetsChanged,
    TypeGrowth,
)
from kvtop.model.profile.frames import Frame, make_frame
from tests.diagnosis.rules.test_resources import MB, sleeper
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
MEMSET = make_frame("__memset_avx2_unaligned_erms", "libc.so.6")


def with_megabytes(size_at: Callable[[int], float]) -> Scenario:
    scenario = Scenario()
    for second in range(SECONDS):
        scenario.process(SLEEPING, rss=round(MB * size_at(second)), since=second, until=second + 1)
    return scenario


def samples(
    scenario: Scenario, event: str, times: Sequence[float], *frames: Frame
) -> tuple[StackSample, ...]:
    table = scenario.state.table
    stack = table.stack_id([table.intern(frame) for frame in frames])
    return tuple(StackSample(time, PID, PID, "shop", event, 1, stack) for time in times)


def fault_shares(scenario: Scenario) -> dict[str, float]:
    """Return the share of each innermost function in the profile of page faults."""
    profile, shares = profile_of(scenario.state), defaultdict[str, float](float)
    for stack, count in profile.counts.items():
        innermost = profile.table.frame(profile.table.frames(stack)[-1])
        shares[innermost.symbol] += count / sum(profile.counts.values())
    return shares


def test_memory_growth_reports_the_rate_and_the_size() -> None:
    evidence = sleeper(rss=10 * MB, growth=LEAK).first.evidence

    assert isinstance(evidence, MemoryGrowth)
    assert (evidence.rss, evidence.growth_per_second) == (610 * MB, 20 * MB)


def test_the_time_left_is_the_headroom_at_the_current_rate() -> None:
    scenario = sleeper(growth=LEAK, headroom=4000 * MB, nearest_limit=MemoryLimit.CGROUP)
    evidence = scenario.evidence(MemoryGrowth)

    assert evidence is not None
    assert (evidence.seconds_left, evidence.limit) == (200, MemoryLimit.CGROUP)


def test_temporary_spikes_do_not_change_the_rate() -> None:
    scenario = with_megabytes(lambda second: 20 * second + (40 if second % 5 == 4 else 0))
    evidence = scenario.evidence(MemoryGrowth)

    assert evidence is not None
    assert evidence.growth_per_second == pytest.approx(20 * MB)


def test_growth_is_found_below_a_buffer_that_most_readings_include() -> None:
    scenario = Scenario(12)
    for second in range(12):
        kept, buffer = 6 * MB * (second + 1), 80 * MB * bool(second % 5)
        scenario.process(
            SLEEPING, rss=kept + buffer, lowest_rss=kept, since=second, until=second + 1
        )

    assert scenario.matches(MemoryGrowth)


@pytest.mark.parametrize(
    "size_at",
    [
        lambda second: 30 * min(second, 23),
        lambda second: 900 * (1 - exp(-second / 10)),
        lambda second: 100 + 40 * (second % 7),
        lambda second: 100 + 30 * ((second + 26) % 28),
        lambda second: 100 if second < 12 else 900,
    ],
    ids=["warm-up that ends", "warm-up that slows", "sawtooth", "one long tooth", "one step"],
)
def test_growth_that_is_not_steady_is_no_leak(size_at: Callable[[int], float]) -> None:
    assert not with_megabytes(size_at).matches(MemoryGrowth)


@pytest.mark.parametrize(("seconds", "expected"), [(26, True), (25, False)])
def test_slow_growth_must_last_longer(seconds: int, expected: bool) -> None:
    assert sleeper(seconds, growth={"rss": 2 * MB}).matches(MemoryGrowth) is expected


def test_fast_growth_is_reported_in_a_large_heap_too() -> None:
    assert sleeper(12, rss=4000 * MB, growth=LEAK).matches(MemoryGrowth)


@pytest.mark.parametrize(("seconds", "expected"), [(26, True), (25, False)])
def test_a_short_command_may_build_its_data(seconds: int, expected: bool) -> None:
    scenario = sleeper(seconds, growth=LEAK).event(TargetsChanged(float(seconds), ()))
    assert scenario.matches(MemoryGrowth) is expected


@pytest.mark.parametrize(
    ("headroom_mb", "expected"),
    [(4000, [CpuHotspot.id, MemoryGrowth.id]), (400, [MemoryGrowth.id, CpuHotspot.id])],
)
def test_growth_leads_only_if_memory_is_about_to_run_out(
    headroom_mb: int, expected: list[str]
) -> None:
    scenario = cpu_bound(growth=LEAK, headroom=headroom_mb * MB)
    assert scenario.cpu_samples(600, app("main"), app("build_csv", 11)).rule_ids == expected


def counted(*containers: ContainerGrowth, small_objects: float = 0.0) -> Scenario:
    types = TypeGrowth("str", 9000), TypeGrowth("Order", 3000)
    census = ObjectGrowth(9.0, PID, small_objects, types, containers)
    return sleeper(growth=LEAK, headroom=4000 * MB).event(census)


def message_of(scenario: Scenario) -> Message:
    evidence = scenario.evidence(MemoryGrowth)
    assert evidence is not None
    return evidence.message()


def test_the_container_that_explains_the_growth_is_the_headline() -> None:
    headline = "Session objects grow by 15,000 a second, in the dict SESSIONS"
    assert message_of(counted(SESSIONS)).headline == headline


def test_a_long_headline_keeps_the_name_of_the_container() -> None:
    long = replace(SESSIONS, name="SpecValidator.iter_errors", item_type="CachedIterable")
    headline = "SpecValidator.iter_errors grows by 15,000 entries a second"
    assert message_of(counted(long)).headline == headline


def test_a_container_that_gains_little_is_not_named() -> None:
    scenario = counted(replace(SESSIONS, bytes_per_second=MB), small_objects=19 * MB)
    assert message_of(scenario).headline == "Order objects grow by about 3,000 a second"


def test_growth_that_the_objects_do_not_explain_is_left_over() -> None:
    assert "leave 16 MB/s unexplained" in message_of(counted(small_objects=4 * MB)).detail


@pytest.mark.parametrize(
    ("max_length", "megabytes", "is_leak"),
    [(10**6, 19, False), (10**9, 19, True), (10**6, 2, True)],
    ids=["fills up", "outgrows the memory", "beside a leak"],
)
def test_a_cache_with_a_limit_is_no_leak(max_length: int, megabytes: int, is_leak: bool) -> None:
    cache = replace(SESSIONS, max_length=max_length, bytes_per_second=megabytes * MB)
    assert counted(cache).matches(MemoryGrowth) is is_leak


@pytest.mark.parametrize(("heap", "kind"), [(19, "malloc's heap"), (1, "anonymous mappings")])
def test_the_kind_of_memory_that_grows_is_named(heap: int, kind: str) -> None:
    scenario = sleeper(malloc_heap=MB, growth=LEAK | {"malloc_heap": heap * MB})
    assert f"growth is in {kind}" in message_of(scenario).detail


@pytest.mark.parametrize(("frame", "tool"), [("main shop", "heaptrack"), (app("main"), "memray")])
def test_the_advice_is_the_tool_of_the_language(frame: Frame | str, tool: str) -> None:
    assert tool in message_of(sleeper(growth=LEAK).cpu_samples(9, frame)).recommendation


def test_a_fault_in_the_interpreter_gets_the_python_function_of_that_moment() -> None:
    scenario, seconds = sleeper(growth=LEAK), range(1, SECONDS)
    for name, offset in ("remember", 0.001), ("compute", 0.01), ("compute", 0.5):
        times = [second + offset * (-1) ** second for second in seconds]
        scenario.event(RuntimeSampleBatch(samples(scenario, ON_CPU, times, app(name))))
    far_from_any_sample = [second + 0.25 for second in seconds]
    faults = samples(scenario, "page-faults", [*seconds, *far_from_any_sample], MEMSET)
    scenario.event(SampleBatch(faults))

    assert fault_shares(scenario) == {"remember": 0.5, MEMSET.symbol: 0.5}


def python_loop(**milliseconds: float) -> Scenario:
    """Return a leaking loop of some functions. Only ``remember`` faults, and ``sleep`` waits."""
    scenario, random = sleeper(growth=LEAK), Random(1)
    names, ends = list(milliseconds), list(accumulate(milliseconds.values()))

    def moments(count: int) -> list[tuple[float, str]]:
        times = ((index + random.uniform(0.4, 0.6)) * SECONDS / count for index in range(count))
        return [(time, names[bisect(ends, 1000 * time % ends[-1])]) for time in times]

    runtime: list[StackSample] = []
    for time, name in moments(100 * SECONDS):
        for event in (WALL_CLOCK,) if name == "sleep" else (WALL_CLOCK, ON_CPU):
            runtime += samples(scenario, event, [time], app(name))
    in_remember = [time for time, name in moments(1009 * SECONDS) if name == "remember"]
    faults = samples(scenario, "page-faults", sorted(random.sample(in_remember, 50)), MEMSET)
    return scenario.event(RuntimeSampleBatch(tuple(runtime))).event(SampleBatch(faults))


@pytest.mark.parametrize("sleep", [0.0, 2.03, 10.07, 50.3])
def test_faults_of_a_brief_function_are_not_blamed_on_its_neighbor(sleep: float) -> None:
    scenario = python_loop(work=4.01, remember=0.13, sleep=sleep)
    assert fault_shares(scenario) == {MEMSET.symbol: 1.0}


def test_a_function_that_outlasts_the_sampling_interval_is_named() -> None:
    shares = fault_shares(python_loop(work=2.1, remember=20.3, sleep=40.7))
    assert shares.keys() - {MEMSET.symbol} == {"remember"}


def faulting_program() -> Scenario:
    scenario, times = cpu_bound(), [index / 10 for index in range(1, 10 * SECONDS)]
    frames = make_frame("main", "shop"), make_frame("fill", "shop"), MEMSET
    return scenario.event(SampleBatch(samples(scenario, "page-faults", times, *frames)))


def test_page_faults_are_not_taken_for_cpu_time() -> None:
    diagnosis = faulting_program().diagnose()

    assert diagnosis.findings == ()
    assert diagnosis.summary is not None
    assert diagnosis.summary.text == "fill causes 100% of page-faults"


def test_page_faults_do_not_stand_for_the_stacks_of_wall_time() -> None:
    assert all(piece.stack is None for piece in faulting_program().diagnose().breakdown.slices)


def test_a_profile_of_page_faults_speaks_of_them() -> None:
    state = faulting_program().state
    summary = diagnose_event(profile_of(state), "page-faults").summary

    assert summary is not None
    assert summary.rule_id == EventHotspot.id


@pytest.mark.parametrize(("rate", "expected"), [(1_010_000, True), (990_000, False)])
def test_memory_growth_needs_a_minimum_rate(rate: int, expected: bool) -> None:
    assert sleeper(growth={"rss": rate}).matches(MemoryGrowth) is expected


@pytest.mark.parametrize(("initial_mb", "expected"), [(135, True), (145, False)])
def test_memory_growth_must_be_large_relative_to_the_heap(initial_mb: int, expected: bool) -> None:
    assert sleeper(rss=initial_mb * MB, growth={"rss": 2 * MB}).matches(MemoryGrowth) is expected


def test_slow_growth_is_reported_in_a_large_heap_if_a_container_explains_it() -> None:
    census = ObjectGrowth(9.0, PID, 0.0, (), (replace(SESSIONS, bytes_per_second=2 * MB),))
    assert sleeper(rss=900 * MB, growth={"rss": 2 * MB}).event(census).matches(MemoryGrowth)


@pytest.mark.parametrize(("seconds", "expected"), [(11, True), (10, False)])
def test_memory_growth_must_outlast_the_warm_up(seconds: int, expected: bool) -> None:
    assert sleeper(seconds, growth={"rss": 20 * MB}).matches(MemoryGrowth) is expected


def test_a_growing_jvm_is_not_reported() -> None:
    assert (
        not sleeper(growth={"rss": 20 * MB}).cpu_samples(9, "run libjvm.so").matches(MemoryGrowth)
    )


def test_what_makes_clients_wait_outranks_memory_growth() -> None:
    scenario = blocked(KernelState.SLEEP, **SLOW_CLIENTS, growth={"rss": 20 * MB})
    findings = scenario.process(RUNNING, cpu=0.5, pid=9).diagnose().findings
    assert [finding.kind for finding in findings] == [Kind.SLEEP, Kind.MEMORY]
