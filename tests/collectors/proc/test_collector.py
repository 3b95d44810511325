"""What real threads do and wait for, as /proc says it."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.sockets import Sockets
from kvtop.events import Event, MachineActivity, ProcessActivity, Role, Target, WaitChannel
from tests.collectors.helpers import SPIN, answer, collect, processes
from tests.machine import on_machine

SLOW_SERVER = """
import socket, time
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
client.send(b"a request")
print("ready", flush=True)
time.sleep(60)
"""
CLIENT = """
import socket, sys
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
server.close()
if sys.argv[1] == "subscribes":
    accepted.send(b"!")
else:
    client.send(b"a request")
if sys.argv[1] == "polls":
    client.settimeout(60)
print(client.getpeername()[1], flush=True)
client.recv(1)
client.recv(1)
"""
GIVES_UP = """
import select, socket, sys
address = "127.0.0.1", int(sys.argv[1])
while True:
    with socket.create_connection(address) as client:
        client.send(b"a request")
        select.select([client], [], [], 1.5)
"""
SHUT_OUT = """
import socket, sys
while True:
    with socket.socket() as client:
        client.settimeout(0.7)
        client.connect_ex(("127.0.0.1", int(sys.argv[1])))
"""
IN_PIECES = """
import socket, threading, time
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
def answer():
    while len(accepted.recv(9, socket.MSG_WAITALL)) == 9:
        accepted.send(b"an answer")
threading.Thread(target=answer, daemon=True).start()
print("ready", flush=True)
while True:
    client.send(b"a re")
    client.send(b"quest")
    client.recv(9)
"""
PROXY = """
import socket, sys
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
accepted = server.accept()[0]
behind = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while True:
    behind.send(accepted.recv(99))
    accepted.send(behind.recv(99))
"""
LOCAL = """
import socket
ends = socket.socketpair()
print("ready", flush=True)
ends[0].recv(1)
"""
READER = """
import os
print("ready", flush=True)
os.popen("sleep 60").read()
"""
RUNNER = """
import subprocess
print("ready", flush=True)
subprocess.run(["sleep", "60"], capture_output=True)
"""
WRITER = """
import os
print("ready", flush=True)
os.write(os.pipe()[1], bytes(1 << 20))
"""
SERVER = """
import threading, time
print("ready", flush=True)
while True:
    requests = [threading.Thread(target=time.sleep, args=(0.1,)) for _ in range(5)]
    for one in requests: one.start()
    for one in requests: one.join()
