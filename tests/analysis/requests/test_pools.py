"""A route's time in a worker pool belongs to the functions that wait for the pool."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import served_traffic
from kvtop.model.events import KernelState, ServedRequests
from kvtop.model.events.threads import with_range
from kvtop.model.profile.executor_frames import QUEUED_JOB, RUNNING_JOB
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.tables.route_table import TableLine, shown_table
from tests.diagnosis.scenario import IN_EPOLL, RUNNING, SERVER, Scenario, rows
from tests.diagnosis.served import route, serve
from tests.diagnosis.stacks import AIOHTTP, CONDITION_WAIT, FLASK, app, package, stdlib
from tests.factories.observed import OTHER_THREAD, InState, WaitingFor, observed

ITEMS, LATENCY = "GET /items", 0.4
JOB = WaitingFor("worker", InState(KernelState.RUNNING, LATENCY))
IN_WORKER = stdlib("_WorkItem.run", "concurrent/futures/thread.py"), app("run_query", 2)
FACETS = AIOHTTP, app("items", 20), app("count_facets", 9), app("query", 5)
PAGE = AIOHTTP, app("items", 19), app("load_page", 12), app("query", 5)
AVATAR = AIOHTTP, app("avatar", 30), app("resize", 25), app("query", 5)
ANYIO = (
    package("run_in_threadpool", "starlette/concurrency.py"),
    package("run_sync", "anyio/to_thread.py"),
)


def async_server(per_second: dict[str, int], recorded_share: float = 1.0) -> Scenario:
    """Return an event loop whose requests each wait for one job, which computes in a worker."""
    scenario = Scenario().process(IN_EPOLL, RUNNING, cpu=0.4, **SERVER)
    for second in range(1, scenario.seconds + 1):
        for index, name in enumerate(per_second):
            report = observed(name, [JOB], second - 1 + index / 2, time=second)
            wait, *others = report.intervals
            parked = replace(wait, state=KernelState.EVENTS)
            since = wait.end - recorded_share * wait.seconds
            others = [with_range(other, max(since, other.start), other.end) for other in others]
            scenario.event(replace(report, intervals=(parked, *others)))
        routes = (route(name, LATENCY, count) for name, count in per_second.items())
        scenario.event(ServedRequests(second, 1.0, 1.0, tuple(routes)))
    return scenario.cpu_samples(1500, *IN_WORKER, tid=OTHER_THREAD)


def catalog(*ending: Frame) -> Scenario:
    return async_server({ITEMS: 5}).tasks(1.6, *FACETS, *ending).tasks(0.4, *PAGE, *ending)


def table_of(scenario: Scenario, name: str = ITEMS) -> list[tuple[int, str]]:
    """Return (milliseconds, text) for each line of a route's table."""

    def lines(line: TableLine) -> list[tuple[int, str]]:
        below = [each for part in line.parts for each in lines(part)]
        return [(round(100 * line.times.mean) * 10, line.texts[0]), *below]

    scenario.diagnose()
    traffic, functions = (
        served_traffic(scenario.state),
        FunctionFinder(scenario.state, SampleFilter()),
    )
    assert traffic is not None
    [table] = (each.table for each in traffic.routes if each.name == name)
    return [
        each for row in shown_table(functions.named(table), functions).rows for each in lines(row)
    ]


@pytest.mark.parametrize("ending", [(RUNNING_JOB,), ANYIO], ids=["executor", "anyio"])
def test_the_headline_names_the_function_that_awaits_most_jobs(ending: tuple[Frame, ...]) -> None:
    headline = catalog(*ending).headline

    assert "80% waiting for a worker pool in" in headline
    assert "count_facets (shop.py:9); the worker is on CPU in run_query (shop.py:2)" in headline


def test_the_table_divides_the_wait_among_the_callers_of_a_shared_helper() -> None:
    (total, title), *parts = table_of(catalog(RUNNING_JOB))

    assert (total, parts) == (
        400,
        [(320, "count_facets (shop.py:9)"), (80, "load_page (shop.py:12)")],
    )
    assert title.endswith("the worker is on CPU in run_query")


def test_with_few_samples_the_wait_keeps_its_row_but_is_not_divided() -> None:
    scenario = async_server({ITEMS: 1}).tasks(0.1, *FACETS, RUNNING_JOB)

    assert table_of(scenario) == [
        (400, "waiting for a worker pool"),
        (400, "the worker is on CPU in run_query (shop.py:2)"),
    ]


