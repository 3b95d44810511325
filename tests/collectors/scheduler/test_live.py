"""The BPF program traces real threads."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from math import inf
from pathlib import Path

import pytest

from kvtop.collectors.bpf.collector import BpfCollector
from kvtop.collectors.scheduler import observer
from kvtop.linux.procfs import proc_text, schedstat
from kvtop.model.events import (
    Event,
    KernelState,
    OnChild,
    OnFile,
    OnFutex,
    OnSocket,
    OnTimer,
    Precision,
    Role,
    Target,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.model.state.threads import ObservedThread, ThreadHistory
from tests.collectors.helpers import (
    compiled,
    of_kind,
    processes,
    read_line,
    running,
    send_line,
    until,
)
from tests.collectors.requests.live import get, serving, tracing
from tests.environment import IN_NEW_PID_NAMESPACE, PID_NAMESPACES, needs, needs_bpf

pytestmark = [pytest.mark.live, needs_bpf]
PRELUDE = """
import os, socket, subprocess, sys, threading, time
def once_blocked(call, action):
    def wait():
        time.sleep(0.05)
        while not open(f"/proc/{os.getpid()}/syscall").read().startswith(f"{call} "):
            time.sleep(0.01)
        action()
    threading.Thread(target=wait).start()
"""
"""``once_blocked`` acts in another thread, when the main thread is in a system call."""


@pytest.fixture(autouse=True)
def never_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests switch often enough to use up the budget of the hooks."""
    monkeypatch.setattr("kvtop.collectors.bpf.budget.CPU_SHARE", 1.0)


def threads_in(events: list[Event]) -> list[ObservedThread]:
    history = ThreadHistory(600.0)
    for observations in of_kind(events, ThreadObservations):
        history.add(observations)
    return sorted(history.by_tid.values(), key=lambda thread: thread.start)


