"""Tests that the BPF program finds each request's end, and the request behind each call."""

from __future__ import annotations

import os
import platform
import signal
import socket
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from math import inf
from pathlib import Path

import pytest

from kvtop.analysis.requests.routes import measure_traffic
from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.requests.records import MIN_SECONDS_OF_STALL, Exchange
from kvtop.collectors.requests.responses import MAX_QUIET_SECONDS, MIN_PAUSE_SECONDS
from kvtop.collectors.requests.route_stats import MIN_UNANSWERED_SECONDS
from tests.collectors.helpers import processes, read_line
from tests.collectors.requests.live import (
    Server,
    analyze,
    counts,
    finish,
    get,
    serving,
    tracing,
    with_both_hooks,
)
from tests.collectors.requests.protocols.wire import mysql, mysql_query, postgres_query
from tests.collectors.requests.server import RESPONSE
from tests.diagnosis.scenario import Scenario
from tests.environment import needs_bpf, needs_tool

pytestmark = [pytest.mark.live, needs_bpf]
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNK = b"3e8\r\n" + b"a" * 1000 + b"\r\n"
SHORT_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc"
FUTEX, SENDTO = ("98", "206") if platform.machine() == "aarch64" else ("202", "44")
"""The numbers of the system calls."""
HERE = Path(__file__).parent
CALLERS = sys.executable, "-IS", str(HERE / "callers.py")


@with_both_hooks
def test_a_response_lasts_until_its_last_byte_and_is_reported_once(use_socket_hooks: bool) -> None:
    with serving() as server, tracing(server, use_socket_hooks) as tracer:
        client = server.connect()
        with client:
            client.sendall(get("/script"))
            server.write(CHUNKED)
            server.write(CHUNK)
            time.sleep(MIN_PAUSE_SECONDS)
            assert tracer.read().exchanges == []

            before_last_chunk = time.monotonic()
            server.write(b"0\r\n")
            server.write(b"\r\n")
            [request] = tracer.read().exchanges
            server.proceed()
            finish(client)

        assert tracer.read().exchanges == []
    assert request.responded < before_last_chunk < request.ended
    assert (request.response_parts, request.status, request.is_response_complete) == (
        4,
        "200",
        True,
    )


LONG_HEADERS = b"HTTP/1.1 200 OK\r\nLink: " + b"a" * 500 + b"\r\nContent-Length: 2\r\n\r\n"


@contextmanager
def paused_response() -> Iterator[tuple[Server, Tracer, socket.socket]]:
    """Begin a response whose length is beyond the captured bytes, and wait until it is counted."""
    with serving() as server, tracing(server) as tracer, server.connect() as client:
        client.sendall(get("/script"))
        server.write(LONG_HEADERS)
        time.sleep(MIN_PAUSE_SECONDS)
        reading = tracer.read()
        assert len(reading.exchanges) == len(reading.open_ended) == 1
        yield server, tracer, client


def test_the_end_of_a_response_is_confirmed_even_if_sampling_has_begun() -> None:
    with paused_response() as (server, tracer, client):
        tracer.settings.keep_requests = 1e6
        tracer.apply_settings()
        server.proceed()
        finish(client)

        reading = tracer.read()

    assert reading.open_ended == reading.cut_short == []


def test_a_response_that_may_go_on_is_cut_short_when_tracing_pauses() -> None:
    with paused_response() as (_, tracer, _):
        [request] = tracer.read(is_last=True, pauses=True).cut_short

    assert request.name == "GET /script"


@pytest.mark.slow
def test_a_long_silence_does_not_confirm_the_end_of_a_response() -> None:
    with paused_response() as (_, tracer, _):
        time.sleep(MAX_QUIET_SECONDS)

        assert len(tracer.read().cut_short) == 1


def test_a_stream_of_events_ends_at_its_first_byte() -> None:
    with serving() as server, tracing(server) as tracer, server.connect() as client:
        client.sendall(get("/script"))
        server.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
        server.write(b"data: a\n\n")

        [request] = tracer.read().exchanges

    assert request.ended == request.responded


@with_both_hooks
def test_a_short_response_lasts_until_the_client_gives_up(use_socket_hooks: bool) -> None:
    with serving() as server, tracing(server, use_socket_hooks) as tracer:
        with server.connect() as client:
            client.sendall(get("/script"))
            server.write(SHORT_RESPONSE)
            assert tracer.read().exchanges == []
            time.sleep(MIN_SECONDS_OF_STALL)

            [waiting] = tracer.read().unanswered
            server.proceed()
            before_close = time.monotonic()
            finish(client)

        [request] = tracer.read().exchanges

    assert waiting.stalled_seconds > 0
    assert request.ended - request.stalled_seconds < waiting.ended < before_close < request.ended


