"""Findings about requests that were measured in the kernel."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvtop.analysis.requests.evidence import MeasuredCause, Statistic
from kvtop.diagnosis.rules.cpu import CpuHotspot, UnevenLoad
from kvtop.diagnosis.rules.event_loop import EventLoopBlocked
from kvtop.diagnosis.rules.requests import SlowEndpoint
from kvtop.diagnosis.rules.summary import Idle, RequestsUnknown, Serving
from kvtop.events import (
    ON_CPU,
    REQUEST_TRACER,
    WALL_CLOCK,
    CollectorStatus,
    Health,
    Hop,
    KernelState,
    RequestTrace,
    RouteStats,
    RuntimeSampleBatch,
    ServedRequests,
    StackSample,
    ThreadState,
    UpstreamBatch,
)
from kvtop.profile.frames import Frame, make_frame
from tests.diagnosis.scenario import (
    IN_EPOLL,
    PID,
    RUNNING,
    SERVER,
    SLOW_CLIENTS,
    Scenario,
    async_server,
    blocked,
)
from tests.diagnosis.served import SLOW_ROUTE, light_server, part, route, serve, timed
from tests.diagnosis.stacks import (
    AIOHTTP,
    EVENT_LOOP,
    SELECT,
    SOCKET_READ,
    app,
    asyncio_call,
    package,
    stdlib,
)

COMPUTING = part(ThreadState.ON_CPU, 0.06)
TO_DATABASE = Hop("php-fpm", 41, SLOW_ROUTE), Hop("mariadbd", 88, "SELECT ?")


def cause_of(scenario: Scenario) -> MeasuredCause:
    evidence = scenario.first.evidence
    assert isinstance(evidence, SlowEndpoint)
    return evidence.cause


def samples(
    scenario: Scenario, event: str, offsets: list[float], *frames: Frame
) -> tuple[StackSample, ...]:
    """Return samples at these offsets within every second."""
    table = scenario.state.table
    stack = table.stack_id([table.intern(frame) for frame in frames])
    times = (second + offset for second in range(scenario.seconds) for offset in offsets)
    return tuple(StackSample(time, PID, PID, "shop", event, 1, stack) for time in times)


def test_the_tail_is_blamed_on_what_ran_then_and_not_on_the_hottest_function() -> None:
    scenario = serve(light_server(), COMPUTING, fast=99)
    during = samples(scenario, ON_CPU, [0.01, 0.03], app("handle", 2), app("rebuild_index", 9))
    otherwise = samples(scenario, ON_CPU, [0.1 * n for n in range(1, 9)], app("render", 4))
    scenario.event(RuntimeSampleBatch(tuple(sorted(during + otherwise))))

    function = cause_of(scenario).function

    assert function is not None and (function.symbol, function.line) == ("rebuild_index", 9)


def test_a_chain_ends_with_what_the_last_server_does() -> None:
    scenario = serve(light_server(), part(ThreadState.ON_CPU, 0.25, hops=TO_DATABASE))
    sorting = samples(scenario, "cpu-clock", [0.1], make_frame("filesort", "mariadbd"))
    scenario.event(UpstreamBatch(sorting))

    cause = cause_of(scenario)

    assert (cause.route, cause.hops) == (SLOW_ROUTE, TO_DATABASE)
    assert cause.work is not None and cause.work.description == "sorting rows"


def test_a_wait_for_a_collector_thread_is_garbage_collection() -> None:
    waiting = part(ThreadState.ON_CPU, 0.06, other_thread="GC Thread#0")
    assert cause_of(serve(light_server(), waiting, fast=99)).is_garbage_collection


def test_a_safepoint_alone_is_not_called_garbage_collection() -> None:
    waiting = part(ThreadState.ON_CPU, 0.06, other_thread="VM Thread")
    assert not cause_of(serve(light_server(), waiting, fast=99)).is_garbage_collection


def test_the_route_that_holds_up_others_is_named_instead_of_its_victims() -> None:
    scenario = serve(light_server(), COMPUTING, fast=99)
    queued = [part(ThreadState.ON_CPU, 0.05, queued_at="shop", behind=SLOW_ROUTE)]
    for second in range(1, scenario.seconds):
        victims = (timed("GET /", queued, second + 0.01),) * 3
        scenario.event(RequestTrace(second + 1, "shop", timed=victims, is_measured=True))

    assert cause_of(scenario).route == SLOW_ROUTE


def test_requests_without_any_response_are_reported_with_their_age() -> None:
    scenario = light_server()
    stuck = timed(SLOW_ROUTE, [part(ThreadState.LOCK, 11.0)], 19.0, is_unanswered=True)
    waiting = RouteStats(SLOW_ROUTE, (), 0.0, unanswered_seconds=(11.0, 9.0))
    scenario.event(RequestTrace(30.0, "shop", timed=(stuck,), is_measured=True))
    scenario.event(ServedRequests(30.0, 1.0, 1.0, (waiting,)))

    latency = cause_of(scenario).latency

    assert (latency.statistic, latency.seconds, latency.unanswered) == (Statistic.UNANSWERED, 11, 2)


@pytest.mark.parametrize(("seconds", "expected"), [(0.022, True), (0.018, False)])
def test_a_tail_begins_at_twenty_milliseconds(seconds: float, expected: bool) -> None:
    scenario = serve(light_server(), part(ThreadState.ON_CPU, seconds), fast=99)
    assert (scenario.rule_ids == [SlowEndpoint.id]) is expected


@pytest.mark.parametrize(("median", "expected"), [(0.011, True), (0.013, False)])
def test_a_tail_is_five_times_the_median(median: float, expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=99, fast_seconds=median)
    assert (scenario.rule_ids == [SlowEndpoint.id]) is expected


@pytest.mark.parametrize(("fast", "expected"), [(190, True), (210, False)])
def test_slow_requests_must_shape_the_p99(fast: int, expected: bool) -> None:
    assert serve(light_server(), COMPUTING, fast=fast).matches(SlowEndpoint) is expected


@pytest.mark.parametrize(("median", "expected"), [(0.0005, True), (0.0007, False)])
def test_a_rare_stall_counts_at_a_hundred_times_the_median(median: float, expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=20_000, fast_seconds=median)
    assert scenario.matches(SlowEndpoint) is expected


@pytest.mark.parametrize(("fast", "expected"), [(30, True), (35, False)])
def test_run_queue_delay_must_affect_more_requests(fast: int, expected: bool) -> None:
    scenario = serve(light_server(), part(ThreadState.RUNNABLE, 0.06), fast=fast)
    assert scenario.matches(SlowEndpoint) is expected


@pytest.mark.parametrize(("slow_in", "expected"), [([5, 9], True), ([5], False)])
def test_one_hiccup_is_not_a_problem(slow_in: list[int], expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=50, slow_in=slow_in, slow_per_second=20)
    assert scenario.matches(SlowEndpoint) is expected


@pytest.mark.parametrize(("count", "expected"), [(4, True), (3, False)])
def test_a_few_slow_requests_are_not_a_problem(count: int, expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=2, slow_in=range(1, count + 1))
    assert scenario.matches(SlowEndpoint) is expected


@pytest.mark.parametrize(("seconds", "expected"), [(1.0, True), (0.9, False)])
def test_a_single_stall_counts_from_one_second(seconds: float, expected: bool) -> None:
    scenario = serve(light_server(), part(ThreadState.DISK, seconds), fast=99, slow_in=[5])
    assert scenario.matches(SlowEndpoint) is expected


def test_a_specific_rule_leads_and_gets_the_latency_as_evidence() -> None:
    scenario = Scenario().process({KernelState.PEER: 14, KernelState.EVENTS: 6}, **SERVER)
    scenario.wall_samples(700, *EVENT_LOOP, app("handle", 8), app("charge_card", 4))
    serve(scenario.wall_samples(300, *EVENT_LOOP, SELECT), part(ThreadState.INPUT, 0.7))

    assert scenario.rule_ids == [EventLoopBlocked.id]
    assert SLOW_ROUTE in scenario.first.detail


def test_the_hottest_function_is_not_blamed_while_requests_wait_elsewhere() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.95, **SERVER).cpu_samples(900, "parse shop")
    assert scenario.rule_ids == [CpuHotspot.id]

    serve(scenario, part(ThreadState.UPSTREAM, 0.4, hops=(Hop("10.0.0.5:80", 0),)))

    assert scenario.rule_ids == [SlowEndpoint.id]


def test_uneven_load_is_not_blamed_while_requests_wait_elsewhere() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.95, **SERVER).cpu_samples(900, app("check"))
    scenario.process(RUNNING, cpu=0.1, pid=9).cpu_samples(100, app("check"), pid=9)
    assert scenario.matches(UnevenLoad)

    serve(scenario, part(ThreadState.CONNECTION, 0.4))

    assert scenario.rule_ids == [SlowEndpoint.id]


def test_measured_latencies_replace_the_estimate_from_polls() -> None:
    scenario = light_server(**SLOW_CLIENTS)
    assert scenario.rule_ids

    assert serve(scenario, fast=100).rule_ids == []


def test_a_healthy_server_is_summarized_by_its_rate_and_latency() -> None:
    evidence = serve(light_server(), fast=100).summary.evidence

    assert isinstance(evidence, Serving)
    assert (evidence.rate, evidence.p50) == (100, pytest.approx(0.002, rel=0.02))


def test_long_polls_are_not_slow_requests() -> None:
    scenario = light_server()
    routes = route("GET /", 0.002, 5), route("GET /events", 25.0, 20, is_long_poll=True)
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 1.0, routes))

    evidence = scenario.summary.evidence

    assert isinstance(evidence, Serving) and evidence.p99 == pytest.approx(0.002, rel=0.02)


def test_a_server_is_not_called_idle_if_its_requests_cannot_be_traced() -> None:
    reason = "Requests are not measured: measuring needs root; run kvtop with sudo."
    scenario = Scenario().process(IN_EPOLL, **SERVER)
    scenario.event(CollectorStatus(0.0, REQUEST_TRACER, Health.UNAVAILABLE, reason))

    assert scenario.summary.rule_id == RequestsUnknown.id
    assert scenario.summary.recommendation == "run kvtop with sudo"


def test_a_server_with_multiplexed_requests_is_not_called_idle() -> None:
    scenario = Scenario().process(IN_EPOLL, **SERVER)
    scenario.event(ServedRequests(30.0, 1.0, 1.0, multiplexed=("port 80 (HTTP/2)",)))

    assert scenario.summary.evidence == RequestsUnknown(0, multiplexed=("port 80 (HTTP/2)",))


def test_a_server_is_idle_if_it_was_traced_and_got_no_requests() -> None:
    assert serve(Scenario().process(IN_EPOLL, **SERVER)).summary.rule_id == Idle.id


@pytest.mark.parametrize(("cpu", "expected"), [(0.11, True), (0.09, False)])
def test_the_cpu_time_of_a_light_server_does_not_explain_waits(cpu: float, expected: bool) -> None:
    scenario = Scenario().process(RUNNING, cpu=cpu, **SERVER).cpu_samples(900, "parse shop")
    serve(scenario, part(ThreadState.RUNNABLE, 0.4))

    rule_ids = {evaluation.rule_id for evaluation in scenario.diagnose().evaluations}

    assert (CpuHotspot.id in rule_ids) is expected


def test_the_stacks_of_tasks_explain_a_tail_in_which_no_thread_works() -> None:
    scenario = async_server().tasks(14, AIOHTTP, app("handle", 8), asyncio_call("sleep"))
    serve(scenario, part(ThreadState.IDLE, 0.3), fast=99)

    assert scenario.first.function is not None and scenario.first.function.symbol == "handle"
    assert SLOW_ROUTE in scenario.first.detail


ACCEPTOR = PID + 1
POLLING = package("next_connection", "server/loop.py"), SELECT


def held_by_idle_thread(scenario: Scenario, *stack: Frame) -> Scenario:
    """Let every request wait for another thread, which is idle in this stack."""
    serve(scenario, replace(part(ThreadState.IDLE, 0.5, other_thread="shop"), thread=ACCEPTOR))
    idle = (
        sample._replace(tid=ACCEPTOR) for sample in samples(scenario, WALL_CLOCK, [0.2], *stack)
    )
    return scenario.event(RuntimeSampleBatch(tuple(idle)))


def test_an_idle_thread_that_holds_up_requests_is_named_by_its_function() -> None:
    assert "next_connection" in held_by_idle_thread(light_server(), *POLLING).first.headline


def test_an_idle_thread_in_the_standard_library_alone_is_not_named() -> None:
    scenario = held_by_idle_thread(light_server(), stdlib("Queue.get", "queue.py"))
    assert cause_of(scenario).function is None


def test_the_stack_of_an_event_loop_does_not_explain_its_own_timers() -> None:
    scenario = serve(light_server(), part(ThreadState.IDLE, 0.5))
    scenario.event(RuntimeSampleBatch(samples(scenario, WALL_CLOCK, [0.2], *POLLING)))
    assert cause_of(scenario).function is None


@pytest.mark.parametrize("backlog", [0, 5])
def test_a_caller_of_the_programs_own_server_is_neither_the_cause_nor_a_worker(
    backlog: int,
) -> None:
    caller = blocked(KernelState.PEER, SOCKET_READ, polls=5, polls_with_backlog=backlog)
    finding = held_by_idle_thread(caller, *POLLING).first
    assert "next_connection" in finding.headline and "worker" not in finding.detail