async def trace(*command: str) -> tuple[list[ObservedThread], float]:
    """Run a command to its end. Return its threads, oldest first, and the first one's CPU time."""
    events: list[Event] = []
    with processes(["sh", "-c", 'echo; read line; exec "$@"', "sh", *command]) as (process,):
        read_line(process)
        collector = BpfCollector([], None, launcher=process.pid)
        async with running(collector, events.append):
            await collector.settled.wait()
            send_line(process, b"")
            await asyncio.to_thread(os.waitid, os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            await collector.flush()
        return threads_in(events), schedstat(process.pid)[process.pid].ran_ns / 1e9


async def trace_python(code: str) -> list[ObservedThread]:
    threads, _ = await trace(sys.executable, "-ISc", PRELUDE + code)
    assert threads[0].wait_status == 0
    return threads


def intervals(thread: ObservedThread, *states: KernelState) -> list[ThreadInterval]:
    traced = thread.overlapping(Precision.TRACED, -inf, inf)
    return [interval for interval in traced if not states or interval.state in states]


def seconds(thread: ObservedThread, *states: KernelState) -> float:
    return sum(interval.seconds for interval in intervals(thread, *states))


async def test_a_script_is_traced_from_its_exec_to_its_exit() -> None:
    (shell, sleep, short), _ = await trace("sh", "-c", "sleep .25; /bin/true --password=x1; exit 3")

    assert (sleep.creator, sleep.command) == (shell.tid, "sleep .25")
    assert short.command.startswith("/bin/true --password=")
    assert "x1" not in short.command
    assert (shell.wait_status, short.wait_status) == (3 << 8, 0)
    [timer] = {interval.waits_on for interval in intervals(sleep, KernelState.SLEEP)}
    assert timer in (OnTimer(0.25), OnTimer(0.250000001)), "a newer sleep(1) adds a nanosecond"
    waits = [
        (interval.waits_on, interval.waker) for interval in intervals(shell, KernelState.CHILD)
    ]
    assert (OnChild(sleep.pid), sleep.tid) in waits
    assert seconds(sleep) == pytest.approx(intervals(sleep)[-1].end - sleep.start)


async def test_a_killed_child_has_its_signal() -> None:
    (_, child), _ = await trace("sh", "-c", "sh -c 'kill -KILL $$'; exit")

    assert child.wait_status == signal.SIGKILL


@pytest.mark.parametrize(
    ("mounts", "file", "frozen", "thawed"),
    [
        pytest.param(["freezer"], "freezer.state", "FROZEN", "THAWED", id="version 1"),
        pytest.param(["unified", "."], "cgroup.freeze", "1", "0", id="version 2"),
    ],
)
async def test_a_thread_in_a_frozen_cgroup_is_stopped(
    mounts: list[str], file: str, frozen: str, thawed: str
) -> None:
    tops = (Path("/sys/fs/cgroup", mount) for mount in mounts)
    top = next(
        (directory for directory in tops if os.access(directory / "cgroup.procs", os.W_OK)), None
    )
    if top is None:
        pytest.skip("cannot create such a cgroup here")
    group = top / f"kvtop-frozen-{os.getpid()}"
    procs, state = group / "cgroup.procs", group / file
    thaw = f"until grep -q $$ {procs}; do sleep .05; done; sleep .25; echo {thawed} >{state}"
    group.mkdir()
    try:
        state.write_text(frozen)
        (shell, *_), _ = await trace("sh", "-c", f"({thaw}) & echo $$ >{procs}; wait")
    finally:
        group.rmdir()

    assert intervals(shell, KernelState.STOPPED)


async def test_a_parent_in_vfork_is_not_stopped(tmp_path: Path) -> None:
    (parent, _), _ = await trace(str(compiled(tmp_path, "vfork.c")))

    assert intervals(parent, KernelState.CHILD)
    assert not intervals(parent, KernelState.STOPPED)


@pytest.mark.parametrize("work", ["sum(range(1000))", "time.sleep(1e-5)"])
async def test_running_time_is_the_kernels_count(work: str) -> None:
    code = f"import time\nwhile time.process_time() < 0.3: {work}"

    [thread], cpu_seconds = await trace(sys.executable, "-ISc", code)

    assert seconds(thread, KernelState.RUNNING) == pytest.approx(cpu_seconds, rel=0.05)


async def test_threads_that_share_a_cpu_have_run_queue_delays() -> None:
    main, _ = await trace_python("""
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
child = os.fork()
while time.process_time() < 0.2: pass
if child: os.wait()
""")

    longest = max(interval.longest_delay for interval in intervals(main))
    assert 0 < longest < seconds(main, KernelState.RUNNABLE)


async def test_a_lock_has_its_address_and_the_thread_that_released_it() -> None:
    main, holder = await trace_python(
        "lock = threading.Lock(); lock.acquire(); once_blocked(202, lock.release); lock.acquire()"
    )

    waits = {
        (type(interval.waits_on), interval.waker) for interval in intervals(main, KernelState.FUTEX)
    }
    assert (OnFutex, holder.tid) in waits


async def test_a_pipe_has_its_writer() -> None:
    main, writer = await trace_python(
        "out, into = os.pipe(); once_blocked(0, lambda: os.write(into, b'x')); os.read(out, 1)"
    )

    wait = intervals(main, KernelState.OTHER)[-1]
    assert (wait.waits_on, wait.waker) == (OnFile("pipe"), writer.tid)


async def test_a_thread_that_a_timer_interrupts_is_not_the_waker() -> None:
    main, _ = await trace_python("""
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
with subprocess.Popen(["dd", "if=/dev/zero", "of=/dev/null", "bs=1M", "count=1M"]) as in_kernel:
    for _ in range(50): time.sleep(0.002)
    in_kernel.kill()
""")

    assert {interval.waker for interval in intervals(main, KernelState.SLEEP)} == {0}


CONNECTED = """
listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
server, _ = listener.accept()
"""


async def test_a_wait_for_a_response_has_its_peer() -> None:
    main, _ = await trace_python(
        CONNECTED + "client.send(b'?'); once_blocked(45, lambda: server.send(b'!')); client.recv(1)"
    )

    waits_on = intervals(main, KernelState.PEER)[-1].waits_on
    assert isinstance(waits_on, OnSocket)
    assert waits_on.peer.startswith("127.0.0.1:")


async def test_a_wait_for_a_client_has_no_peer() -> None:
    main, _ = await trace_python(
        CONNECTED + "server.send(b'!'); once_blocked(45, lambda: client.send(b'?')); server.recv(1)"
    )

    assert {interval.waits_on for interval in intervals(main, KernelState.OTHER)} == {
        OnFile("socket")
    }


@pytest.mark.parametrize(("side", "is_call"), [("client", True), ("server", False)])
async def test_only_a_udp_client_waits_for_a_response(side: str, is_call: bool) -> None:
    main, _ = await trace_python(f"""
client, server = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
server.bind(("127.0.0.1", 0))
client.sendto(b"?", server.getsockname()); server.recv(1)
once_blocked(45, lambda: server.sendto(b"!", ("127.0.0.1", {side}.getsockname()[1])))
{side}.recv(1)
""")

    assert bool(intervals(main, KernelState.PEER)) is is_call


async def test_forks_beyond_the_budget_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observer, "BURST_OF_LIFE_EVENTS", 10)
    monkeypatch.setattr(observer, "LIFE_EVENTS_PER_SECOND", 0)

    threads, _ = await trace("sh", "-c", "(:);" * 200)

    assert 10 <= len(threads) < 50