def test_the_workers_function_is_not_shown_below_one_of_several_callers() -> None:
    assert "run_query" not in "".join(rows(catalog(RUNNING_JOB).first))


def test_a_queue_is_blamed_on_the_running_jobs_and_not_on_those_that_wait_in_it() -> None:
    scenario = async_server({ITEMS: 20}).tasks(2, *FACETS, RUNNING_JOB).tasks(6, *PAGE, QUEUED_JOB)

    assert "75% queued for a worker pool behind" in scenario.headline
    assert "count_facets" in scenario.headline
    assert "load_page" not in scenario.text


def test_a_route_is_not_charged_with_the_jobs_of_another() -> None:
    scenario = async_server({ITEMS: 8, "GET /avatar": 2})
    scenario.tasks(3.2, *FACETS, RUNNING_JOB).tasks(0.8, *AVATAR, RUNNING_JOB)

    assert table_of(scenario)[0] == (400, "waiting for a worker pool in count_facets (shop.py:9)")
    assert "resize" not in str(table_of(scenario))
    assert table_of(scenario, "GET /avatar") == [
        (400, "waiting for a worker pool"),
        (400, "the worker is on CPU in run_query (shop.py:2)"),
    ]


def test_beside_a_second_route_the_wait_is_divided_among_the_callees_of_the_handler() -> None:
    scenario = async_server({ITEMS: 8, "GET /avatar": 2}).tasks(0.8, *AVATAR, QUEUED_JOB)
    scenario.tasks(1.6, *FACETS, RUNNING_JOB).tasks(1.6, *PAGE, RUNNING_JOB)

    (total, title), *parts = table_of(scenario)

    assert (total, title.partition(";")[0]) == (400, "waiting for a worker pool")
    assert sorted(parts) == [(200, "count_facets (shop.py:9)"), (200, "load_page (shop.py:12)")]
    assert dict(served_traffic(scenario.state).routes[1].time_shares) == {"waiting": 1.0}


@pytest.mark.parametrize(("tasks", "milliseconds"), [(2.0, 400), (1.5, 300), (1.0, 200)])
def test_unattributed_time_goes_to_the_pool_only_as_far_as_tasks_wait_for_it(
    tasks: float, milliseconds: int
) -> None:
    scenario = async_server({ITEMS: 5}, recorded_share=0.5).tasks(tasks, *FACETS, RUNNING_JOB)

    lines = table_of(scenario)

    assert (milliseconds, "waiting for a worker pool in query (shop.py:5)") in lines


def test_a_route_that_may_only_sleep_is_not_said_to_wait_for_the_pool() -> None:
    scenario = async_server({ITEMS: 8, "GET /nap": 2}).tasks(3.2, *FACETS, RUNNING_JOB)
    scenario.tasks(0.8, AIOHTTP, app("nap", 40), stdlib("sleep", "asyncio/tasks.py"))

    assert table_of(scenario, "GET /nap") == [(400, "not attributed")]
    assert table_of(scenario)[0][1].startswith("waiting for a worker pool")


def test_a_background_tasks_jobs_are_not_the_routes() -> None:
    scenario = catalog(RUNNING_JOB).tasks(1, app("reindex", 40), app("query", 5), RUNNING_JOB)

    assert table_of(scenario) == table_of(catalog(RUNNING_JOB))


def test_a_handler_that_a_framework_runs_in_its_pool_is_named_and_not_the_middleware() -> None:
    dispatch = package("Router.app", "starlette/routing.py"), package("app", "fastapi/routing.py")
    scenario = async_server({ITEMS: 5}).tasks(2, AIOHTTP, app("log_requests"), *dispatch, *ANYIO)

    assert scenario.headline.endswith("100% in run_query (shop.py:2)")


def test_a_threads_wait_for_a_future_is_divided_among_the_callers_too() -> None:
    result = stdlib("Future.result", "concurrent/futures/_base.py"), CONDITION_WAIT
    scenario = serve(Scenario().process({KernelState.FUTEX: 20}, **SERVER), JOB, name=ITEMS)
    scenario.waits(0.3, KernelState.FUTEX, FLASK, *FACETS[1:], *result)
    scenario.waits(0.1 - 1e-6, KernelState.FUTEX, FLASK, *PAGE[1:], *result)

    assert [text for _, text in table_of(scenario)[1:]] == [
        "count_facets (shop.py:9)",
        "load_page (shop.py:12)",
    ]
