"""Whether anybody waits for a program, and that healthy programs get no findings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.diagnosis.impact import AWAITED
from kvtop.diagnosis.model import Kind, Severity
from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.frames import Frame, managed_frame
from kvtop.runtimes.python.simple_queue import SIMPLE_QUEUE_GET
from tests.diagnosis.scenario import (
    CALLS_UPSTREAM,
    IN_EPOLL,
    PARKED,
    PEER,
    PID,
    READING,
    RUNNING,
    SECONDS,
    SERVER,
    SLEEPING,
    SLOW_CLIENTS,
    Scenario,
    blocked,
    stalling_server,
)
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import (
    CELERY_WORKER,
    CONDITION_WAIT,
    FLASK,
    HTTP_POST,
    JAVA_PARK,
    POOL_RESULT,
    SELECT,
    SOCKET_READ,
    app,
    asyncio_call,
    java,
    package,
    stdlib,
)
from tests.factories.activity import PolledThread


def impact_of(scenario: Scenario) -> str:
    """Return the ID of the row by which somebody waits for the program, or ""."""
    return next((row.id for row in AWAITED if scenario.matches(row.id)), "")


def slow_for(slow_seconds: int, seconds: int = SECONDS) -> Scenario:
    scenario = Scenario(seconds).process(
        IN_EPOLL, packets_received=5, **SLOW_CLIENTS, until=slow_seconds
    )
    return scenario.process(IN_EPOLL, packets_received=5, **SERVER, since=slow_seconds)


@pytest.mark.parametrize(("slow_seconds", "expected"), [(7, True), (5, False)])
def test_clients_must_wait_a_fifth_of_the_time(slow_seconds: int, expected: bool) -> None:
    assert impact_of(slow_for(slow_seconds)) == ("clients-wait" if expected else "")


@pytest.mark.parametrize(("slow_seconds", "expected"), [(3, True), (2, False)])
def test_clients_must_wait_for_three_seconds(slow_seconds: int, expected: bool) -> None:
    assert impact_of(slow_for(slow_seconds, seconds=8)) == ("clients-wait" if expected else "")


@pytest.mark.parametrize(("cpu", "expected"), [(0.31, True), (0.29, False)])
def test_a_batch_job_must_be_busy(cpu: float, expected: bool) -> None:
    scenario = Scenario().process(PARKED, cpu=cpu)
    assert impact_of(scenario) == ("job-is-busy" if expected else "")


@pytest.mark.parametrize(("polls", "expected"), [(61, True), (59, False)])
def test_a_job_queues_worker_must_be_busy_most_of_the_time(polls: int, expected: bool) -> None:
    scenario = Scenario().process({KernelState.PEER: polls, KernelState.EVENTS: 100 - polls})
    scenario.wall_samples(100 - polls, CELERY_WORKER, SELECT)
    scenario.wall_samples(polls, CELERY_WORKER, app("sell"), HTTP_POST, SOCKET_READ)
    assert impact_of(scenario) == ("job-is-busy" if expected else "")


@pytest.mark.parametrize(("cpu", "expected"), [(0.91, True), (0.89, False)])
def test_a_server_thread_must_be_saturated(cpu: float, expected: bool) -> None:
    scenario = Scenario().process(IN_EPOLL, cpu=cpu, **SERVER)
    assert impact_of(scenario) == ("saturated" if expected else "")


def test_python_threads_saturate_their_process_together() -> None:
    scenario = Scenario().process(RUNNING, RUNNING, cpu=0.5, **SERVER)
    scenario.cpu_samples(9, app("store")).cpu_samples(9, app("store"), tid=PID + 1)
    assert impact_of(scenario) == "saturated"
    assert scenario.rule_ids == ["cpu-hotspot"]


@pytest.mark.parametrize(("requests", "expected"), [(130, True), (140, False)])
def test_native_threads_saturate_their_process_only_with_costly_requests(
    requests: int, expected: bool
) -> None:
    scenario = serve(
        Scenario().process(*[RUNNING | IN_EPOLL] * 3, cpu=0.45, **SERVER), fast=requests
    )
    for tid in range(PID, PID + 3):
        scenario.cpu_samples(300, "main.report shop", tid=tid)
    assert bool(scenario.rule_ids) is expected


@pytest.mark.parametrize(("cpu", "expected"), [(0.7, True), (0.01, False)])
def test_a_worker_that_is_never_free_is_saturated_unless_it_only_relays(
    cpu: float, expected: bool
) -> None:
    scenario = Scenario().process(READING, cpu=cpu, **SERVER, packets_received=900)
    request = FLASK, app("book"), HTTP_POST
    scenario.cpu_samples(900, *request).wall_samples(900, *request, SOCKET_READ)
    assert bool(scenario.rule_ids) is expected


@pytest.mark.parametrize(("computes_in", "expected"), [("sign", True), ("render", False)])
def test_a_lock_is_saturated_if_its_holder_computes(computes_in: str, expected: bool) -> None:
    scenario = Scenario().process(*[{}] * 4, cpu=0.1, **SERVER)
    for tid in range(PID, PID + 4):
        scenario.cpu_samples(90, app(computes_in), tid=tid)
        scenario.waits(0.4, KernelState.MUTEX, FLASK, app("sign"), tid=tid)
        scenario.waits(0.6, KernelState.OTHER, FLASK, tid=tid)
    assert bool(scenario.rule_ids) is expected


def test_periodic_cpu_stalls_make_clients_wait() -> None:
    scenario = stalling_server(RUNNING, cpu=1).cpu_samples(9, "main.count shop", "memeqbody shop")
    assert scenario.first.rule_id == "cpu-hotspot"
    assert "Requests are waiting" in scenario.first.detail


def test_periodic_disk_stalls_make_clients_wait() -> None:
    scenario = stalling_server({KernelState.SYNC: 20})
    assert scenario.first.kind == Kind.DISK
    assert "Requests are waiting" in scenario.first.detail


def test_one_very_long_request_makes_clients_wait() -> None:
    scenario = blocked(KernelState.PEER, until=29, polls=1, **CALLS_UPSTREAM)
    scenario.process(PARKED, since=29, slow_latency=20.0, polls=1, **CALLS_UPSTREAM)
    assert scenario.first.kind == Kind.NETWORK
    assert "Requests are waiting" in scenario.first.detail


@pytest.mark.parametrize(("slow_seconds", "expected"), [(10, True), (9, False)])
def test_the_latency_is_stated_once_enough_slow_requests_were_seen(
    slow_seconds: int, expected: bool
) -> None:
    assert ("take about 520 ms" in slow_for(slow_seconds).first.detail) is expected


@pytest.mark.parametrize(("pausing", "expected"), [(0, True), (29, False)])
def test_tasks_that_mostly_pause_are_idle_even_if_one_always_has_a_call_in_flight(
    pausing: int, expected: bool
) -> None:
    scenario = Scenario().process(IN_EPOLL, cpu=0.02, **CALLS_UPSTREAM).tasks(1, app("main"))
    scenario.tasks(1, app("watch"), HTTP_POST).tasks(
        pausing, app("watch", 8), asyncio_call("sleep")
    )
    assert bool(scenario.rule_ids) is expected
    assert scenario.summary.rule_id == ("busy" if expected else "sleeping")


# Healthy programs


def server(polls: dict[KernelState, int], **fields: Any) -> Scenario:
    return Scenario().process(polls, **SERVER | fields)


def idle_tasks(count: int, *stack: Frame, **fields: Any) -> Scenario:
    return Scenario().process(IN_EPOLL, **fields).tasks(count, *stack)


def mostly_free_worker() -> Scenario:
    scenario = (
        Scenario()
        .process({KernelState.PEER: 8, KernelState.EVENTS: 12})
        .wall_samples(9, CELERY_WORKER, SELECT)
    )
    return scenario.wall_samples(6, CELERY_WORKER, app("sell"), HTTP_POST, SOCKET_READ)


def forked_worker() -> Scenario:
    start = stdlib("BaseProcess.run", "multiprocessing/process.py")
    receive = stdlib("_ConnectionBase.recv", "multiprocessing/connection.py")
    return Scenario().process(READING, cpu=0.05).wall_samples(9, start, app("work"), receive)


def brief_burst_of_threads() -> Scenario:
    burst = PolledThread(0, "others", 0.05, 0.0, 9, ((KernelState.PEER, 200),), 10.0)
    scenario = (
        Scenario().process(SLEEPING, until=28).process(SLEEPING, more_threads=(burst,), since=28)
    )
    return scenario.wall_samples(900, app("<module>"), app("measure", 4), tid=0)


def async_redis_worker() -> Scenario:
    call = package("Redis.execute_command", "redis/asyncio/client.py")
    command = package("Redis.blpop", "redis/asyncio/client.py")
    return idle_tasks(4, app("take"), command, call, cpu=0.02, packets_sent=4, **CALLS_UPSTREAM)


HEALTHY: dict[str, Callable[[], Scenario]] = {
    "asleep": lambda: Scenario().process(SLEEPING),
    "hardly runs": lambda: (
        Scenario()
        .process({**IN_EPOLL, KernelState.RUNNING: 1}, cpu=0.02)
        .cpu_samples(600, app("build_csv"))
    ),
    "idle thread pool": lambda: Scenario().process(PARKED, PARKED, PARKED),
    "supervisor": lambda: Scenario().process({KernelState.CHILD: 20}),
    "quiet server": lambda: server({KernelState.EVENTS: 19, KernelState.RUNNING: 1}, cpu=0.03),
    "busy server": lambda: server(
        {KernelState.EVENTS: 14, KernelState.RUNNING: 6}, cpu=0.3, polls_with_backlog=3
    ),
    "worker in an event loop": lambda: Scenario().process(IN_EPOLL, **CALLS_UPSTREAM),
    "occasional calls": lambda: (
        Scenario()
        .process(IN_EPOLL, until=28)
        .process(IN_EPOLL, since=28, packets_sent=2, **CALLS_UPSTREAM)
    ),
    "few system calls": lambda: Scenario().process(SLEEPING, io_calls=900, io_total_bytes=900),
    "few new threads": lambda: Scenario().process(SLEEPING, threads_started=5),
    "brief burst of threads": brief_burst_of_threads,
    "sleeps between rounds": lambda: blocked(KernelState.SLEEP),
    "sleeps on a saturated host": lambda: blocked(
        KernelState.SLEEP, app("pause", 7), cpu=0.1, runnable=0.25
    ),
    "little work on a saturated host": lambda: (
        Scenario()
        .process({KernelState.EVENTS: 13, KernelState.RUNNING: 7}, cpu=0.1, runnable=0.25)
        .cpu_samples(9, app("tick"))
    ),
    "redis worker": lambda: blocked(
        KernelState.PEER, package("StrictRedis.brpop", "redis/client.py")
    ),
    "scheduler": lambda: blocked(KernelState.SLEEP, stdlib("scheduler.run", "sched.py")),
    "queue consumer": lambda: blocked(KernelState.FUTEX, stdlib("Queue.get", "queue.py")),
    "SimpleQueue consumer": lambda: blocked(
        KernelState.FUTEX, managed_frame(*SIMPLE_QUEUE_GET[:3])
    ),
    "Java queue consumer": lambda: blocked(
        KernelState.FUTEX, java("LinkedBlockingQueue.take"), *JAVA_PARK
    ),
    "Java sleep": lambda: blocked(KernelState.SLEEP, replace(JAVA_PARK[1], symbol="Thread.sleep")),
    "awaits its process pool": lambda: blocked(KernelState.FUTEX, POOL_RESULT),
    "process pool worker": lambda: blocked(
        KernelState.FUTEX, stdlib("SimpleQueue.get", "queues.py"), CONDITION_WAIT
    ),
    "forked worker": forked_worker,
    "idle celery worker": lambda: (
        Scenario()
        .process(IN_EPOLL, packets_sent=1, **CALLS_UPSTREAM)
        .wall_samples(9, CELERY_WORKER)
    ),
    "mostly free celery worker": mostly_free_worker,
    "wrote one log line": lambda: Scenario().process(IN_EPOLL, cpu=0.001, **CALLS_UPSTREAM),
    "serves long polls": lambda: stalling_server(IN_EPOLL),
    "polls for jobs until a timeout": lambda: blocked(
        KernelState.PEER, HTTP_POST, cpu=0, unresponsive_server=PEER
    ),
    "producer task": lambda: idle_tasks(1, app("make_ids"), asyncio_call("Queue.put")),
    "tasks at a semaphore": lambda: idle_tasks(4, app("work"), asyncio_call("Semaphore.acquire")),
    "supervisor task": lambda: idle_tasks(1, app("supervise"), asyncio_call("Process.wait")),
    "tasks that follow streams": lambda: idle_tasks(
        5, app("follow"), asyncio_call("StreamReader.readline"), bytes_received=90, cpu=0.02
    ),
    "tasks that wait for jobs": async_redis_worker,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_program_gets_a_summary_and_no_findings(name: str) -> None:
    diagnosis = HEALTHY[name]().diagnose()
    assert (diagnosis.findings, diagnosis.pending) == ((), "")
    assert diagnosis.summary is not None and diagnosis.summary.severity is Severity.INFO


def test_a_task_that_gathers_idle_workers_waits_for_no_response() -> None:
    active = async_redis_worker().tasks(1, app("main")).diagnose().breakdown.active
    assert not any(piece.seconds for piece in active if piece.state is ThreadState.UPSTREAM)
