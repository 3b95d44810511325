"""What the activity collector reports about real processes."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.sockets import Sockets
from kvtop.model.events import (
    Event,
    KernelState,
    MachineActivity,
    ProcessActivity,
    ProcessUsage,
    Role,
    Target,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.util.async_tasks import cancel
from tests.collectors.helpers import SPIN, collect, processes, read_line, send_line, until
from tests.machine import on_machine

pytestmark = pytest.mark.live


def python(source: str, *arguments: object) -> list[str]:
    return [sys.executable, "-uc", source, *map(str, arguments)]


def target(pid: int) -> Target:
    return Target(str(pid), pid, Role.OTHER)


class Readings(list[ProcessActivity]):
    """The readings among some events, and the intervals that came with them."""

    sampled: list[ThreadInterval]


def activities(events: list[Event]) -> Readings:
    readings = Readings(event for event in events if isinstance(event, ProcessActivity))
    reports = (event for event in events if isinstance(event, ThreadObservations))
    readings.sampled = [interval for report in reports for interval in report.intervals]
    return readings


def has_activities(count: int) -> Callable[[list[Event]], bool]:
    return lambda events: len(activities(events)) >= count


async def watch(*pids: int, intervals: int = 2) -> Readings:
    """Return the given number of intervals for each process."""
    collector = ActivityCollector([target(pid) for pid in pids])
    events = await collect(collector, has_activities(intervals * len(pids)))
    machine = [event for event in events if isinstance(event, MachineActivity)]
    assert machine and all(0 <= load.busy_cores <= load.cpus for load in machine)
    return activities(events)


async def watch_until(pid: int, *conditions: Callable[[ProcessActivity], object]) -> Readings:
    """Watch a process until each condition has held in some interval."""

    def all_seen(events: list[Event]) -> bool:
        return all(any(map(condition, activities(events))) for condition in conditions)

    events = await collect(ActivityCollector([target(pid)]), all_seen)
    assert all_seen(events)
    return activities(events)


async def watch_program(command: list[str], intervals: int = 2) -> Readings:
    """Start a program, wait for its first line of output, and watch it."""
    with processes(command) as (program,):
        read_line(program)
        return await watch(program.pid, intervals=intervals)


def most_common_channel(intervals: Iterable[ThreadInterval]) -> KernelState:
    microseconds: Counter[KernelState] = Counter()
    for interval in intervals:
        microseconds[interval.state] += round(1e6 * interval.seconds)
    return microseconds.most_common(1)[0][0]


def main_channel(readings: Readings) -> KernelState:
    return most_common_channel(readings.sampled)


# Threads


async def test_a_running_process_is_distinguished_from_a_sleeping_one() -> None:
    with processes(SPIN, ["sleep", "60"]) as (spinner, sleeper):
        intervals = await watch(spinner.pid, sleeper.pid)

    busy = [interval for interval in intervals if interval.pid == spinner.pid]
    idle = [interval for interval in intervals if interval.pid == sleeper.pid]
    assert (
        most_common_channel(
            interval for interval in intervals.sampled if interval.pid == spinner.pid
        )
        is KernelState.RUNNING
    )
    assert (
        most_common_channel(
            interval for interval in intervals.sampled if interval.pid == sleeper.pid
        )
        is KernelState.SLEEP
    )
    busy_thread, idle_thread = busy[-1].threads[0], idle[-1].threads[0]
    busy_demand = busy_thread.cpu_seconds + busy_thread.run_queue_seconds
    assert busy_demand > 10 * (idle_thread.cpu_seconds + idle_thread.run_queue_seconds)
    assert 1e5 < min(interval.memory.rss for interval in intervals) < 1e6
    assert all(interval.thread_count == 1 for interval in intervals)


IDLE_POOL = """
import threading, time
for _ in range(40): threading.Thread(target=time.sleep, args=(60,)).start()
print("ready")
"""


async def test_each_thread_of_a_large_pool_has_its_own_counters() -> None:
    reading = (await watch_program(python(IDLE_POOL)))[-1]

    assert len({thread.tid for thread in reading.threads}) == 41


async def test_a_quiet_process_keeps_its_row_but_has_fewer_readings() -> None:
    with processes(["sleep", "60"], ["sleep", "60"]) as (quiet, other):
        collector = ActivityCollector([target(quiet.pid), target(other.pid)])
        collector.threads.quiet_tids = frozenset([quiet.pid])
        events = await collect(collector, has_activities(8))

    rows = Counter(event.pid for event in events if isinstance(event, ProcessUsage))
    readings = Counter(reading.pid for reading in activities(events))
    assert rows[quiet.pid] == rows[other.pid]
    assert 0 < readings[quiet.pid] < readings[other.pid]


THREAD_PER_REQUEST = """
import threading, time
print("ready")
while True:
    threads = [threading.Thread(target=time.sleep, args=(0.1,)) for _ in range(5)]
    for thread in threads: thread.start()
    for thread in threads: thread.join()
