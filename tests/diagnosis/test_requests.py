"""Findings about requests that were measured in the kernel."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.analysis.requests.routes import served_traffic
from kvtop.analysis.requests.slow_route import SlowRoute, Statistic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.wording.phrases import UNPARSED_DETAIL
from kvtop.model.events import (
    ON_CPU,
    REQUEST_TRACER,
    WALL_CLOCK,
    CollectorStatus,
    Health,
    HeapActivity,
    Hop,
    KernelState,
    RouteStats,
    RuntimeSampleBatch,
    ServedRequests,
    StackSample,
    ThreadState,
    UpstreamBatch,
)
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.util.histogram import Histogram
from tests.diagnosis.checked import snapshot_of
from tests.diagnosis.scenario import (
    CALLS_UPSTREAM,
    IN_EPOLL,
    PID,
    RUNNING,
    SCOPE,
    SERVER,
    SLOW_CLIENTS,
    Scenario,
    async_server,
    blocked,
    cpu_bound,
    proxy,
)
from tests.diagnosis.served import SLOW_ROUTE, light_server, route, serve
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
from tests.factories.observed import (
    OTHER_THREAD,
    Calling,
    InState,
    Part,
    Queued,
    WaitingFor,
    observed,
)

COMPUTING = InState(KernelState.RUNNING, 0.06)
PHP, DATABASE = Hop("php-fpm", 41, SLOW_ROUTE), Hop("mariadbd", 88, "SELECT ?")
REMOTE = Hop("10.0.0.5:80", 0)


def slow_route(scenario: Scenario) -> SlowRoute:
    route = snapshot_of(scenario).slow_route
    assert route is not None
    return route


def reason_of(scenario: Scenario) -> Reason:
    reason = slow_route(scenario).reason
    assert reason is not None
    return reason


def samples(
    scenario: Scenario, event: str, offsets: list[float], *frames: Frame, pid: int = PID
) -> tuple[StackSample, ...]:
    """Return samples at these offsets within every second."""
    table = scenario.state.table
    stack = table.stack_id([table.intern(frame) for frame in frames])
    times = (second + offset for second in range(scenario.seconds) for offset in offsets)
    return tuple(StackSample(time, pid, pid, "shop", event, 1, stack) for time in times)


def indexing() -> Scenario:
    """Return a light server that runs one function at the start of every second."""
    scenario = light_server()
    during = samples(scenario, ON_CPU, [0.005, 0.015], app("rebuild_index", 9))
    return scenario.event(RuntimeSampleBatch(during))


def test_the_tail_is_blamed_on_what_ran_then_and_not_on_the_hottest_function() -> None:
    scenario = serve(light_server(), COMPUTING, fast=99)
    during = samples(scenario, ON_CPU, [0.01, 0.03], app("handle", 2), app("rebuild_index", 9))
    otherwise = samples(scenario, ON_CPU, [0.1 * n for n in range(1, 9)], app("render", 4))
    scenario.event(RuntimeSampleBatch(tuple(sorted(during + otherwise))))

    function = slow_route(scenario).function

    assert function is not None and (function.symbol, function.line) == ("rebuild_index", 9)


def test_the_headline_has_the_share_of_the_function_that_it_names() -> None:
    scenario = serve(light_server(), COMPUTING, fast=99)
    most = samples(scenario, ON_CPU, [0.01, 0.02, 0.03], app("rebuild_index", 9))
    rest = samples(scenario, ON_CPU, [0.04], app("render", 4))
    scenario.event(RuntimeSampleBatch(tuple(sorted(most + rest))))

    assert "75% in rebuild_index" in scenario.first.headline


def test_work_that_is_only_a_part_of_the_cpu_time_does_not_stand_for_all_of_it() -> None:
    scenario = serve(light_server(), Calling(DATABASE, InState(KernelState.RUNNING, 0.25)))
    sorting, other = (
        samples(scenario, "cpu-clock", [at], make_frame(name, "mariadbd"), pid=DATABASE.pid)
        for at, name in [(0.1, "filesort"), (0.2, "send_result")]
    )
    scenario.event(UpstreamBatch(tuple(sorted(sorting + other))))

    assert "on CPU (at least 50% sorting rows)" in scenario.first.text


def test_a_chain_ends_with_what_the_last_server_does() -> None:
    scenario = serve(
        light_server(), Calling(PHP, Calling(DATABASE, InState(KernelState.RUNNING, 0.25)))
    )
    sorting = samples(
        scenario, "cpu-clock", [0.1], make_frame("filesort", "mariadbd"), pid=DATABASE.pid
    )
    scenario.event(UpstreamBatch(sorting))

    slow, work = slow_route(scenario), reason_of(scenario).native

    assert (slow.name, slow.row.hops) == (SLOW_ROUTE, (PHP, DATABASE))
    assert work is not None and work.description == "sorting rows"


def test_a_wait_for_the_collector_is_not_blamed_on_where_a_thread_was_stopped() -> None:
    scenario = serve(light_server(), WaitingFor("GC Thread#0", COMPUTING), fast=99)
    stopped = samples(scenario, WALL_CLOCK, [0.01, 0.03], app("render", 4))
    assert "render" not in scenario.event(RuntimeSampleBatch(stopped)).first.text


def test_a_wait_for_a_collector_thread_is_garbage_collection() -> None:
    waiting = WaitingFor("GC Thread#0", COMPUTING)
    assert reason_of(serve(light_server(), waiting, fast=99)).is_garbage_collection


def test_a_full_heap_comes_before_the_finding_about_requests_that_wait_for_the_collector() -> None:
    server = light_server(heap=HeapActivity(99, 100, 11, 0.9))
    serve(server, WaitingFor("GC Thread#0", COMPUTING), fast=99)
    assert server.rule_ids == ["heap-full", "garbage-collection"]


def test_a_safepoint_alone_is_not_called_garbage_collection() -> None:
    waiting = WaitingFor("VM Thread", COMPUTING)
    assert not reason_of(serve(light_server(), waiting, fast=99)).is_garbage_collection


def test_a_stop_at_a_safepoint_is_not_called_a_lock() -> None:
    scenario = serve(light_server(), WaitingFor("VM Thread", COMPUTING), fast=99)

    [finding] = scenario.diagnose().findings

    assert "waiting for a JVM safepoint" in finding.headline


def test_the_route_that_holds_up_others_is_named_instead_of_its_victims() -> None:
    scenario = serve(indexing(), COMPUTING, fast=99)
    queued = [
        Queued(SLOW_ROUTE, InState(KernelState.RUNNING, 0.05)),
        InState(KernelState.RUNNING, 0.001),
    ]
    for second in range(1, scenario.seconds):
        for _ in range(3):
            scenario.event(observed("GET /", queued, second + 0.01, time=second + 1))

    slow = slow_route(scenario)

    assert (slow.name, slow.delays_others) == (SLOW_ROUTE, True)


def test_requests_without_any_response_are_reported_with_their_age() -> None:
    scenario = light_server()
    stuck = observed(SLOW_ROUTE, [InState(KernelState.FUTEX, 11.0)], 19.0, is_unanswered=True)
    waiting = RouteStats(SLOW_ROUTE, (), 0.0, unanswered_seconds=(11.0, 9.0))
    scenario.event(stuck)
    scenario.event(ServedRequests(30.0, 1.0, 1.0, (waiting,)))

    latency = slow_route(scenario).latency

    assert (latency.statistic, latency.seconds) == (Statistic.UNANSWERED, 11)


@pytest.mark.parametrize(("seconds", "expected"), [(0.022, True), (0.018, False)])
def test_a_tail_begins_at_twenty_milliseconds(seconds: float, expected: bool) -> None:
    scenario = serve(indexing(), InState(KernelState.RUNNING, seconds), fast=99)
    assert [finding.route for finding in scenario.diagnose().findings] == (
        [SLOW_ROUTE] if expected else []
    )


@pytest.mark.parametrize(("median", "expected"), [(0.011, True), (0.013, False)])
def test_a_tail_is_five_times_the_median(median: float, expected: bool) -> None:
    scenario = serve(indexing(), COMPUTING, fast=19, fast_seconds=median)
    assert [finding.route for finding in scenario.diagnose().findings] == (
        [SLOW_ROUTE] if expected else []
    )


@pytest.mark.parametrize(("median", "expected"), [(0.005, True), (0.007, False)])
def test_a_tail_with_little_of_all_latency_is_ten_times_the_median(
    median: float, expected: bool
) -> None:
    scenario = serve(indexing(), COMPUTING, fast=99, fast_seconds=median)
    assert [finding.route for finding in scenario.diagnose().findings] == (
        [SLOW_ROUTE] if expected else []
    )


@pytest.mark.parametrize(("fast", "expected"), [(190, True), (210, False)])
def test_slow_requests_must_shape_the_p99(fast: int, expected: bool) -> None:
    assert serve(light_server(), COMPUTING, fast=fast).matches("slow-requests") is expected


@pytest.mark.parametrize(("median", "expected"), [(0.0005, True), (0.0007, False)])
def test_a_rare_stall_counts_at_a_hundred_times_the_median(median: float, expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=20_000, fast_seconds=median)
    assert scenario.matches("slow-requests") is expected


@pytest.mark.parametrize(("fast", "expected"), [(30, True), (35, False)])
def test_run_queue_delay_must_affect_more_requests(fast: int, expected: bool) -> None:
    scenario = serve(light_server(), InState(KernelState.RUNNABLE, 0.06), fast=fast)
    assert scenario.matches("slow-requests") is expected


@pytest.mark.parametrize(("slow_in", "expected"), [([5, 9], True), ([5], False)])
def test_one_hiccup_is_not_a_problem(slow_in: list[int], expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=50, slow_in=slow_in, slow_per_second=20)
    assert scenario.matches("slow-requests") is expected


def test_a_route_whose_slow_requests_always_overlap_is_no_hiccup() -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        routes = route("GET /", 0.002, 50), route(SLOW_ROUTE, 0.3, 20)
        for began in (0.0, 0.25, 0.5, 0.75):
            waiting = [InState(KernelState.DISK, 0.3)]
            scenario.event(observed(SLOW_ROUTE, waiting, second - 1 + began, time=second))
        scenario.event(ServedRequests(second, 1.0, 1.0, routes))

    assert scenario.matches("slow-requests")


@pytest.mark.parametrize(("count", "expected"), [(4, True), (3, False)])
def test_a_few_slow_requests_are_not_a_problem(count: int, expected: bool) -> None:
    scenario = serve(light_server(), COMPUTING, fast=2, slow_in=range(1, count + 1))
    assert scenario.matches("slow-requests") is expected


@pytest.mark.parametrize(("seconds", "expected"), [(1.0, True), (0.9, False)])
def test_a_single_stall_counts_from_one_second(seconds: float, expected: bool) -> None:
    scenario = serve(light_server(), InState(KernelState.DISK, seconds), fast=99, slow_in=[5])
    assert scenario.matches("slow-requests") is expected


def test_a_specific_rule_explains_the_slow_route() -> None:
    scenario = Scenario().process({KernelState.PEER: 14, KernelState.EVENTS: 6}, **SERVER)
    scenario.wall_samples(700, *EVENT_LOOP, app("handle", 8), app("charge_card", 4))
    serve(scenario.wall_samples(300, *EVENT_LOOP, SELECT), InState(KernelState.PEER, 0.7))

    assert scenario.rule_ids == ["event-loop-blocked"]
    assert SLOW_ROUTE in scenario.first.headline


def test_the_hottest_function_is_not_blamed_while_requests_wait_elsewhere() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.95, **SERVER).cpu_samples(900, "parse shop")
    assert scenario.rule_ids == ["cpu-hotspot"]

    serve(scenario, Calling(REMOTE, seconds=0.4))

    assert scenario.rule_ids == ["slow-endpoint"]


def test_measured_latencies_replace_the_estimate_from_polls() -> None:
    scenario = light_server(**SLOW_CLIENTS)
    assert scenario.rule_ids

    assert serve(scenario, fast=100).rule_ids == []


def test_a_healthy_server_is_summarized_by_its_rate_and_latency() -> None:
    assert serve(light_server(), fast=100).headline == "Serving 100 req/s: p50 2 ms, p99 2 ms"


def test_a_summary_says_so_if_it_knows_only_a_part_of_the_requests() -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 0.25, (route("GET /", 0.002, 100),)))

    assert scenario.headline == (
        "Serving an estimated 400 req/s: p50 2 ms, p99 2 ms (traced 25% of the time)"
    )


def test_an_ordinary_slow_route_is_a_summary_with_its_outline_and_no_warning() -> None:
    scenario = serve(
        light_server(), InState(KernelState.RUNNING, 0.08), Calling(REMOTE, seconds=0.04)
    )
    for step in range(10):
        during = samples(scenario, ON_CPU, [0.004 + 0.008 * step], app("show"), app(f"step_{step}"))
        scenario.event(RuntimeSampleBatch(during))

    diagnosis = scenario.diagnose()

    assert not diagnosis.findings and diagnosis.summary is not None
    assert diagnosis.summary.headline.endswith("No single part stands out")
    assert SLOW_ROUTE in diagnosis.summary.outline[0].text
    assert REMOTE.server in diagnosis.summary.outline[-1].text


def test_a_route_without_samples_is_not_said_to_be_spread_out() -> None:
    assert "No single part" not in serve(light_server(), COMPUTING).summary.headline


def test_long_polls_are_not_slow_requests() -> None:
    scenario = light_server()
    routes = route("GET /", 0.002, 5), route("GET /events", 25.0, 20, is_long_poll=True)
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 1.0, routes))

    assert scenario.summary.headline.endswith("p99 2 ms")


@pytest.mark.parametrize(("multiplexed", "is_problem"), [((), False), (("port 443",), True)])
def test_measured_long_polls_explain_the_waits_that_socket_polls_see(
    multiplexed: tuple[str, ...], is_problem: bool
) -> None:
    scenario = Scenario().process(IN_EPOLL, packets_received=9, **SLOW_CLIENTS)
    routes = route("GET /", 0.002, 5), route("GET /events", 0.4, 2, is_long_poll=True)
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 1.0, routes, multiplexed))

    assert bool(scenario.rule_ids) == is_problem


def active_share(scenario: Scenario, pid: int = PID) -> float:
    active = scenario.diagnose().breakdown.active
    return sum(piece.seconds for piece in active if piece.pid == pid) / scenario.seconds


def test_polls_add_no_wait_to_a_loop_whose_traced_requests_are_fast() -> None:
    assert active_share(serve(proxy(), fast=100)) == 0


def test_a_loop_waits_for_as_long_as_its_traced_requests_do() -> None:
    scenario = serve(proxy(), Calling(REMOTE, seconds=0.3))

    assert active_share(scenario) == pytest.approx(0.3, rel=0.05)


def test_a_traced_call_is_a_wait_for_a_response_even_if_no_poll_saw_it() -> None:
    scenario = serve(light_server(packets_received=5), Calling(REMOTE, seconds=0.5))

    states = {piece.state for piece in scenario.diagnose().breakdown.active}

    assert states == {ThreadState.ON_CPU, ThreadState.UPSTREAM}


def test_a_worker_does_not_wait_for_the_traced_requests_of_another() -> None:
    scenario = proxy().process(IN_EPOLL, pid=9, packets_received=5, **SLOW_CLIENTS)

    assert active_share(serve(scenario, Calling(REMOTE, seconds=0.3)), pid=9) == 0


@pytest.mark.parametrize("listener", [SERVER, {"has_unix_listener": True}])
def test_a_server_is_not_called_idle_if_its_requests_cannot_be_traced(
    listener: dict[str, Any],
) -> None:
    reason = "Requests are not measured: measuring needs root."
    scenario = Scenario().process(IN_EPOLL, **listener)
    scenario.event(
        CollectorStatus(0.0, REQUEST_TRACER, Health.UNAVAILABLE, reason, "run kvtop with sudo")
    )

    assert scenario.summary.rule_id == "requests-unknown"
    assert scenario.summary.recommendation == "run kvtop with sudo"


def test_a_server_with_multiplexed_requests_is_not_called_idle() -> None:
    scenario = Scenario().process(IN_EPOLL, **SERVER)
    scenario.event(ServedRequests(30.0, 1.0, 1.0, multiplexed=("port 80 (HTTP/2)",)))

    assert scenario.summary.detail == "Requests on port 80 (HTTP/2) are multiplexed."


def test_a_server_is_idle_if_it_was_traced_and_got_no_requests() -> None:
    assert serve(Scenario().process(IN_EPOLL, **SERVER)).summary.rule_id == "idle"


def test_a_server_is_no_longer_called_idle_once_its_first_requests_show() -> None:
    scenario = serve(Scenario().process(IN_EPOLL, **SERVER))
    updater = new_diagnosis_updater(scenario.state)
    before = updater.diagnosis(SCOPE)
    scenario.event(ServedRequests(30.5, 0.5, 1.0, (route("GET /", 0.002, 5),)))

    after = updater.diagnosis(SCOPE)

    assert after.breakdown is before.breakdown, "the rules have not run again"
    assert after.summary is not None
    assert after.summary.headline.startswith("Serving")


@pytest.mark.parametrize(("cpu", "expected"), [(0.11, True), (0.09, False)])
def test_the_cpu_time_of_a_light_server_does_not_explain_waits(cpu: float, expected: bool) -> None:
    scenario = Scenario().process(RUNNING, cpu=cpu, **SERVER).cpu_samples(900, "parse shop")
    serve(scenario, InState(KernelState.RUNNING, 0.4), fast=99, slow_in=[5], slow_per_second=50)

    assert ("cpu-hotspot" in scenario.rule_ids) is expected


def test_one_burst_in_the_run_queue_is_not_blamed_on_the_hottest_function() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.2, **SERVER).cpu_samples(900, "parse shop")
    serve(scenario, InState(KernelState.RUNNABLE, 0.4), fast=99, slow_in=[5], slow_per_second=50)

    assert scenario.rule_ids == []


def test_a_wait_for_an_idle_thread_is_no_warning_if_the_protocol_is_unknown() -> None:
    wait = WaitingFor("publisher", InState(KernelState.EVENTS, 0.4))
    scenario = light_server().waits(0.39, KernelState.MUTEX, app("deliver", 4))
    serve(scenario, wait, name="port 5672")

    assert scenario.rule_ids == []
    assert scenario.headline.startswith("Replies take") and UNPARSED_DETAIL in scenario.text


def test_the_rate_beside_a_port_that_is_not_measurable_is_not_the_servers() -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        served = ServedRequests(second, 1.0, 1.0, (route("GET /metrics", 0.001, 1),))
        scenario.event(replace(served, multiplexed=("port 443 (TLS)",)))

    expected = "Some requests on port 443 (TLS) are not measurable. At least 1 req/s"
    assert scenario.headline.startswith(expected)


def test_a_route_uses_no_more_cpu_time_than_its_program() -> None:
    scenario = serve(light_server(), InState(KernelState.RUNNING, 0.0002), slow_per_second=1000)
    traffic = served_traffic(scenario.state)
    assert traffic is not None

    seconds = {row.phase: row.times.mean for row in traffic.routes[0].table.rows}

    assert seconds == pytest.approx({Phase.WORKING: 50e-6, Phase.QUEUED: 150e-6}, rel=0.05)


def test_the_hottest_function_does_not_explain_a_routes_run_queue_delay() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.5, **SERVER).cpu_samples(900, "parse shop")

    assert serve(scenario, InState(KernelState.RUNNABLE, 0.4)).rule_ids == ["slow-endpoint"]


def test_the_stacks_of_tasks_explain_a_tail_in_which_no_thread_works() -> None:
    scenario = async_server().tasks(14, AIOHTTP, app("handle", 8), asyncio_call("sleep"))
    serve(scenario, InState(KernelState.EVENTS, 0.3), fast=99)

    assert scenario.first.function is not None and scenario.first.function.symbol == "handle"
    assert SLOW_ROUTE in scenario.first.headline


def test_the_waits_of_goroutines_fill_a_gap_in_typical_requests() -> None:
    fetching = "runtime.goexit", "main.fetch", "net/http.(*Client).Do", "runtime.gopark"
    scenario = async_server(**CALLS_UPSTREAM).tasks(3, *fetching)
    serve(scenario, InState(KernelState.EVENTS, 0.3))

    assert scenario.first.headline.startswith(SLOW_ROUTE)
    assert "main.fetch" in scenario.first.headline


def test_a_slow_median_is_reported_although_the_route_to_blame_is_mostly_quick() -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        mixed = Histogram()
        mixed.add(0.005, 33)
        mixed.add(0.3, 27)
        routes = RouteStats(SLOW_ROUTE, tuple(mixed.buckets.items()), 0.3), route("GET /", 0.1, 40)
        for name, seconds in (SLOW_ROUTE, 0.3), ("GET /", 0.1):
            parts = [InState(KernelState.SLEEP, seconds)]
            scenario.event(observed(name, parts, second - 1.0 + seconds, time=second))
        scenario.event(ServedRequests(second, 1.0, 1.0, routes))

    assert scenario.matches("slow-requests")


POLLING = package("next_connection", "server/loop.py"), SELECT


def held_by_idle_thread(scenario: Scenario, *stack: Frame) -> Scenario:
    """Let every request wait for another thread, which is idle in this stack."""
    serve(scenario, WaitingFor("shop", InState(KernelState.EVENTS, 0.5)))
    idle = (
        sample._replace(tid=OTHER_THREAD) for sample in samples(scenario, WALL_CLOCK, [0.2], *stack)
    )
    return scenario.event(RuntimeSampleBatch(tuple(idle)))


def test_an_idle_thread_that_holds_up_requests_is_named_by_its_function() -> None:
    assert "next_connection" in held_by_idle_thread(light_server(), *POLLING).first.headline


def test_an_idle_thread_in_the_standard_library_alone_is_not_named() -> None:
    scenario = held_by_idle_thread(light_server(), stdlib("Queue.get", "queue.py"))
    assert slow_route(scenario).function is None


def test_compiled_handlers_that_share_a_wait_for_another_thread_are_all_named() -> None:
    scenario = Scenario().process({KernelState.FUTEX: 20}, cpu=0.05, **SERVER)
    serve(scenario, WaitingFor("shop", InState(KernelState.SLEEP, 0.5)))
    for count, handler in ((500, "Store::put"), (400, "Store::get")):
        scenario.off_cpu_samples(count, "main shop", f"{handler} shop", "sem_wait libc.so.6")

    assert "Store::put" in scenario.text and "Store::get" in scenario.text


def test_the_stack_of_an_event_loop_does_not_explain_its_own_timers() -> None:
    scenario = serve(light_server(), InState(KernelState.EVENTS, 0.5))
    scenario.event(RuntimeSampleBatch(samples(scenario, WALL_CLOCK, [0.2], *POLLING)))
    assert slow_route(scenario).function is None


@pytest.mark.parametrize("backlog", [0, 5])
def test_a_caller_of_the_programs_own_server_is_neither_the_cause_nor_a_worker(
    backlog: int,
) -> None:
    caller = blocked(KernelState.PEER, SOCKET_READ, polls=5, polls_with_backlog=backlog)
    finding = held_by_idle_thread(caller, *POLLING).first
    assert "next_connection" in finding.headline and "worker" not in finding.detail


QUERY = Hop("10.0.0.5:5432", 0, "SELECT * FROM author WHERE id = ?")


@pytest.mark.parametrize("fast", [0, 500], ids=["alone", "beside a fast route"])
def test_repeated_queries_are_counted_per_request_of_their_route(fast: int) -> None:
    scenario = blocked(KernelState.PEER, SOCKET_READ, **SERVER)
    serve(scenario, *[Calling(QUERY, seconds=0.004)] * 30, fast=fast, slow_per_second=8)

    assert scenario.rule_ids == ["n-plus-one"]
    assert f'30 × "{QUERY.request}"' in scenario.text


def test_a_route_under_the_threshold_is_explained_but_is_no_problem() -> None:
    diagnosis = serve(light_server(), Calling(QUERY, seconds=0.036), slow_per_second=20).diagnose()

    assert not diagnosis.findings
    assert diagnosis.summary is not None and QUERY.request in diagnosis.summary.text


@pytest.mark.parametrize(("size", "expected"), [(1_010_000, True), (990_000, False)])
def test_a_large_result_explains_the_cpu_time_that_follows_it(size: int, expected: bool) -> None:
    scenario = Scenario().process(RUNNING, cpu=0.9, **SERVER).cpu_samples(900, "parse shop")
    serve(
        scenario,
        Calling(QUERY, seconds=0.02, response_bytes=size),
        InState(KernelState.RUNNING, 0.8),
    )

    assert scenario.headline.endswith(f"fetching 1 MB from {QUERY.server}") is expected


STATES = st.sampled_from(list(KernelState))
DOING = st.builds(InState, STATES, st.just(0.4))
WORK = DOING | st.builds(Calling, st.just(DATABASE), DOING) | st.just(Calling(QUERY, seconds=0.4))


@given(
    WORK
    | st.builds(WaitingFor, st.just("worker"), WORK)
    | st.builds(Queued, st.just("GET /"), WORK),
    STATES,
    st.sampled_from([0, 20]),
)
@settings(max_examples=settings().max_examples // 4)
def test_a_slow_route_is_reported_even_if_the_polls_saw_something_else(
    measured: Part, polled: KernelState, fast: int
) -> None:
    scenario = Scenario(seconds=12).process({polled: 20}, cpu=0.001, **SERVER)
    scenario.wall_samples(400, app("<module>"), app("sell", 4))

    shown = serve(scenario, measured, fast=fast).diagnose().shown

    assert any(finding.headline.startswith(f"{SLOW_ROUTE} takes") for finding in shown)


def test_the_wait_for_a_cpu_between_repeated_calls_does_not_hide_them() -> None:
    query = InState(KernelState.RUNNABLE, 0.002), Calling(REMOTE, seconds=0.001)

    assert serve(light_server(), *query * 30).rule_ids == ["n-plus-one"]


@pytest.mark.parametrize(
    ("slow_in", "expected"), [(range(1, 5), []), (range(1, 99, 2), ["slow-endpoint"])]
)
def test_a_shortage_of_cpus_is_a_problem_only_while_it_lasts(
    slow_in: range, expected: list[str]
) -> None:
    starved = InState(KernelState.RUNNABLE, 0.06)
    scenario = serve(light_server(), starved, fast=90, slow_in=slow_in, slow_per_second=20)
    for second in range(scenario.seconds):
        scenario.event(observed("GET /", [InState(KernelState.RUNNING, 0.002)], second + 0.5))

    assert scenario.rule_ids == expected


# Errors


def test_a_slow_route_that_fails_gets_both_findings() -> None:
    scenario = serve(indexing(), COMPUTING, errors_per_second=1)

    headlines = [finding.headline.partition(":")[0] for finding in scenario.diagnose().findings]

    assert sorted(headlines) == ["GET /orders fails", "GET /orders takes 59 ms"]


def test_the_programs_hot_function_is_not_given_as_the_cause_of_an_unexplained_route() -> None:
    server = cpu_bound(**SERVER).cpu_samples(900, app("crunch"))

    headline = serve(server, InState(KernelState.UNOBSERVED, 0.3)).first.headline

    assert "ms. crunch" in headline


def test_nothing_is_said_about_a_worker_that_was_not_traced() -> None:
    queued = Queued("GET /report", InState(KernelState.UNOBSERVED, 0.3))

    finding = serve(light_server(), queued, InState(KernelState.RUNNING, 0.01)).first

    assert "queued behind GET /report" in finding.headline
    assert "not traced" not in finding.headline + finding.detail


@pytest.mark.parametrize(("computes", "first"), [(0.15, Kind.CPU), (0.03, Kind.CPU_WAIT)])
def test_a_busy_host_does_not_displace_a_large_cause_of_a_route(
    computes: float, first: Kind
) -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.2, runnable=0.3, **SERVER)
    serve(scenario, InState(KernelState.RUNNING, computes), InState(KernelState.RUNNABLE, 0.25))
    during = samples(scenario, ON_CPU, [0.01, 0.02], app("handle", 2), app("localize", 9))
    scenario.event(RuntimeSampleBatch(tuple(during)))

    assert scenario.first.kind is first


def test_steal_time_does_not_displace_a_large_cause_of_a_route() -> None:
    scenario = Scenario(busy_cores=1.5, steal_cores=0.2)
    scenario.process(RUNNING, cpu=0.4, runnable=0.5, **SERVER)
    serve(scenario, InState(KernelState.RUNNING, 0.15), InState(KernelState.RUNNABLE, 0.25))
    during = samples(scenario, ON_CPU, [0.01, 0.02], app("handle", 2), app("localize", 9))
    scenario.event(RuntimeSampleBatch(tuple(during)))

    assert [finding.kind for finding in scenario.diagnose().findings] == [Kind.CPU, Kind.STEAL]


@pytest.mark.parametrize(
    ("computes", "shares"),
    [(0.05, ": 83% waiting for a CPU, 17% in "), (0.5, ": 67% in ")],
)
def test_a_wait_for_a_cpu_comes_before_a_smaller_cause(computes: float, shares: str) -> None:
    scenario = Scenario().process(RUNNING, cpu=0.2, runnable=0.3, **SERVER)
    serve(scenario, InState(KernelState.RUNNING, computes), InState(KernelState.RUNNABLE, 0.25))
    during = samples(scenario, ON_CPU, [0.01, 0.02], app("handle", 2), app("localize", 9))
    scenario.event(RuntimeSampleBatch(tuple(during)))

    assert shares in scenario.first.headline


@pytest.mark.parametrize("calls", [1, 20])
@pytest.mark.parametrize("other", [app("price", 8), app("stock", 12)], ids=["line", "function"])
def test_a_place_with_half_of_the_calls_does_not_get_all_their_time(
    calls: int, other: Frame
) -> None:
    scenario = serve(light_server(), *[Calling(REMOTE, seconds=0.2 / calls)] * calls)
    offsets = [0.001 + 0.002 * index for index in range(99)]
    most = samples(scenario, WALL_CLOCK, offsets[:52], app("price", 5), SOCKET_READ)
    rest = samples(scenario, WALL_CLOCK, offsets[52:], other, SOCKET_READ)

    headline = scenario.event(RuntimeSampleBatch(tuple(sorted(most + rest)))).headline

    assert ("price (shop.py:5)" in headline) is (": 53% " in headline)


def test_a_quick_route_has_its_function_in_the_headline_without_a_warning() -> None:
    scenario = serve(light_server(), InState(KernelState.RUNNING, 0.003))
    during = samples(scenario, ON_CPU, [0.001, 0.002], app("show"), app("reopen_table", 9))

    diagnosis = scenario.event(RuntimeSampleBatch(during)).diagnose()

    assert not diagnosis.findings and diagnosis.summary is not None
    assert diagnosis.summary.headline.endswith(": 100% in show → reopen_table (shop.py:9)")


def test_requests_too_quick_to_examine_get_the_function_with_the_cpu_time() -> None:
    scenario = serve(light_server(), fast=1000, fast_seconds=0.0001)

    diagnosis = scenario.cpu_samples(200, app("encode", 4)).diagnose()

    assert not diagnosis.findings and diagnosis.summary is not None
    assert diagnosis.summary.headline.endswith(". encode (shop.py:4) uses 100% of CPU time")


def test_the_rows_of_a_request_that_is_shorter_than_one_traced_wait_are_not_trusted() -> None:
    scenario = serve(light_server(), InState(KernelState.SLEEP, 0.0001))
    assert scenario.summary.outline == ()


def test_a_function_that_also_waits_has_the_share_of_its_cpu_time_marked() -> None:
    parts = InState(KernelState.RUNNING, 0.012), InState(KernelState.DISK, 0.008)
    scenario = serve(light_server(), *parts)
    computing = samples(scenario, ON_CPU, [0.002, 0.008], app("commit"))
    waiting = samples(scenario, WALL_CLOCK, [0.014, 0.018], app("commit"))
    scenario.event(RuntimeSampleBatch(tuple(sorted(computing + waiting))))
    assert scenario.summary.headline.endswith("60% on CPU in commit (shop.py:1)")
