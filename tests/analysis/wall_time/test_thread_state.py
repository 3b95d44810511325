"""Tests classifying a system call as a costly wait or idle time, by its stack and process."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.stack_traits import StackTraits, inspect_stack
from kvtop.analysis.wall_time.thread_state import thread_state
from kvtop.model.events import KernelState, OnFutex, ThreadState, WaitObject
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.languages.language import CONDITION_WAITS, LOCK_WAITS, SOCKET_WAITS
from tests.analysis.profiles import python
from tests.factories.activity import process_activity

IN_PYTHON = StackTraits(
    function=python("checkout"), origin=CodeOrigin.APPLICATION, is_managed=True, hides_builtins=True
)
AT_SLEEP = replace(IN_PYTHON, blocks_in=(KernelState.SLEEP,))


def classify(
    channel: KernelState,
    stack: StackTraits,
    cpu_share: float = 0.0,
    waits_on: WaitObject | None = None,
    **counters: Any,
) -> ThreadState:
    """Classify the only thread of a process that was measured for one second."""
    thread = ThreadTotals(tid=7, cpu_seconds=cpu_share, seconds=1.0)
    interval = process_activity(1.0, 1.0, "shop", 7, **counters)
    process = ProcessTotals("shop", 7, 1.0, {thread.tid: thread}, [interval])
    return thread_state(channel, stack, process, thread, waits_on)


@pytest.mark.parametrize(
    "channel", [KernelState.PEER, KernelState.SLEEP, KernelState.FUTEX, KernelState.POLL]
)
def test_a_worker_without_a_job_is_idle(channel: KernelState) -> None:
    worker = replace(IN_PYTHON, awaits_work=True, in_library=True, blocks_in=SOCKET_WAITS)
    assert classify(channel, worker) is ThreadState.IDLE


@pytest.mark.parametrize(
    ("origin", "expected"),
    [(CodeOrigin.APPLICATION, ThreadState.UPSTREAM), (CodeOrigin.LIBRARY, ThreadState.IDLE)],
)
def test_a_servers_socket_read_is_a_wait_only_below_application_code(
    origin: CodeOrigin, expected: ThreadState
) -> None:
    assert classify(KernelState.PEER, replace(IN_PYTHON, origin=origin), polls=5) is expected


@pytest.mark.parametrize(("polls", "expected"), [(0, ThreadState.UPSTREAM), (5, ThreadState.IDLE)])
def test_a_stripped_program_waits_for_its_response_unless_it_is_a_server(
    polls: int, expected: ThreadState
) -> None:
    stripped = inspect_stack([], lambda frame: "")
    assert classify(KernelState.PEER, stripped, polls=polls) is expected


@pytest.mark.parametrize("channel", CONDITION_WAITS)
def test_python_code_in_condition_wait_is_idle(channel: KernelState) -> None:
    assert classify(channel, replace(IN_PYTHON, blocks_in=CONDITION_WAITS)) is ThreadState.IDLE


@pytest.mark.parametrize("channel", LOCK_WAITS)
def test_python_code_on_a_futex_of_its_own_waits_for_a_lock(channel: KernelState) -> None:
    assert classify(channel, IN_PYTHON, waits_on=OnFutex(64)) is ThreadState.LOCK


@pytest.mark.parametrize(
    ("cpu_share", "expected"), [(0.31, ThreadState.SLEEP), (0.29, ThreadState.IDLE)]
)
def test_a_sleep_delays_only_a_busy_thread(cpu_share: float, expected: ThreadState) -> None:
    assert classify(KernelState.SLEEP, AT_SLEEP, cpu_share) is expected


def test_a_sleep_inside_an_event_loop_always_delays_work() -> None:
    assert classify(KernelState.SLEEP, replace(AT_SLEEP, in_event_loop=True)) is ThreadState.SLEEP


@pytest.mark.parametrize(
    ("child_cores", "expected"), [(0.06, ThreadState.CHILD), (0.04, ThreadState.IDLE)]
)
def test_a_parent_waits_only_for_children_that_work(
    child_cores: float, expected: ThreadState
) -> None:
    state = classify(KernelState.CHILD, IN_PYTHON, child_processes_cpu_seconds=child_cores)
    assert state is expected


@pytest.mark.parametrize(
    ("packets", "expected"), [(0, ThreadState.IDLE), (3, ThreadState.UPSTREAM)]
)
def test_a_servers_select_awaits_a_response_only_if_it_has_called_another(
    packets: int, expected: ThreadState
) -> None:
    select = replace(IN_PYTHON, in_library=True, blocks_in=SOCKET_WAITS)
    assert classify(KernelState.EVENTS, select, polls=5, packets_sent=packets) is expected


@pytest.mark.parametrize(
    ("caller", "file", "expected"),
    [
        ("WSGITask.execute", "waitress/task.py", ThreadState.UPSTREAM),
        ("SyncWorker.handle_request", "gunicorn/workers/sync.py", ThreadState.UPSTREAM),
        ("Flask.wsgi_app", "flask/app.py", ThreadState.UPSTREAM),
        ("Monitor._run", "pymongo/monitor.py", ThreadState.IDLE),
    ],
)
def test_an_installed_package_waits_for_its_database_only_during_a_request(
    caller: str, file: str, expected: ThreadState
) -> None:
    packages = "/venv/lib/python3.11/site-packages"
    frames = python(caller, f"{packages}/{file}"), python("query", f"{packages}/driver/wire.py")

    stack = inspect_stack(frames, source_line=lambda frame: None)

    assert classify(KernelState.PEER, stack, polls=5) is expected