"""


async def test_short_lived_threads_are_aggregated() -> None:
    intervals = await watch_program(python(THREAD_PER_REQUEST), intervals=3)

    assert intervals[-1].pid in [thread.tid for thread in intervals[-1].threads]
    others = [thread for interval in intervals for thread in interval.threads if thread.tid == 0]
    assert len(others) == 3
    assert (
        most_common_channel(
            interval for interval in intervals.sampled if interval.tid != interval.pid
        )
        is KernelState.SLEEP
    )
    assert all(aggregate.thread_count <= 5 for aggregate in others)
    assert sum(aggregate.thread_count for aggregate in others) > 3


@pytest.mark.parametrize(
    ("syscall", "state", "wchan", "expected"),
    [
        ("17 0x3 0 0 0 0 0 0x7ffc 0x55b5", "D", "folio_wait_bit_common", KernelState.DISK),
        ("-1 0x7ffc 0x55b5", "D", "folio_wait_bit_common", KernelState.DISK),
        ("-1 0x7ffc 0x55b5", "D", "madvise_do_behavior", KernelState.UNINTERRUPTIBLE),
        ("17 0x3 0 0 0 0 0 0x7ffc 0x55b5", "S", "0", KernelState.OTHER),
    ],
)
def test_uninterruptible_sleep_means_a_disk_or_a_kernel_lock(
    tmp_path: Path, syscall: str, state: str, wchan: str, expected: KernelState
) -> None:
    """The thread's files are faked, because a real disk is too fast to be caught waiting."""
    (tmp_path / "syscall").write_text(syscall)
    (tmp_path / "stat").write_text(f"7 (a (b) c) {state} 1 7")
    (tmp_path / "wchan").write_text(wchan)
    with processes(["sleep", "60"]) as (process,):
        thread = f"/proc/{process.pid}/task/{process.pid}"
        files = {f"{thread}/{file.name}": file for file in tmp_path.iterdir()}
        intervals = on_machine(files, lambda: asyncio.run(watch(process.pid)))

    assert main_channel(intervals) is expected


@pytest.mark.parametrize(
    ("blocking_call", "expected"),
    [
        ("ends = socket.socketpair(); ends[0].recv(1)", KernelState.PEER),
        ("os.write(os.pipe()[1], bytes(1 << 20))", KernelState.PIPE),
        ("ends = socket.socketpair(); ends[0].sendall(bytes(1 << 20))", KernelState.PIPE),
        ("os.write(os.openpty()[1], bytes(1 << 20))", KernelState.PIPE),
        ("subprocess.run(['sleep', '60'], capture_output=True)", KernelState.CHILD),
    ],
    ids=["unix read", "full pipe", "full unix socket", "full terminal", "child's pipes"],
)
async def test_waits_for_local_processes_are_classified(
    blocking_call: str, expected: KernelState
) -> None:
    source = f"import os, socket, subprocess; print('ready'); {blocking_call}"

    readings = await watch_program(python(source))

    # A child that starts after the collector is sampled too, and sleeps just as long.
    own = (interval for interval in readings.sampled if interval.pid == readings[0].pid)
    assert most_common_channel(own) is expected


BLOCKED_BACKEND = """
exec -a "postgres: shop UPDATE waiting" "$0" -c "
import select
print('ready', flush=True)
select.epoll().poll()"
"""


async def test_a_blocked_postgres_backend_waits_for_a_transaction() -> None:
    with processes(["bash", "-c", BLOCKED_BACKEND, sys.executable]) as (backend,):
        read_line(backend)
        postgres = Target(f"postgres({backend.pid})", backend.pid, Role.OTHER)
        events = await collect(ActivityCollector([postgres]), has_activities(2))

    assert main_channel(activities(events)) is KernelState.TRANSACTION


# Children and files