def test_a_response_that_is_completed_late_has_not_stalled() -> None:
    with serving() as server, tracing(server) as tracer, server.connect() as client:
        client.sendall(get("/script"))
        server.write(SHORT_RESPONSE)
        tracer.read()
        time.sleep(MIN_SECONDS_OF_STALL)
        assert tracer.read().unanswered
        server.write(b"def")

        [request] = tracer.read().exchanges

    assert (request.is_response_complete, request.stalled_seconds) == (True, 0)


def test_a_response_that_its_client_does_not_read_has_not_stalled() -> None:
    with serving() as server, tracing(server) as tracer, socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        client.connect(server.address)
        server.proceed()
        client.sendall(get("/script"))
        # This fits into the server's socket, but not into the client's.
        server.write(b"HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\n" + b"a" * 8000)
        tracer.read()
        time.sleep(MIN_SECONDS_OF_STALL)

        assert tracer.read().unanswered == []


def test_a_server_error_is_counted() -> None:
    with serving() as server, tracing(server) as tracer, server.connect() as client:
        client.sendall(get("/script"))
        server.write(b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n")

        [route] = analyze(tracer).stats.routes

    assert (route.count, route.errors) == (1, 1)


@with_both_hooks
def test_a_clients_pause_within_its_request_is_not_latency(use_socket_hooks: bool) -> None:
    with serving() as server, tracing(server, use_socket_hooks) as tracer:
        with server.connect() as client:
            client.sendall(b"GET /checkout HTTP/1.0\r\n")
            read_line(server.process)
            time.sleep(MIN_UNANSWERED_SECONDS)
            assert analyze(tracer).stats.routes == ()

            before_last_part = time.monotonic()
            client.sendall(b"\r\n")
            finish(client)

        [request] = tracer.read().exchanges

    assert request.name == "GET /checkout"
    assert request.began > before_last_part


@with_both_hooks
def test_a_segment_that_arrives_during_a_read_does_not_hide_a_clients_pause(
    use_socket_hooks: bool,
) -> None:
    with serving() as server, tracing(server, use_socket_hooks) as tracer:
        with server.connect() as client:
            client.sendall(b"GET /until-closed HTTP/1.0\r\n")
            read_line(server.process)
            before_last_part = time.monotonic()
            client.sendall(b"\r\n")
            wait_until_all_is_copied(server)
            finish(client)

        [request] = tracer.read().exchanges

    assert request.began > before_last_part


def wait_until_all_is_copied(server: Server) -> None:
    def has_unread_data() -> bool:
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        port = f":{server.address[1]:04X}"
        return any(int(row[4].split(":")[1], 16) for row in rows if row[1].endswith(port))

    while has_unread_data():
        time.sleep(0.01)


def wait_until_write_blocks(server: Server, client: socket.socket) -> None:
    client.recv(1, socket.MSG_PEEK)
    while Path(f"/proc/{server.pid}/syscall").read_text().split()[0] != SENDTO:
        time.sleep(0.01)


@with_both_hooks
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_the_time_in_which_one_large_write_blocks_is_the_clients(
    family: socket.AddressFamily, use_socket_hooks: bool
) -> None:
    with serving(family) as server, tracing(server, use_socket_hooks) as tracer:
        with server.connect() as client:
            client.sendall(get("/large"))
            wait_until_write_blocks(server, client)
            blocked = time.monotonic()
            assert tracer.read().unanswered == []

            resumed = time.monotonic()
            finish(client)

        [request] = tracer.read().exchanges

    assert (request.name, request.status) == ("GET /large", "200")
    assert request.responded < blocked < resumed < request.ended
    assert request.client_seconds > resumed - blocked


def test_a_client_that_leaves_during_a_blocked_write_has_not_abandoned_its_request() -> None:
    with serving() as server, tracing(server) as tracer:
        with server.connect() as client:
            client.sendall(get("/large"))
            wait_until_write_blocks(server, client)
            blocked = time.monotonic()
            time.sleep(MIN_UNANSWERED_SECONDS)
        server.exchange(get("/"))

        [request] = (
            exchange for exchange in tracer.read().exchanges if exchange.name == "GET /large"
        )

    assert not request.is_abandoned
    assert request.began + request.seconds < blocked


def test_a_client_that_leaves_within_its_request_has_not_abandoned_one() -> None:
    with serving() as server, tracing(server) as tracer, server.connect() as client:
        client.sendall(b"GET /checkout HTTP/1.0\r\n")
        time.sleep(MIN_UNANSWERED_SECONDS)
        finish(client)

        assert analyze(tracer).stats.routes == ()


def test_a_query_sent_to_a_web_server_does_not_become_a_route() -> None:
    with serving() as server, tracing(server) as tracer:
        server.exchange(postgres_query("SELECT call_this_number FROM now"))

        [route] = analyze(tracer).stats.routes

    assert route.name == f"port {server.address[1]}"


def test_a_query_does_not_begin_when_the_previous_statement_is_closed() -> None:
    code = (
        "import socket, sys; print(0, flush=True); input()\n"
        "client = socket.create_connection(('127.0.0.1', int(sys.argv[1])))\n"
        "while True: client.sendall(eval(input())); print(flush=True)"
    )
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        processes([sys.executable, "-c", code, str(listener.getsockname()[1])]) as (process,),
        tracing(client := Server(process, socket.AF_INET)) as tracer,
    ):
        client.proceed()
        client.write(mysql(b"\x19" + bytes(4)))
        closed = time.monotonic()
        client.write(mysql_query("SELECT a"))

        [query] = tracer.read().unanswered

    assert query.name == "SELECT a"
    assert query.began > closed


