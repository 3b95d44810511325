"""Without root, perf samples only user space, and the kernel's share comes from /proc."""

from __future__ import annotations

from kvtop.analysis.functions.tables import listed_functions
from kvtop.analysis.profiles import profile_of
from kvtop.model.events import ON_CPU, CommandExit, RuntimeSampleBatch, StackSample
from kvtop.model.profile.frames import UNSAMPLED_KERNEL
from kvtop.model.profile.ring import ALL_SAMPLES, SampleFilter
from tests.analysis.profiles import python
from tests.diagnosis.scenario import PID, RUNNING, SECONDS, Scenario

KERNEL = UNSAMPLED_KERNEL.symbol


def shares(scenario: Scenario, samples: SampleFilter = ALL_SAMPLES) -> dict[str, int]:
    profile = profile_of(scenario.state, samples)
    rows = listed_functions(profile.table, profile.counts)
    return {row.symbol: round(100 * row.self_share) for row in rows}


def mostly_in_kernel() -> Scenario:
    return Scenario().process(RUNNING, cpu=1.0, kernel=0.6)


def test_shares_are_of_all_cpu_time() -> None:
    scenario = mostly_in_kernel().user_samples(900, "parse shop").user_samples(300, "reply shop")

    assert shares(scenario) == {KERNEL: 60, "parse": 30, "reply": 10}


def test_the_number_of_samples_stays_true() -> None:
    assert profile_of(mostly_in_kernel().user_samples(1200, "parse shop").state).total == 1200


def test_nothing_is_added_if_the_kernel_is_sampled() -> None:
    assert shares(mostly_in_kernel().cpu_samples(3000, "parse shop")) == {"parse": 100}


def test_the_share_is_that_of_the_shown_time() -> None:
    scenario = mostly_in_kernel().extend(SECONDS, RUNNING, cpu=1.0, kernel=0.2)
    scenario.user_samples(3000, "parse shop")

    assert shares(scenario, SampleFilter(SECONDS + 0.5))[KERNEL] == 20


def test_a_thread_whose_samples_explain_its_cpu_time_gets_none() -> None:
    scenario = Scenario().process(RUNNING, RUNNING, cpu=1.0, kernel=0.9)
    scenario.user_samples(3000, "parse shop").user_samples(300, "reply shop", tid=PID + 1)

    assert shares(scenario, SampleFilter(tids=frozenset([PID]))) == {"parse": 100}
    assert shares(scenario, SampleFilter(tids=frozenset([PID + 1]))) == {KERNEL: 90, "reply": 10}


def test_a_command_without_readings_has_the_share_of_its_exit() -> None:
    scenario = Scenario(1).user_samples(100, "parse shop")
    scenario.event(CommandExit(1.0, 0.0, 0, user_seconds=0.2, system_seconds=0.6, cpus=2))

    assert shares(scenario) == {KERNEL: 75, "parse": 25}


def test_a_runtime_sampler_tells_which_functions_are_in_the_kernel() -> None:
    scenario = mostly_in_kernel().user_samples(1200, "_PyEval_EvalFrameDefault python3.13")
    table = scenario.state.table
    parse, read = (table.stack_id([table.intern(python(name))]) for name in ("parse", "read"))
    stacks = [parse, parse, read, read, read] * (2 * SECONDS)
    samples = (StackSample(n / 10, PID, PID, "shop", ON_CPU, 1, s) for n, s in enumerate(stacks))
    scenario.event(RuntimeSampleBatch(tuple(samples)))

    assert shares(scenario) == {"read": 60, "parse": 40}


def test_threads_too_brief_for_a_users_perf_are_profiled_by_the_runtimes_sampler() -> None:
    scenario = mostly_in_kernel().user_samples(2, "accept shop")
    table = scenario.state.table
    stack = table.stack_id([table.intern(python("handle"))])
    samples = (
        StackSample(n / 10, PID, PID + n, "shop", ON_CPU, 10**8, stack) for n in range(1, 99)
    )
    scenario.event(RuntimeSampleBatch(tuple(samples)))

    assert shares(scenario) == {"handle": 100}


def test_the_diagnosis_quotes_the_share_of_the_kernel() -> None:
    diagnosis = mostly_in_kernel().user_samples(1200, "parse shop").diagnose()

    assert [finding.headline for finding in diagnosis.findings][:1] == [
        "The kernel (sudo shows where) uses 60% of CPU time"
    ]