async def test_reading_the_output_of_a_child_is_a_wait_for_that_child() -> None:
    source = "import os, subprocess; print('ready'); input(); os.popen('sleep 60').read()"

    with processes(python(source)) as (program,):
        read_line(program)
        events: list[Event] = []
        watching = asyncio.create_task(ActivityCollector([target(program.pid)]).run(events.append))
        await until(lambda: events)
        send_line(program, b"")  # Only now: a child that is older than the run is no new start.
        await until(lambda: len(activities(events)) >= 3)
        await cancel(watching)
    intervals = activities(events)

    assert main_channel(intervals) is KernelState.CHILD
    assert sum(interval.child_processes.started for interval in intervals) == 1


PARENT_OF_BUSY_CHILD = """
import subprocess, sys
spin_until_orphaned = "import os; parent = os.getppid()\\nwhile os.getppid() == parent: pass"
child = subprocess.Popen([sys.executable, "-c", spin_until_orphaned])
print("ready")
child.wait()
"""


async def test_the_cpu_time_of_a_live_child_is_reported() -> None:
    intervals = await watch_program(python(PARENT_OF_BUSY_CHILD), intervals=3)

    assert main_channel(intervals) is KernelState.CHILD
    assert sum(interval.child_processes.cpu_seconds for interval in intervals) > 0
    assert intervals[-1].child_processes.present_seconds == intervals[-1].interval


FILE_LEAK = """
import time
files = []
while True:
    files.append(open("/dev/null"))
    time.sleep(0.1)
"""


@pytest.mark.parametrize(("budget", "is_recounted"), [(1e-9, False), (1.0, True)])
async def test_open_files_are_recounted_only_within_the_cpu_budget(
    budget: float, is_recounted: bool
) -> None:
    with processes(python(FILE_LEAK)) as (program,):
        collector = ActivityCollector([target(program.pid)], sockets=Sockets(budget))
        events = await collect(collector, has_activities(3))

    counts = {interval.io.open_files for interval in activities(events)}
    assert (len(counts) > 1) is is_recounted


DISK_WRITER = """
import os, tempfile, time
# Not in /tmp, which may be in memory.
with tempfile.TemporaryFile(dir=%r) as file:
    while True:
        os.write(file.fileno(), bytes(4096))
        os.fsync(file.fileno())
        time.sleep(0.01)
"""


async def test_disk_writes_are_measured() -> None:
    with processes(python(DISK_WRITER % str(Path(__file__).parent))) as (program,):
        events = await collect(ActivityCollector([target(program.pid)]), has_activities(3))

    assert any(interval.io.disk_written_bytes for interval in activities(events))


async def test_stress_clients_are_not_watched() -> None:
    with processes(["sleep", "60"]) as (client,):
        events = await collect(
            ActivityCollector([Target("client0", client.pid, Role.CLIENT)]),
            lambda events: any(isinstance(event, MachineActivity) for event in events),
        )

    assert not activities(events)


# Sockets

SERVER_THAT_NEVER_ACCEPTS = """
import socket, time
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
client.send(b"a request")
print("ready")
time.sleep(60)
"""


async def test_every_poll_sees_the_backlog_of_a_server_that_never_accepts() -> None:
    intervals = await watch_program(python(SERVER_THAT_NEVER_ACCEPTS), intervals=3)

    polls = sum(interval.inbound.polls for interval in intervals)
    assert polls > 0
    assert sum(interval.inbound.polls_with_backlog for interval in intervals) == polls


WAITING_CLIENT = """
import socket, sys
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
server.close()
if sys.argv[1] == "subscriber":
    accepted.send(b"!")
else:
    client.send(b"a request")
if sys.argv[1] == "with timeout":
    client.settimeout(60)
print(client.getpeername()[1])
client.recv(1)
client.recv(1)
"""


@pytest.mark.parametrize("mode", ["blocking", "with timeout"])
async def test_a_waiting_client_reports_the_address_of_its_server(mode: str) -> None:
    with processes(python(WAITING_CLIENT, mode)) as (client,):
        port = int(read_line(client))
        intervals = await watch(client.pid)

    assert main_channel(intervals) is KernelState.PEER
    assert intervals[-1].outbound.peer == f"127.0.0.1:{port}"


async def test_a_subscriber_that_sent_no_request_is_idle() -> None:
    intervals = await watch_program(python(WAITING_CLIENT, "subscriber"))

    assert main_channel(intervals) is KernelState.OTHER


UNUSED_RESOLVER = """
import socket, time
resolver = socket.socket(type=socket.SOCK_DGRAM)
resolver.connect(("127.0.0.1", 53))
print("ready")
time.sleep(60)
"""