# Calls


@contextmanager
def calling(*command: str) -> Iterator[Server]:
    with processes([*CALLERS, "upstream"]) as (upstream,):
        port = Server(upstream, socket.AF_INET).address[1]
        with processes([*command, str(port)]) as (front,):
            yield Server(front, socket.AF_INET)


def fetch(server: Server, path: str, requests: int) -> None:
    with server.connect(is_accepted=False) as client:
        for _ in range(requests):
            client.sendall(get(path))
            assert client.recv(len(RESPONSE), socket.MSG_WAITALL) == RESPONSE
        finish(client)


def request_calls(server: Server, calls: int, requests: int = 1) -> None:
    fetch(server, f"/calls/{calls}", requests)


def calls_of_sampled_requests(exchanges: Sequence[Exchange]) -> Counter[tuple[str, ...]]:
    """Return how many requests made each sequence of calls."""
    calls = defaultdict[int, list[str]](list)
    for exchange in exchanges:
        calls[exchange.parent].append(exchange.name)
    requests = (
        candidate for candidate in exchanges if candidate.is_sampled and not candidate.is_call
    )
    return Counter(tuple(calls[request.id]) for request in requests)


TWO_CALLS, FIVE_CALLS = ("GET /for/c",) * 2, ("GET /for/f",) * 5


def calls_of_concurrent_requests(
    command: Sequence[str], use_socket_hooks: bool | None = None
) -> Counter[tuple[str, ...]]:
    with calling(*command) as server, tracing(server, use_socket_hooks) as tracer:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda calls: request_calls(server, calls, requests=20), (2, 5)))
        return calls_of_sampled_requests(tracer.read(is_last=True).exchanges)


@with_both_hooks
def test_each_call_of_a_thread_belongs_to_its_request(use_socket_hooks: bool) -> None:
    calls = calls_of_concurrent_requests([*CALLERS, "threads"], use_socket_hooks)

    assert calls == {TWO_CALLS: 20, FIVE_CALLS: 20}


def is_at_rest(pid: int) -> bool:
    """Return whether every thread is blocked, and none of them on the GIL."""
    calls = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/syscall"))
    return all(call != ["running"] and (call[0] != FUTEX or call[4] == "0x0") for call in calls)


def test_each_call_of_a_pools_thread_belongs_to_the_request_that_it_was_woken_for() -> None:
    with (
        calling(*CALLERS, "pool") as server,
        tracing(server) as tracer,
        server.connect(is_accepted=False) as client,
    ):
        for calls in (2, 5, 5, 5):  # The first one shows the tracer where the pool waits.
            client.sendall(get(f"/calls/{calls}"))
            assert client.recv(len(RESPONSE), socket.MSG_WAITALL) == RESPONSE
            while not is_at_rest(server.pid):
                time.sleep(0.01)
        exchanges = tracer.read(is_last=True).exchanges

    assert calls_of_sampled_requests(exchanges)[FIVE_CALLS] == 3


@needs_tool("go")
def test_each_call_of_a_goroutine_belongs_to_its_request(tmp_path: Path) -> None:
    subprocess.run(["go", "build", "-o", tmp_path / "callers", HERE / "callers.go"], check=True)

    calls = calls_of_concurrent_requests([str(tmp_path / "callers")])

    assert calls == {TWO_CALLS: 20, FIVE_CALLS: 20}