async def test_a_thread_that_sleeps_since_before_the_attach_is_reported() -> None:
    events: list[Event] = []
    with processes(["sleep", "100"]) as (process,):
        await until(lambda: proc_text(f"{process.pid}/syscall").startswith(("35 ", "230 ")))
        collector = BpfCollector([Target("sleep", process.pid, Role.OTHER)], None)
        async with running(collector, events.append):
            await until(lambda: len(events) >= 2)

    [thread] = threads_in(events)
    first, second, *_ = intervals(thread)
    assert (thread.name, first.state, second.start) == ("sleep", KernelState.SLEEP, first.end)


async def test_the_kernel_sums_the_waits_of_a_quiet_thread() -> None:
    code = "import time\nprint(flush=True)\nwhile True: time.sleep(0.01)"
    events: list[Event] = []

    def has_sum_without_timer() -> bool:
        sleeps = (
            interval for one in threads_in(events) for interval in intervals(one, KernelState.SLEEP)
        )
        return any(interval.waits_on is None and interval.seconds > 0.5 for interval in sleeps)

    with processes([sys.executable, "-ISc", code]) as (process,):
        read_line(process)
        collector = BpfCollector([Target("sleeper", process.pid, Role.OTHER)], None)
        collector.quiet_tids = frozenset([process.pid])
        async with running(collector, events.append):
            await until(has_sum_without_timer)


def test_a_followed_server_is_not_on_the_timeline() -> None:
    with (
        serving() as upstream,
        serving(upstream=upstream) as front,
        tracing(front, max_hops=1) as tracer,
        front.connect() as client,
    ):
        client.sendall(get("/call"))
        read_line(front.process)
        upstream.proceed()
        client.recv(1)
        assert upstream.pid in {exchange.pid for exchange in tracer.read().exchanges}

        seen = observer.ThreadObserver(0).observe(tracer.take_thread_records(), 1)

    assert [thread.pid for thread in threads_in([seen])] == [front.pid]


@needs(PID_NAMESPACES)
def test_ids_are_those_of_kvtops_pid_namespace() -> None:
    test = f"{__file__}::{test_a_script_is_traced_from_its_exec_to_its_exit.__name__}"

    command = [*IN_NEW_PID_NAMESPACE, sys.executable, "-m", "pytest", "-q", test]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True, timeout=100)
