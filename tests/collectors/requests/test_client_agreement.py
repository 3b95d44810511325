"""The count, the failures and the percentiles of each protocol are those that its clients see."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from math import ceil, inf
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from kvtop.analysis.requests.routes import Route, measure_traffic
from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.intervals import IntervalAnalyzer, Period
from kvtop.model.events import Outcomes
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import processes, read_line, send_line
from tests.collectors.requests import clients, real_servers
from tests.collectors.requests.batch_server import IPPROTO_MPTCP
from tests.collectors.requests.live import with_both_hooks
from tests.diagnosis.scenario import Scenario
from tests.environment import Feature, needs, needs_bpf, needs_tool, succeeds

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.alone, needs_bpf]
CLIENTS, REQUESTS_PER_CLIENT = 3, 6
HERE = Path(__file__).parent
MULTIPATH = Feature(
    "Multipath TCP",
    lambda: succeeds(sys.executable, "-c", "import socket; socket.socket(proto=262)"),
)
Ask = Callable[[], bool]


class Answer(NamedTuple):
    seconds: float
    has_succeeded: bool


def send_requests(number: int, ask: Ask) -> list[Answer]:
    time.sleep(0.04 * number)  # The requests of a batch arrive at different times.
    answers = []
    for _ in range(REQUESTS_PER_CLIENT):
        began = time.monotonic()
        has_succeeded = ask()
        answers.append(Answer(time.monotonic() - began, has_succeeded))
        time.sleep(0.01 * number)
    return answers


def measure(
    pid: int, asks: Sequence[Ask], use_socket_hooks: bool | None = None
) -> tuple[Route, list[Answer]]:
    """Run each client in a thread. Return what the tracer measured, and what the clients did."""
    scenario, analyzer = Scenario(seconds=0), IntervalAnalyzer(Privacy(lambda: [os.getpid()]))
    with closing(Tracer(use_socket_hooks)) as tracer, ThreadPoolExecutor() as pool:
        tracer.watch(pid, *(child.pid for child in psutil.Process(pid).children()))
        tracer.resume()
        futures = [pool.submit(send_requests, *each) for each in enumerate(asks)]
        began, is_last = tracer.since, False
        while not is_last:
            is_last = all(future.done() for future in futures)
            time.sleep(0.3)
            now = time.monotonic()
            period, began = Period(began, now, now - began), now
            scenario.event(analyzer.analyze(tracer.read(is_last), period).stats)
    traffic = measure_traffic(scenario.state, -inf, inf)
    assert traffic is not None
    return traffic.total, [answer for future in futures for answer in future.result()]


def assert_agreement(route: Route, answers: list[Answer], fails: bool) -> None:
    assert {answer.has_succeeded for answer in answers} == {not fails}
    outcome = "failed" if fails else "succeeded"
    assert route.outcomes == Outcomes(**{outcome: len(answers)})
    assert not route.lower_bounds
    seconds = sorted(answer.seconds for answer in answers)
    p50, p99 = (seconds[ceil(quantile * len(seconds)) - 1] for quantile in (0.5, 0.99))
    # A client's time includes its own wake-up, and reconnecting after a failure.
    assert route.p50 == pytest.approx(p50, rel=0.2, abs=0.015)
    assert route.p99 == pytest.approx(p99, rel=0.2, abs=0.03)


def connect(address: int | Path, protocol: int = 0) -> socket.socket:
    is_tcp = isinstance(address, int)
    client = socket.socket(socket.AF_INET if is_tcp else socket.AF_UNIX, proto=protocol)
    client.settimeout(10)
    try:
        client.connect(("127.0.0.1", address) if is_tcp else str(address))
    except OSError:
        client.close()
        raise
    return client


@contextmanager
def asking(
    kind: type[clients.Client], address: int | Path, request: str, protocol: int = 0
) -> Iterator[list[Ask]]:
    """Connect the clients, as soon as the server accepts them."""
    with ExitStack() as stack:
        asks: list[Ask] = []
        deadline = time.monotonic() + 30
        while len(asks) < CLIENTS:
            assert time.monotonic() < deadline, "the server did not start"
            with suppress(ConnectionError, FileNotFoundError):
                client = stack.enter_context(closing(kind(partial(connect, address, protocol))))
                asks.append(partial(client.ask, request))
            time.sleep(0.01)
        yield asks


@contextmanager
def http_server(address: int | Path) -> Iterator[int]:
    command = sys.executable, "-IS", str(HERE / "batch_server.py"), str(address)
    with processes(command) as (process,):
        yield process.pid


HTTP_FAILURES = "/early", "/late", "/short", "/dropped"


@with_both_hooks
@pytest.mark.parametrize("path", ["/healthy", "/batches", "/nagle", "/corked", *HTTP_FAILURES])
def test_http1(path: str, use_socket_hooks: bool) -> None:
    [port] = free_ports(1)
    with http_server(port) as pid, asking(clients.Http, port, path) as asks:
        assert_agreement(*measure(pid, asks, use_socket_hooks), fails=path in HTTP_FAILURES)


@needs(MULTIPATH)
@with_both_hooks
@pytest.mark.parametrize("path", ["/healthy", "/nagle", "/late", "/dropped"])
def test_http1_over_multipath_tcp(path: str, use_socket_hooks: bool) -> None:
    [port] = free_ports(1)
    with http_server(port) as pid, asking(clients.Http, port, path, IPPROTO_MPTCP) as asks:
        assert_agreement(*measure(pid, asks, use_socket_hooks), fails=path in HTTP_FAILURES)


@pytest.mark.parametrize("path", ["/healthy", "/late"])
def test_http1_over_a_unix_socket(path: str, tmp_path: Path) -> None:
    with http_server(tmp_path / "s") as pid, asking(clients.Http, tmp_path / "s", path) as asks:
        assert_agreement(*measure(pid, asks), fails=path in HTTP_FAILURES)


def test_a_request_that_is_dropped_on_a_unix_socket_fails_at_an_unknown_time(
    tmp_path: Path,
) -> None:
    path = tmp_path / "s"
    with http_server(path) as pid, asking(clients.Http, path, "/dropped") as asks:
        route, answers = measure(pid, asks)

    assert (route.outcomes, route.lower_bounds) == (Outcomes(failed=len(answers)), len(answers))


@needs_tool("node")
@pytest.mark.parametrize("path", ["/healthy", "/early", "/late", "/batches", "/nagle"])
def test_http2(path: str) -> None:
    peer = "node", str(HERE / "http2_modes.js")
    [port] = free_ports(1)
    with processes([*peer, "serve", str(port)]) as (server,):
        read_line(server)
        with processes(*[[*peer, path, str(port)]] * CLIENTS) as callers:

            def ask(number: int) -> bool:
                send_line(callers[number], b"")
                return read_line(callers[number]).startswith(b"true")

            asks = [partial(ask, number) for number in range(CLIENTS)]
            for warm_up in asks:
                warm_up()
            assert_agreement(*measure(server.pid, asks), fails=path in ("/early", "/late"))


@needs_tool(real_servers.PHP_FPM)
@pytest.mark.parametrize("path", ["/healthy", "/early", "/logged", "/late", "/batches"])
def test_fastcgi(path: str, tmp_path: Path) -> None:
    [port] = free_ports(1)
    request = f"{tmp_path}/index.php?{path}"
    with (
        real_servers.php_fpm(tmp_path, port) as pid,
        asking(clients.FastCgi, port, request) as asks,
    ):
        measured = measure(pid, asks)

    assert_agreement(*measured, fails=path in ("/early", "/logged", "/late"))


@needs_tool("redis-server")
@pytest.mark.parametrize(
    ("commands", "fails"),
    [
        pytest.param("SET,a,b", False, id="healthy"),
        pytest.param("INCRBY,a,b", True, id="early"),
        pytest.param("MULTI;SET,a,b;INCR,a;EXEC", True, id="late"),
        pytest.param("SET,a,b;CLIENT,PAUSE,100", False, id="batches"),
    ],
)
def test_redis(commands: str, fails: bool, tmp_path: Path) -> None:
    [port] = free_ports(1)
    with real_servers.redis(tmp_path, port) as pid, asking(clients.Redis, port, commands) as asks:
        assert_agreement(*measure(pid, asks), fails)


COLUMNS = ", ".join(f"n AS column_{number}" for number in range(20))
"""Columns whose description is longer than the captured start of a response."""


@pytest.fixture(scope="module")
def postgres() -> Iterator[tuple[int, int]]:
    [port] = free_ports(1)
    with real_servers.postgres(port) as pid:
        yield pid, port


@needs_tool(real_servers.POSTGRES)
@pytest.mark.parametrize(
    ("query", "fails"),
    [
        pytest.param(
            f"SELECT {COLUMNS}, pg_sleep(0.01) FROM generate_series(0, 3) n", False, id="healthy"
        ),
        pytest.param("SELECT n FROM missing", True, id="early"),
        pytest.param(
            f"SELECT {COLUMNS}, 1 / (n - 3) FROM generate_series(0, 3) n", True, id="late"
        ),
        pytest.param(
            "SELECT pg_sleep(0.25 - extract(epoch FROM now())::numeric % 0.25)", False, id="batches"
        ),
    ],
)
def test_postgres(query: str, fails: bool, postgres: tuple[int, int]) -> None:
    pid, port = postgres
    with asking(clients.Postgres, port, query) as asks:
        assert_agreement(*measure(pid, asks), fails)


NUMBERS = "(SELECT 1 AS n UNION SELECT 2 UNION SELECT 3) AS numbers"


@needs_tool("mariadbd")
@pytest.mark.parametrize(
    ("query", "fails"),
    [
        pytest.param(f"SELECT {COLUMNS}, SLEEP(0.01) FROM {NUMBERS}", False, id="healthy"),
        pytest.param("SELECT n FROM missing", True, id="early"),
        pytest.param(f"SELECT {COLUMNS}, EXP(300 * n) FROM {NUMBERS}", True, id="late"),
        pytest.param("SELECT SLEEP(0.25 - UNIX_TIMESTAMP(NOW(6)) % 0.25)", False, id="batches"),
    ],
)
def test_mysql(query: str, fails: bool, tmp_path: Path) -> None:
    [port] = free_ports(1)
    with real_servers.mariadb(tmp_path, port) as pid, asking(clients.MySql, port, query) as asks:
        assert_agreement(*measure(pid, asks), fails)
