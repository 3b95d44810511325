"""The informational finding that says where the time goes."""

from __future__ import annotations

from typing import Any

import pytest

from kvtop.model.events import TARGETS, CollectorStatus, Health, KernelState, SourceExcerpt
from kvtop.model.profile.frames import Frame
from tests.diagnosis.scenario import IN_EPOLL, PARKED, PID, SERVER, SLEEPING, Scenario
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import (
    AIOHTTP,
    CONDITION_WAIT,
    EVENT_LOOP,
    FLASK,
    HTTP_POST,
    app,
    stdlib,
)
from tests.factories.activity import PolledThread, polled, process_activity


def function_of(scenario: Scenario) -> str | None:
    function = scenario.summary.function
    return function.symbol if function else None


def light_server(cpu: float, **fields: Any) -> Scenario:
    return Scenario().process(IN_EPOLL, cpu=cpu, **SERVER | fields)


def sleeping_poller(*callers: Frame, **fields: Any) -> Scenario:
    source = SourceExcerpt(1.0, "/srv/shop.py", ((1, "time.sleep(60)"),), ())
    return (
        Scenario()
        .process(SLEEPING, **fields)
        .wall_samples(900, *callers, app("poll"))
        .event(source)
    )


def test_a_healthy_server_is_summarized_by_its_hottest_function() -> None:
    scenario = light_server(0.2).cpu_samples(200, app("main"), app("log", 3))
    scenario.cpu_samples(400, app("main"), app("build_csv", 11))
    assert scenario.headline == "CPU 20%. build_csv (shop.py:11) uses 67% of CPU time"


@pytest.mark.parametrize(("samples", "expected"), [(20, "tidy"), (19, None)])
def test_a_function_is_named_only_from_enough_samples(samples: int, expected: str | None) -> None:
    assert function_of(light_server(0.2).cpu_samples(samples, app("tidy"))) == expected


def test_a_few_samples_do_not_show_that_no_function_stands_out() -> None:
    scenario = light_server(0.2).cpu_samples(2, app("tidy"))
    assert scenario.summary.headline == "CPU 20%"


@pytest.mark.parametrize(("samples", "expected"), [(100, "tidy"), (99, None)])
def test_a_mostly_idle_server_has_a_hot_function_only_after_many_samples(
    samples: int, expected: str | None
) -> None:
    assert function_of(light_server(0.02).cpu_samples(samples, app("tidy"))) == expected


def test_a_program_in_which_nothing_ran_says_so_and_where() -> None:
    scenario = Scenario().process(PARKED).wall_samples(90, app("convert", 18), CONDITION_WAIT)

    assert scenario.summary.headline == "Nothing ran for 30 s: main is in convert (shop.py:18)"


def test_a_stripped_program_that_only_sleeps_says_so_and_how_to_see_more() -> None:
    summary = Scenario().process({KernelState.SLEEP: 1}, cpu=0.0).summary

    assert summary.headline.endswith(": the main thread sleeps")
    assert "kvtop dump" in summary.recommendation


def test_a_program_in_which_nothing_ran_says_where_its_tasks_are() -> None:
    scenario = Scenario().process({}).waits(1.0, KernelState.EVENTS, *EVENT_LOOP)
    scenario.tasks(1, app("main", 9)).tasks(3, app("fetch", 2))

    assert scenario.summary.headline == "Nothing ran for 30 s: main is in main (shop.py:9)"
    assert scenario.summary.detail.startswith("3 tasks in fetch (shop.py:2) wait")


def test_a_healthy_program_is_summarized_by_its_longest_wait() -> None:
    scenario = (
        Scenario()
        .process({})
        .waits(0.84, KernelState.EVENTS, *EVENT_LOOP)
        .waits(0.16, KernelState.DISK, *EVENT_LOOP, app("save", 4))
    )
    assert (
        scenario.headline
        == "CPU under 1%. save (shop.py:4) waits for disk I/O; the event loop is blocked"
    )


def test_a_request_handlers_wait_is_summarized_even_if_no_client_is_seen_to_wait() -> None:
    scenario = light_server(0.0).tasks(1, AIOHTTP, app("rate"), HTTP_POST)
    assert (scenario.rule_ids, function_of(scenario)) == ([], "rate")
    assert "waits for a response" in scenario.headline


@pytest.mark.parametrize(("cpu", "expected"), [(0.004, True), (0.006, False)])
def test_a_program_is_idle_below_half_a_percent(cpu: float, expected: bool) -> None:
    assert serve(light_server(cpu)).summary.rule_id == ("idle" if expected else "busy")


@pytest.mark.parametrize(("cpu", "expected"), [(0.16, True), (0.14, False)])
def test_a_library_function_is_named_only_in_a_busy_program(cpu: float, expected: bool) -> None:
    scenario = light_server(cpu).cpu_samples(90, FLASK)
    assert function_of(scenario) == ("Flask.dispatch" if expected else None)


def test_idle_processes_do_not_dilute_a_busy_one() -> None:
    scenario = light_server(0.5)
    for pid in range(PID + 1, PID + 20):
        scenario.process(SLEEPING, pid=pid)
    assert scenario.headline == "CPU 50%"


def test_run_queue_delay_is_no_cpu_usage() -> None:
    assert light_server(0.1, runnable=0.4).summary.headline == "CPU 10%"


def test_work_without_a_hot_function_is_summarized_as_spread_out() -> None:
    scenario = light_server(0.5)
    for step in range(10):
        scenario.cpu_samples(90, app(f"step_{step}"))
    assert scenario.summary.headline == "CPU 50%. No single part stands out"


