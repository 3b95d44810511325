"""Waits for a worker pool in the wall-clock profile, and in a diagnosis without requests."""

from __future__ import annotations

import pytest

from kvtop.analysis.wall_profile import WaitOptions, wall_profile
from kvtop.analysis.wall_time.pool_waits import cut_stacks
from kvtop.model.events import KernelState
from kvtop.model.profile.executor_frames import RUNNING_JOB
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import StackTable
from tests.diagnosis.scenario import IN_EPOLL, PARKED, PID, RUNNING, Scenario
from tests.diagnosis.stacks import CONDITION_WAIT, app, stdlib
from tests.factories.activity import PolledThread

IN_WORKER = stdlib("_WorkItem.run", "concurrent/futures/thread.py"), app("run_query", 2)
RESULT = stdlib("Future.result", "concurrent/futures/_base.py"), CONDITION_WAIT
FACETS = app("export", 20), app("count_facets", 9), app("query", 5)
PAGE = app("export", 19), app("load_page", 12), app("query", 5)


def beside_busy_worker(states: dict[KernelState, int], worker=IN_WORKER) -> Scenario:
    thread = PolledThread(PID + 1, "shop", 1.0, 0.0, 50, tuple(RUNNING.items()))
    scenario = Scenario().process(states, cpu=0.001, more_threads=(thread,))
    return scenario.cpu_samples(1000, *worker, tid=PID + 1)


def tasks(worker=IN_WORKER) -> Scenario:
    scenario = beside_busy_worker(IN_EPOLL, worker)
    return scenario.tasks(0.8, *FACETS, RUNNING_JOB).tasks(0.2, *PAGE, RUNNING_JOB)


def thread() -> Scenario:
    scenario = beside_busy_worker(PARKED).waits(0.8, KernelState.FUTEX, *FACETS, *RESULT)
    return scenario.waits(0.199, KernelState.FUTEX, *PAGE, *RESULT)


def wall_seconds(scenario: Scenario) -> dict[str, int]:
    scenario.diagnose()
    profile = wall_profile(scenario.state, SampleFilter(), WaitOptions(), waits_only=True)
    return {
        ">".join(frame.symbol for frame in profile.table.resolved(stack)[:3]): round(count / 1e9)
        for stack, count in profile.counts.items()
    }


@pytest.mark.parametrize("program", [tasks, thread])
def test_the_wall_clock_profile_has_the_whole_stacks_that_wait_for_a_busy_pool(program) -> None:
    assert wall_seconds(program()) == {"export>count_facets>query": 24, "export>load_page>query": 6}


@pytest.mark.parametrize("program", [tasks, thread])
def test_the_headline_says_for_whom_the_pool_works(program) -> None:
    assert program().headline == (
        "run_query (shop.py:2) uses 100% of CPU time; "
        "the pool works mostly for export → count_facets (shop.py:9)"
    )


def test_the_closure_that_wraps_a_job_is_left_out_of_the_headline() -> None:
    runner, job = IN_WORKER

    assert tasks(worker=(runner, app("submit.<locals>.call"), job)).headline == tasks().headline


def test_a_busy_thread_outside_of_the_pool_works_for_nobody() -> None:
    assert "pool" not in tasks(worker=(app("reindex"),)).headline


def test_a_task_whose_job_does_nothing_is_idle() -> None:
    scenario = Scenario().process(IN_EPOLL, PARKED).tasks(1, app("next_command"), RUNNING_JOB)

    assert wall_seconds(scenario) == {}


@pytest.mark.parametrize(
    ("paths", "innermost"),
    [
        (["get facets execute submit", "get page execute submit"], ["facets", "page"]),
        (
            ["get facets execute submit", "get page execute submit", "get columns submit"],
            ["facets", "page", "columns"],
        ),
        (["get gather facets submit", "get gather page submit"], ["facets", "page"]),
        (["get facets submit", "facets submit"], ["submit", "submit"]),
    ],
    ids=["two helpers", "helpers of several depths", "shared caller", "truncated stack"],
)
def test_a_stack_is_cut_below_the_function_that_tells_it_apart(paths, innermost) -> None:
    table = StackTable()
    frames = ([*map(app, path.split()), RUNNING_JOB] for path in paths)
    stacks = [table.stack_id(list(map(table.intern, stack))) for stack in frames]

    cut = cut_stacks(table, stacks)

    kept = ([f.symbol for f in table.resolved(cut[stack]) if f != RUNNING_JOB] for stack in stacks)
    assert [symbols[-1] for symbols in kept] == innermost


def test_a_wait_on_a_cpp_future_is_named_by_the_caller_of_the_helper() -> None:
    def stack(caller: str) -> list[Frame]:
        wait = "std::__atomic_futex_unsigned_base::_M_futex_wait_until"
        own = (make_frame(name, "shop") for name in ("main", caller, "query"))
        return [*own, make_frame(wait, "libstdc++.so.6")]

    scenario = beside_busy_worker(PARKED, worker=(make_frame("scan", "shop"),))
    scenario.waits(0.8, KernelState.FUTEX, *stack("count_facets"))
    scenario.waits(0.199, KernelState.FUTEX, *stack("load_page"))

    assert "count_facets" in scenario.headline
