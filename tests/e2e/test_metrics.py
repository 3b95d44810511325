"""A real kvtop serves metrics, and a real Prometheus scrapes and queries them."""

from __future__ import annotations

import json
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

import pytest

from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import KVTOP
from tests.e2e.terminal import Terminal
from tests.e2e.test_request_chain import CLIENT, SERVER, started
from tests.environment import needs_bpf, needs_perf, needs_tool
from tests.fleet.prometheus.helpers import Scrape, needs_promtool, promtool

pytestmark = [pytest.mark.live, pytest.mark.timeout(300), needs_perf]
needs_prometheus = needs_tool("prometheus")
WAIT_SECONDS = 90
THREAD_SECONDS = "kvtop_thread_seconds_total"


@contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


def get(port: int, path: str) -> str:
    """Return the body of a response, or "" while the server is not ready."""
    connection = HTTPConnection("127.0.0.1", port, timeout=30)
    with suppress(OSError), ExitStack() as stack:
        stack.callback(connection.close)
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else ""
    return ""


def wait_for[T](read: Callable[[], T], condition: Callable[[T], object] = bool) -> T:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition(result := read()):
        assert time.monotonic() < deadline, result
        time.sleep(0.2)
    return result


def scrape_until(port: int, condition: Callable[[Scrape], object]) -> Scrape:
    return wait_for(lambda: Scrape(get(port, "/metrics")), condition)


@contextmanager
def prometheus(directory: Path, port: int, target: int) -> Iterator[Callable[[str], object]]:
    """Scrape a port. Yields a function that waits until a query has a result."""
    job = {"job_name": "kvtop", "static_configs": [{"targets": [f"127.0.0.1:{target}"]}]}
    settings = {"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}
    (directory / "prometheus.yml").write_text(json.dumps(settings))

    def query(expression: str) -> object:
        body = get(port, f"/api/v1/query?query={quote(expression)}")
        return json.loads(body)["data"]["result"] if body else []

    with running(
        "prometheus",
        f"--config.file={directory / 'prometheus.yml'}",
        f"--storage.tsdb.path={directory / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    ):
        yield lambda expression: wait_for(lambda: query(expression))


@pytest.mark.slow
@needs_prometheus
@needs_promtool
@needs_bpf
def test_prometheus_computes_the_latency_of_a_watched_server(tmp_path: Path) -> None:
    server, client = tmp_path / "shop.py", tmp_path / "client.py"
    server.write_text(SERVER)
    client.write_text(CLIENT)
    with ExitStack() as stack:
        pid, server_port = stack.enter_context(started(server))
        port, prometheus_port = free_ports(2)
        watch = ("watch", str(pid), "--output-dir", tmp_path / "watch", "--metrics", str(port))
        stack.enter_context(running(*KVTOP, *watch))
        wait_for_query = stack.enter_context(prometheus(tmp_path, prometheus_port, port))
        stack.enter_context(started(client, server_port))

        # Each request sleeps for 0.4 s, and a busy machine can only add to that.
        buckets = 'rate(kvtop_request_duration_seconds_bucket{route="GET /orders/{id}"}[1m])'
        wait_for_query(f"histogram_quantile(0.5, {buckets}) > 0.25")
        wait_for_query(f'{THREAD_SECONDS}{{state="sleep"}} > 0')
        wait_for_query("kvtop_findings")
        scrape = scrape_until(port, lambda scrape: scrape.text)

    promtool("check", "metrics", stdin=scrape.text)
    assert "hunter2" not in scrape.text


@pytest.mark.slow
@needs_prometheus
@needs_promtool
def test_prometheus_sees_the_state_of_a_cluster(tmp_path: Path) -> None:
    port, prometheus_port = free_ports(2)
    with (
        running(*KVTOP, "--once", "--duration", "600", "--rate", "100", "--metrics", str(port)),
        prometheus(tmp_path, prometheus_port, port) as wait_for_query,
    ):
        wait_for_query('sum(kvtop_raft_node_up) == 3 and sum(kvtop_raft_role{role="leader"}) == 1')
        wait_for_query("delta(kvtop_raft_commit_index[1m]) > 0")
        wait_for_query("rate(kvtop_stress_operation_duration_seconds_count[1m]) > 0")
        scrape = scrape_until(port, lambda scrape: scrape.text)

    promtool("check", "metrics", stdin=scrape.text)


@pytest.mark.slow
def test_the_dashboard_exports_a_node_that_was_killed(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    command = [*KVTOP, "--rate", "100", "--metrics", str(port)]
    with Terminal(command, 120, 40, tmp_path) as terminal:
        terminal.wait_for(r"node. +leader")
        scrape_until(port, lambda scrape: scrape.total("kvtop_raft_node_up") == 3)

        terminal.keys("x")

        scrape = scrape_until(
            port, lambda scrape: scrape.total("kvtop_finding_active", rule="node-down")
        )
        assert 0 in scrape.by("node", "kvtop_raft_node_up").values()
        terminal.keys("q")
        assert terminal.wait_exit() == 0


@pytest.mark.slow
def test_counters_of_watch_continue_after_the_service_restarts(tmp_path: Path) -> None:
    name = uuid.uuid4().hex
    service = (sys.executable, "-c", "import time; time.sleep(300)", name)
    (port,) = free_ports(1)
    pattern = f"{name[:-1]}[{name[-1]}]"  # It does not match kvtop's own command line.
    watch = ("watch", "--attach-name", pattern, "--output-dir", tmp_path, "--metrics", str(port))
    with running(*KVTOP, *watch):
        with running(*service):
            before = scrape_until(port, lambda scrape: (scrape.total(THREAD_SECONDS) or 0) > 6)
        meanwhile = scrape_until(port, lambda scrape: scrape.total("kvtop_targets") == 0)
        with running(*service):
            after = scrape_until(port, lambda scrape: scrape.total(THREAD_SECONDS))

    assert meanwhile.total(THREAD_SECONDS) is None
    assert after.total(THREAD_SECONDS) >= before.total(THREAD_SECONDS)