def test_requests_that_an_event_loop_reads_together_are_sampled_with_all_of_their_calls() -> None:
    """The tracer links all four calls to the request that the loop has read last.

    A rival often preempts the loop between two reads, which must not count as going idle.
    """
    wakes_often = sys.executable, "-c", "import time\nwhile True: time.sleep(1e-5)"
    with calling(*CALLERS, "loop") as server, tracing(server) as tracer, ExitStack() as stack:
        [rival] = stack.enter_context(processes(wakes_often))
        for pid in server.pid, rival.pid:
            os.sched_setaffinity(pid, {min(os.sched_getaffinity(0))})
        clients = [stack.enter_context(server.connect(is_accepted=False)) for _ in range(4)]

        def send_together(sampled_share: float) -> Counter[bool]:
            """Return how many of the sampled exchanges are calls (True) and requests (False)."""
            tracer.settings.keep_requests = tracer.settings.keep_others = 1e6
            tracer.settings.sampled_share = sampled_share
            tracer.apply_settings()
            os.kill(server.pid, signal.SIGSTOP)
            os.waitpid(server.pid, os.WUNTRACED)
            for client in clients:
                client.sendall(get("/calls/1"))
            os.kill(server.pid, signal.SIGCONT)
            for client in clients:
                assert client.recv(len(RESPONSE), socket.MSG_WAITALL) == RESPONSE
            while not is_at_rest(server.pid):
                time.sleep(0.01)
            own = (one for one in tracer.read().exchanges if one.pid == server.pid)
            return Counter(one.is_call for one in own if one.is_sampled)

        send_together(0.0)
        counts = {(found[False], found[True]) for found in map(send_together, [0.5] * 25)}

    assert counts == {(0, 0), (4, 4)}


@with_both_hooks
def test_each_call_of_an_event_loop_belongs_to_its_request(use_socket_hooks: bool) -> None:
    """The loop reads the responses to two calls before it acts on the first."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        [loop] = stack.enter_context(processes([*CALLERS, "loop", str(listener.getsockname()[1])]))
        server = Server(loop, socket.AF_INET)
        tracer = stack.enter_context(tracing(server, use_socket_hooks))
        clients, upstreams = [], []
        for calls in (2, 5):
            clients.append(stack.enter_context(server.connect(is_accepted=False)))
            clients[-1].sendall(get(f"/calls/{calls}"))
            upstreams.append(stack.enter_context(listener.accept()[0]))
        while upstreams := [upstream for upstream in upstreams if upstream.recv(4096)]:
            loop.send_signal(signal.SIGSTOP)
            os.waitpid(loop.pid, os.WUNTRACED)
            for upstream in upstreams:
                upstream.sendall(RESPONSE)
            loop.send_signal(signal.SIGCONT)
        for client in clients:
            finish(client)

        exchanges = tracer.read().exchanges

    assert calls_of_sampled_requests(exchanges) == {TWO_CALLS: 1, FIVE_CALLS: 1}


@with_both_hooks
def test_only_the_first_call_on_a_connection_has_connected(use_socket_hooks: bool) -> None:
    with calling(*CALLERS, "threads") as server, tracing(server, use_socket_hooks) as tracer:
        request_calls(server, 2)

        request, first, second = sorted(tracer.read().exchanges)

    assert request.read < first.connecting < first.connected < first.began
    assert (second.connecting, second.connected) == (0, 0)
    assert (first.previous, second.previous, request.previous) == (0, first.id, second.id)


def test_repeated_calls_are_counted_exactly_beside_a_fast_route() -> None:
    with calling(*CALLERS, "threads") as server, tracing(server) as tracer:
        with ThreadPoolExecutor() as pool:
            fast = pool.submit(fetch, server, "/health", requests=200)
            request_calls(server, 25, requests=4)
            fast.result()
        result = analyze(tracer)

    assert result.observations is not None
    state = Scenario(seconds=0).event(result.observations).event(result.stats).state
    traffic = measure_traffic(state, -inf, inf)
    assert traffic is not None
    assert counts(result) == {"GET /calls/{id}": 4, "GET /health": 200}
    route = traffic.route("GET /calls/{id}")
    assert route is not None
    calls = {row.hops[-1].request: row.calls for row in route.table.rows if row.calls}
    assert calls == {"GET /for/z": pytest.approx(25)}


def test_a_sampled_request_is_reported_with_all_of_its_calls() -> None:
    with calling(*CALLERS, "threads") as server, tracing(server) as tracer:
        tracer.settings.keep_requests = tracer.settings.keep_others = 1000.0
        tracer.settings.sampled_share = 0.5
        tracer.apply_settings()
        request_calls(server, 5, requests=60)

        reading = tracer.read()

    [(calls, requests)] = calls_of_sampled_requests(reading.exchanges).items()
    assert calls == FIVE_CALLS
    assert requests < reading.responses == 60


def test_a_route_is_not_listed_beside_the_template_that_is_learned_later() -> None:
    names = "ann", "bob", "eve", "joe", "kim", "lea", "max", "sam", "tom"
    scenario = Scenario(seconds=0)
    with serving() as server, tracing(server) as tracer:
        for batch in (names[:2], names[2:]):
            server.exchange(*(get(f"/users/{name}") for name in batch))
            scenario.event(analyze(tracer).stats)

    traffic = measure_traffic(scenario.state, -inf, inf)
    assert traffic is not None
    assert {route.name: route.count for route in traffic.routes} == {"GET /users/{id}": 9}