async def test_a_name_server_that_was_never_asked_is_no_peer() -> None:
    outbound = (await watch_program(python(UNUSED_RESOLVER), intervals=3))[-1].outbound

    assert (outbound.peer, outbound.upstream) == ("", "")


CLIENT_WITH_READ_TIMEOUT = """
import select, socket, sys
while True:
    with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as client:
        client.send(b"a request")
        select.select([client], [], [], 1.5)
"""


async def test_a_server_that_ignores_requests_is_unresponsive() -> None:
    with (
        socket.create_server(("127.0.0.1", 0), backlog=99) as server,
        processes(python(CLIENT_WITH_READ_TIMEOUT, server.getsockname()[1])) as (client,),
    ):
        await watch_until(
            client.pid,
            lambda interval: interval.outbound.unresponsive_server,
            lambda interval: interval.outbound.new_connections,
        )


CLIENT_WITH_CONNECT_TIMEOUT = """
import socket, sys
while True:
    with socket.socket() as client:
        client.settimeout(0.7)
        client.connect_ex(("127.0.0.1", int(sys.argv[1])))
"""


async def test_a_server_that_accepts_no_connections_is_unresponsive() -> None:
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        processes(python(CLIENT_WITH_CONNECT_TIMEOUT, server.getsockname()[1])) as (client,),
    ):
        await watch_until(
            client.pid,
            lambda interval: interval.outbound.unresponsive_server,
            lambda interval: interval.outbound.cannot_connect,
        )


REQUEST_IN_TWO_WRITES = """
import socket, threading
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
def serve():
    while len(accepted.recv(9, socket.MSG_WAITALL)) == 9:
        accepted.send(b"the reply")
threading.Thread(target=serve, daemon=True).start()
print("ready")
while True:
    client.send(b"a re")
    client.send(b"quest")
    client.recv(9)
"""


async def test_nagle_delays_are_reported() -> None:
    with processes(python(REQUEST_IN_TWO_WRITES)) as (client,):
        read_line(client)
        await watch_until(client.pid, lambda interval: interval.nagle_delays)


PROXY = """
import socket, sys
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1])
client = server.accept()[0]
upstream = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while True:
    upstream.send(client.recv(99))
    client.send(upstream.recv(99))
"""


async def test_slow_clients_of_a_proxy_are_linked_to_its_upstream() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        processes(python(PROXY, listener.getsockname()[1])) as (proxy,),
        socket.create_connection(("127.0.0.1", int(read_line(proxy)))) as client,
        listener.accept()[0] as upstream,
    ):
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        async def repeat_slow_request() -> None:
            # Waits are sampled, so a single one may be missed.
            while True:
                client.send(b"a request")
                await asyncio.sleep(1.5)
                upstream.send(b"its response")
                await asyncio.sleep(0.3)

        traffic = asyncio.create_task(repeat_slow_request())
        intervals = await watch_until(proxy.pid, lambda interval: interval.inbound.slow_latency)
        traffic.cancel()

    slow = next(interval for interval in intervals if interval.inbound.slow_latency)
    assert slow.inbound.slow_clients == 1
    assert slow.outbound.pending_calls == 1
    # The address may be preceded by the name of the test runner, which owns the listener.
    assert slow.outbound.upstream.rpartition(" at ")[2] == address


FIFTY_QUERIES_PER_REQUEST = """
import os, socket
listener = socket.create_server(("127.0.0.1", 0))
if not os.fork():
    backend = listener.accept()[0]
    while backend.recv(9): backend.send(b"the reply")
    os._exit(0)
database = socket.create_connection(listener.getsockname())
listener.close()
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
print("ready")
while True:
    client.send(b"a request"); accepted.recv(9)
    for _ in range(50): database.send(b"a query"); database.recv(9)
    accepted.send(b"the reply"); client.recv(9)
"""


async def test_inbound_and_outbound_traffic_are_counted_separately() -> None:
    intervals = await watch_program(python(FIFTY_QUERIES_PER_REQUEST), intervals=4)

    requests = sum(interval.inbound.packets_received for interval in intervals)
    queries = sum(interval.outbound.packets_sent for interval in intervals)
    reply_bytes = sum(interval.outbound.bytes_received for interval in intervals)
    assert requests > 0
    # The program is its own client, which adds one outbound packet per request.
    assert 40 < queries / requests < 60
    assert 40 < reply_bytes / len(b"the reply") / requests < 60