def test_a_program_that_sleeps_is_summarized_by_its_sleep() -> None:
    scenario = sleeping_poller()
    assert (scenario.rule_ids, scenario.summary.rule_id, function_of(scenario)) == (
        [],
        "sleeping",
        "poll",
    )


@pytest.mark.parametrize(("cores", "headline"), [(0.04, "CPU 4%"), (0.19, "CPU 19%")])
def test_many_threads_that_each_work_a_little_are_not_idle(cores: float, headline: str) -> None:
    scenario = Scenario().process(*[SLEEPING] * 100, cpu=cores / 100)
    for thread in range(100):
        scenario.wall_samples(20, app("poll"), tid=PID + thread)
    assert scenario.summary.headline.startswith(headline)


def test_threads_that_each_work_a_little_between_waits_are_not_idle() -> None:
    assert Scenario().process(*[IN_EPOLL] * 15, cpu=0.002).headline == "CPU 3%"


def test_the_cpu_usage_is_that_of_all_threads() -> None:
    assert Scenario().process(IN_EPOLL, IN_EPOLL, cpu=0.7, **SERVER).headline == "CPU 140%"


def test_workers_that_replace_each_other_do_not_add_up() -> None:
    scenario = light_server(0.0).process(IN_EPOLL, cpu=0.4, pid=20, label="shop(20)", until=15)
    scenario.process(IN_EPOLL, cpu=0.4, pid=21, label="shop(21)", since=15)
    assert scenario.headline == "CPU 40%"


def test_the_work_between_sleeps_is_named_if_it_has_enough_samples() -> None:
    scenario = sleeping_poller(cpu=0.2).cpu_samples(90, app("mix", 6))
    assert scenario.headline.startswith("CPU 20%. mix (shop.py:6)")


def test_a_sleep_that_a_servers_library_calls_is_not_idle_while_a_client_waits() -> None:
    scenario = sleeping_poller(HTTP_POST, polls=1, slow_clients=1)
    assert (scenario.summary.rule_id, function_of(scenario)) == ("busy", "poll")
    assert scenario.summary.headline.endswith("sleeps")


def wrapper_with_child_samples(count: int) -> Scenario:
    scenario = Scenario().process({KernelState.CHILD: 20}, child_processes_started=0.1)
    return scenario.cpu_samples(count, app("main"), app("pack"), pid=PID + 50, comm="packer")


def test_a_wrapper_is_not_idle_while_a_child_that_only_perf_saw_works() -> None:
    scenario = wrapper_with_child_samples(60)

    assert scenario.summary.rule_id == "brief-children"
    assert function_of(scenario) == "pack"


def test_a_few_samples_of_a_child_leave_a_program_idle() -> None:
    assert wrapper_with_child_samples(2).summary.rule_id == "idle"


def test_a_wrapper_whose_children_are_left_out_is_not_called_idle() -> None:
    left_out = CollectorStatus(1.0, TARGETS, Health.DEGRADED, "Child processes are left out.")

    assert wrapper_with_child_samples(0).event(left_out).summary.headline.startswith("Unknown")


def test_a_line_that_computes_and_is_rarely_found_blocked_does_not_sleep() -> None:
    scenario = Scenario().process({}, cpu=0.4).waits(0.58, KernelState.SLEEP, app("loop", 9))
    scenario.waits(0.02, KernelState.DISK, app("loop", 8), app("remember", 3))

    sleeps = [piece for piece in scenario.diagnose().breakdown.slices if piece.is_sleep]

    assert {piece.traits.function for piece in sleeps} == {app("loop", 9)}


def test_a_program_whose_waits_were_not_observed_is_not_called_idle() -> None:
    assert Scenario().process({}).summary.rule_id == "unobserved"


def test_waiting_for_the_disk_is_no_cpu_usage() -> None:
    scenario = (
        Scenario()
        .process({})
        .waits(0.9, KernelState.EVENTS, *EVENT_LOOP)
        .waits(0.1, KernelState.DISK)
    )
    assert scenario.summary.headline == "CPU under 1%"


def test_a_program_that_has_stood_still_since_its_start_up_says_where() -> None:
    scenario = Scenario().process(PARKED, cpu=0.2, runnable=0.4, until=1).process(PARKED, since=1)
    stack = app("main", 4), stdlib("Queue.get", "queue.py"), CONDITION_WAIT

    headline = scenario.waits(1.0, KernelState.FUTEX, *stack).headline

    assert headline.startswith("Nothing ran for ")
    assert headline.endswith("main is in main (shop.py:4) → queue.Queue.get")


@pytest.mark.parametrize(("samples", "has_row"), [(3, True), (2, False)])
def test_a_function_with_two_samples_has_no_row(samples: int, has_row: bool) -> None:
    scenario = light_server(0.2).cpu_samples(18, app("tidy")).cpu_samples(samples, app("stray"))
    assert ("stray" in scenario.text) is has_row


def test_cpu_usage_includes_threads_that_no_poll_has_seen() -> None:
    scenario = Scenario()
    listener = PolledThread(PID, "shop", 0.01, 0.0, 50, tuple(IN_EPOLL.items()))
    for second in range(1, scenario.seconds + 1):
        activity = process_activity(
            time=float(second), interval=1.0, label="shop", pid=PID, user_seconds=0.04
        )
        for event in polled(activity, listener):
            scenario.event(event)
    assert scenario.headline == "CPU 4%"