"""
PARENT = """
import subprocess, sys
works = "import os; parent = os.getppid()\\nwhile os.getppid() == parent: pass"
child = subprocess.Popen([sys.executable, "-c", works])
print("ready", flush=True)
child.wait()
"""


DATABASE = """
exec -a "postgres: shop UPDATE waiting" "$0" -c "
import select
print('ready', flush=True)
select.epoll().poll()"
"""


def enough(count: int) -> Callable[[list[Event]], bool]:
    return lambda events: sum(isinstance(e, ProcessActivity) for e in events) >= count


async def watch(*pids: int, intervals: int = 2) -> list[ProcessActivity]:
    targets = [Target(str(pid), pid, Role.OTHER) for pid in pids]
    events = await collect(ActivityCollector(targets), enough(intervals * len(pids)))
    machine = [e for e in events if isinstance(e, MachineActivity)]
    assert machine and all(0 <= one.busy_cores <= one.cpus for one in machine)
    return [e for e in events if isinstance(e, ProcessActivity)]


def doing(told: list[ProcessActivity], pid: int) -> WaitChannel:
    found: Counter[WaitChannel] = Counter()
    for one in told:
        if one.pid == pid:
            for thread in one.threads:
                found.update(dict(thread.wait_channels))
    return found.most_common(1)[0][0]


async def test_computing_and_sleeping_are_told_apart() -> None:
    with processes(SPIN, ["sleep", "60"]) as (busy, idle):
        told = await watch(busy.pid, idle.pid)
    assert doing(told, busy.pid) is WaitChannel.RUNNING
    assert doing(told, idle.pid) is WaitChannel.SLEEP
    ran = {one.pid: one.threads[0].cpu_seconds + one.threads[0].run_queue_seconds for one in told}
    assert ran[busy.pid] > 10 * ran[idle.pid]
    assert 1e5 < min(one.memory.rss for one in told) < 1e6 and all(
        o.thread_count == 1 for o in told
    )


async def test_threads_that_live_for_a_moment_are_told_together() -> None:
    with processes([sys.executable, "-c", SERVER]) as (server,):
        answer(server)
        told = await watch(server.pid, intervals=3)
    main, *_ = told[-1].threads
    others = [thread for one in told for thread in one.threads if thread.tid == 0]
    assert main.tid == server.pid and len(others) == 3
    looks = sum((Counter(dict(one.wait_channels)) for one in others), Counter[WaitChannel]())
    assert looks.most_common(1)[0][0] is WaitChannel.SLEEP
    assert (
        all(one.thread_count <= 5 for one in others) and sum(one.thread_count for one in others) > 3
    )


async def test_requests_that_nobody_takes_are_seen_at_the_server() -> None:
    with processes([sys.executable, "-c", SLOW_SERVER]) as (server,):
        answer(server)
        told = await watch(server.pid, intervals=3)
    assert sum(one.inbound.polls for one in told) > 0
    assert sum(one.inbound.polls_with_backlog for one in told) == sum(
        one.inbound.polls for one in told
    )


async def test_whom_a_client_waits_for_has_its_address() -> None:
    commands = ([sys.executable, "-c", CLIENT, what] for what in ("asks", "polls", "subscribes"))
    with processes(*commands) as (*clients, subscriber):
        ports = [answer(client).decode().strip() for client in clients]
        answer(subscriber)
        told = await watch(*(client.pid for client in clients), subscriber.pid)
    for client, port in zip(clients, ports, strict=True):
        assert doing(told, client.pid) is WaitChannel.PEER
        assert [one.outbound.peer for one in told if one.pid == client.pid][
            -1
        ] == f"127.0.0.1:{port}"
    assert doing(told, subscriber.pid) is WaitChannel.OTHER, "who never asked waits for no answer"


@pytest.mark.parametrize("script", [GIVES_UP, SHUT_OUT], ids=["asks", "connects"])
async def test_questions_that_are_given_up_without_an_answer_are_counted(script: str) -> None:
    def is_counted(events: list[Event]) -> bool:
        told = [one for one in events if isinstance(one, ProcessActivity)]
        fields = (
            "unresponsive_server",
            "cannot_connect" if script is SHUT_OUT else "new_connections",
        )
        return all(any(getattr(one.outbound, field) for one in told) for field in fields)

    with socket.create_server(("127.0.0.1", 0), backlog=0 if script is SHUT_OUT else 99) as server:
        command = [sys.executable, "-c", script, str(server.getsockname()[1])]
        with processes(command) as (client,):
            targets = [Target("client", client.pid, Role.OTHER)]
            assert is_counted(await collect(ActivityCollector(targets), is_counted))


async def test_the_server_that_is_waited_for_may_be_busy() -> None:
    address = "import socket, sys; address = '127.0.0.1', int(sys.argv[1])"
    serves = f"{address}; s = socket.create_server(address); print(s.getsockname()[1], flush=True)"
    asks = f"{address}; s = socket.create_connection(address); s.send(b'a'); print(); s.recv(1)"
    with (
        processes([sys.executable, "-c", f"{serves}\nwhile True: pass", "0"]) as (server,),
        processes([sys.executable, "-uc", asks, answer(server).decode()]) as (client,),
    ):
        answer(client)
        told = await watch(client.pid, intervals=4)
    assert told[-1].outbound.peer_cpu_seconds > 0


async def test_open_files_are_read_no_more_often_than_is_cheap() -> None:
    code = "import time\nkept = []\nwhile True: kept.append(open('/dev/null')); time.sleep(0.1)"
    with processes([sys.executable, "-c", code]) as (program,):
        target = Target("program", program.pid, Role.OTHER)
        for budget, is_cheap in ((1e-9, False), (1.0, True)):
            events = await collect(ActivityCollector([target], sockets=Sockets(budget)), enough(3))
            counts = {one.io.open_files for one in events if isinstance(one, ProcessActivity)}
            assert (len(counts) > 1) is is_cheap


async def test_small_pieces_that_the_kernel_holds_back() -> None:
    def is_told(events: list[Event]) -> bool:
        return any(isinstance(one, ProcessActivity) and one.nagle_delays for one in events)

    with processes([sys.executable, "-c", IN_PIECES]) as (client,):
        answer(client)
        await collect(ActivityCollector([Target("client", client.pid, Role.OTHER)]), is_told)


async def test_a_proxy_whose_clients_wait_for_the_server_behind_it() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as upstream,
        processes([sys.executable, "-c", PROXY, str(upstream.getsockname()[1])]) as (proxy,),
        socket.create_connection(("127.0.0.1", int(answer(proxy)))) as client,
        upstream.accept()[0] as behind,
    ):
        address = f"127.0.0.1:{upstream.getsockname()[1]}"

        async def ask_again_and_again() -> None:
            """Waits are sampled: a single one may be missed."""
            while True:
                client.send(b"a request")
                await asyncio.sleep(1.5)
                behind.send(b"its answer")
                await asyncio.sleep(0.3)

        def is_told(events: list[Event]) -> bool:
            return any(
                isinstance(one, ProcessActivity) and one.inbound.slow_latency for one in events
            )

        asks = asyncio.create_task(ask_again_and_again())
        events = await collect(ActivityCollector([Target("proxy", proxy.pid, Role.OTHER)]), is_told)
        asks.cancel()
    told = [one for one in events if isinstance(one, ProcessActivity) and one.inbound.slow_latency]
    assert (
        told[0].outbound.upstream,
        told[0].inbound.slow_clients,
        told[0].outbound.pending_calls,
    ) == (address, 1, 1)


@pytest.mark.parametrize(
    ("call", "state", "where", "expected"),
    [
        ("17 0x3 0 0 0 0 0 0 0", "D", "folio_wait_bit_common", WaitChannel.DISK),
        ("-1 0x7ffc 0x55b5", "D", "folio_wait_bit_common", WaitChannel.DISK),
        ("-1 0x7ffc 0x55b5", "D", "madvise_do_behavior", WaitChannel.MUTEX),
        ("17 0x3 0 0 0 0 0 0 0", "S", "0", WaitChannel.OTHER),
    ],
)
def test_a_slow_disk_is_waited_for(
    tmp_path: Path, call: str, state: str, where: str, expected: WaitChannel
) -> None:
    """The disks of those who run tests are fast."""
    for name, text in (("syscall", call), ("stat", f"7 (a (b) c) {state} 1 7"), ("wchan", where)):
        (tmp_path / name).write_text(text)
    with processes(["sleep", "60"]) as (process,):
        thread = f"/proc/{process.pid}/task/{process.pid}"
        files = {f"{thread}/{file.name}": file for file in tmp_path.iterdir()}
        told = on_machine(files, lambda: asyncio.run(watch(process.pid)))
        assert doing(told, process.pid) is expected


async def test_waits_for_other_processes_without_tcp() -> None:
    sends = WRITER.replace(
        "os.pipe()[1]", "(ends := __import__('socket').socketpair())[0].fileno()"
    )
    texts = LOCAL, READER, RUNNER, WRITER, sends, WRITER.replace("pipe", "openpty")
    with processes(*([sys.executable, "-c", text] for text in texts)) as started:
        local, reader, runner, *writers = started
        for process in started:
            answer(process)
        told = await watch(*(process.pid for process in started))
    assert doing(told, local.pid) is WaitChannel.PEER
    assert {doing(told, writer.pid) for writer in writers} == {WaitChannel.PIPE}
    assert doing(told, reader.pid) is doing(told, runner.pid) is WaitChannel.CHILD
    assert sum(one.child_processes.started for one in told if one.pid == reader.pid) == 1


async def test_a_child_that_computes_is_seen_while_its_parent_waits() -> None:
    with processes([sys.executable, "-c", PARENT]) as (parent,):
        answer(parent)
        told = await watch(parent.pid, intervals=3)
    assert doing(told, parent.pid) is WaitChannel.CHILD
    assert sum(one.child_processes.cpu_seconds for one in told) > 0
    assert told[-1].child_processes.present_seconds == told[-1].interval


async def test_kvtops_own_clients_are_not_watched() -> None:
    with processes(["sleep", "60"]) as (idle,):
        targets = [Target("client0", idle.pid, Role.CLIENT)]
        events = await collect(
            ActivityCollector(targets),
            lambda events: any(isinstance(e, MachineActivity) for e in events),
        )
    assert not any(isinstance(e, ProcessActivity) for e in events)


async def test_a_transaction_that_waits_for_another_one() -> None:
    with processes(["bash", "-c", DATABASE, sys.executable]) as (backend,):
        answer(backend)
        target = Target(f"postgres({backend.pid})", backend.pid, Role.OTHER)
        events = await collect(ActivityCollector([target]), enough(2))
    assert doing([e for e in events if isinstance(e, ProcessActivity)], backend.pid) is (
        WaitChannel.TRANSACTION
    )


ASKS_MUCH = """
import os, socket
behind = socket.create_server(("127.0.0.1", 0))
if not os.fork():
    end = behind.accept()[0]
    while end.recv(9): end.send(b"an answer")
    os._exit(0)
asks = socket.create_connection(behind.getsockname())
behind.close()
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
accepted = server.accept()[0]
print("ready", flush=True)
while True:
    client.send(b"a request"); accepted.recv(9)
    for _ in range(50): asks.send(b"a thing"); asks.recv(9)
    accepted.send(b"an answer"); client.recv(9)
"""


async def test_questions_are_counted_beside_requests() -> None:
    with processes([sys.executable, "-c", ASKS_MUCH]) as (program,):
        answer(program)
        told = await watch(program.pid, intervals=4)
    requests, questions = (
        sum(one.inbound.packets_received for one in told),
        sum(one.outbound.packets_sent for one in told),
    )
    # Its own client is one of those who ask, too.
    assert requests > 0 and 40 < questions / requests < 60
    assert 9 * 40 < sum(one.outbound.bytes_received for one in told) / requests < 9 * 60
