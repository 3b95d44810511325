"""Measures how accurate the request tracer is, and what it costs. It needs root.

    python -m benchmarks.request_tracing accuracy [--seconds 5]
    python -m benchmarks.request_tracing cost [--rounds 8]

``accuracy`` sends 200 requests/s to each installed server, and compares the client's own numbers
with the tracer's. ``cost`` alternates traced and untraced turns of a saturating load, and reports
the median ratio of their throughputs.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import shlex
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.tables import Line, show
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.collectors.requests.collector import RequestCollector
from kvtop.events import Role, Target
from kvtop.linux.procfs import descendants
from kvtop.linux.scheduling import yielding_cpu
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.state.run_state import RunInfo, RunState

REQUESTS_PER_SECOND = 200
WARM_UP_SECONDS = 1.5
TURN_SECONDS = 2.0
HTTP_REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
FILES = {
    "nginx.conf": "daemon off; pid pid; events {} http { access_log off; keepalive_requests 99999;"
    " server { listen 127.0.0.1:PORT; return 200 ok; } }",
    "shop.py": "def app(_, respond):\n    sum(range(200_000))\n    respond('200 OK', [])\n"
    "    return []\n",
    "shop.js": "require('http').createServer((_, response) => {"
    " const until = performance.now() + (Math.random() < 0.03 ? 12 : 1);"
    " while (performance.now() < until); response.end('ok'); }).listen(PORT, '127.0.0.1');",
    "shop.go": 'package main\nimport ("net/http"; "time")\nfunc main() {'
    ' http.ListenAndServe("127.0.0.1:PORT", http.HandlerFunc(func(w http.ResponseWriter,'
    " _ *http.Request) { time.Sleep(2 * time.Millisecond) })) }",
    "work.py": "import socket\nlistener = socket.create_server(('127.0.0.1', PORT))\n"
    "while True:\n    client = listener.accept()[0]\n    while client.recv(999):\n"
    "        sum(range(60_000))\n        client.send(b'ok')\n",
}


def postgres_message(kind: bytes, body: bytes) -> bytes:
    """Return a message of PostgreSQL's frontend protocol."""
    return kind + (len(body) + 4).to_bytes(4, "big") + body


@dataclass(frozen=True)
class Server:
    """A shell command that starts a server on PORT, and how to talk to it."""

    program: str
    command: str
    request: bytes = HTTP_REQUEST
    greeting: bytes = b""
    reconnects: bool = False


REDIS = Server(
    "redis-server",
    "redis-server --bind 127.0.0.1 --port PORT --save ''",
    b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n",
)
ONE_MILLISECOND = Server(sys.executable, f"{shlex.quote(sys.executable)} work.py")
SERVERS = {
    "nginx": Server("nginx", "nginx -e stderr -p . -c nginx.conf"),
    "gunicorn": Server("gunicorn", "gunicorn -b 127.0.0.1:PORT shop:app", reconnects=True),
    "redis": REDIS,
    "PostgreSQL": Server(
        "initdb",
        "chmod 777 . && setpriv --reuid nobody --regid nogroup --clear-groups sh -c 'initdb -N -A "
        'trust -U shop db && exec postgres -D db -p PORT -h 127.0.0.1 -k ""\'',
        postgres_message(b"Q", b"SELECT count(*) FROM generate_series(1, 10000)\0"),
        postgres_message(b"", b"\0\3\0\0user\0shop\0database\0postgres\0\0"),
    ),
    "Go": Server("go", "go build shop.go && exec ./shop"),
    "Node.js": Server("node", "node shop.js"),
}


@contextmanager
def running(server: Server) -> Iterator[tuple[int, int]]:
    """Run a server within the block, and yield its PID and port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with tempfile.TemporaryDirectory() as directory:
        for name, text in FILES.items():
            Path(directory, name).write_text(text.replace("PORT", str(port)))
        process = subprocess.Popen(
            server.command.replace("PORT", str(port)),
            shell=True,
            cwd=directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            while process.poll() is None:
                with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.1)
            time.sleep(0.5)  # Some servers listen before they serve.
            yield process.pid, port
        finally:
            for pid in (*descendants(process.pid), process.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()


def send_load(server: Server, port: int, seconds: float, rate: float) -> list[tuple[float, float]]:
    """Send one request at a time, and return the time and latency of each response."""
    results, connection = [], None
    due_at = started_at = time.monotonic()
    while time.monotonic() < started_at + seconds:
        due_at += 1 / rate
        time.sleep(max(0.0, due_at - time.monotonic()))
        if connection is None:
            connection = socket.create_connection(("127.0.0.1", port))
            if server.greeting:
                connection.sendall(server.greeting)
                time.sleep(0.2)
                connection.recv(1 << 16)
        sent_at = time.monotonic()
        connection.sendall(server.request)
        connection.recv(1 << 16)
        results.append((time.monotonic(), time.monotonic() - sent_at))
        if server.reconnects:
            connection.close()
            connection = None
    return results


def trace(pid: int, seconds: float) -> RunState:
    """Run the request collector on a process and its children."""
    info = RunInfo("", "", "", "", "off", time.monotonic(), 0.0, has_cluster=False)
    state = RunState(info, SampleRing(StackTable()))
    targets = [Target(str(member), member, Role.OTHER) for member in (pid, *descendants(pid))]
    with suppress(TimeoutError), yielding_cpu():
        asyncio.run(asyncio.wait_for(RequestCollector(targets, 3).run(state.apply), seconds))
    return state


def measure_accuracy(name: str, server: Server, seconds: float) -> Line:
    """Return the client's and the tracer's numbers for the same period."""
    with multiprocessing.Pool(1) as pool, running(server) as (pid, port):
        total_seconds = seconds + WARM_UP_SECONDS
        load = pool.apply_async(send_load, (server, port, total_seconds + 1, REQUESTS_PER_SECOND))
        time.sleep(0.5)
        state = trace(pid, total_seconds)
        responses = load.get()
    first, *_, last = list(state.served.items)[1:]
    traffic = measure_traffic(state, first.time, last.time)
    assert traffic is not None and traffic.total.p50 and traffic.total.p99
    start = first.time - first.interval
    latencies = sorted(latency for at, latency in responses if start <= at <= last.time)
    return {
        "server": name,
        "client_(req/s)": len(latencies) / (last.time - start),
        "kvtop_(req/s)": traffic.total.rate,
        "client_p50_(ms)": 1000 * statistics.median(latencies),
        "kvtop_p50_(ms)": 1000 * traffic.total.p50,
        "client_p99_(ms)": 1000 * latencies[int(0.99 * len(latencies))],
        "kvtop_p99_(ms)": 1000 * traffic.total.p99,
    }


def saturate(server: Server, port: int) -> float:
    """Return the requests per second that a server manages after the tracer has started."""
    time.sleep(0.6)
    if server is not REDIS:
        return len(send_load(server, port, TURN_SECONDS, rate=1e9)) / TURN_SECONDS
    command = ["redis-benchmark", "-p", str(port), "-t", "get", "-n", "100000", "--csv"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return float(output.splitlines()[-1].split(",")[1].strip('"'))


def measure_cost(name: str, server: Server, is_watched: bool, rounds: int) -> Line:
    """Return the throughput while the tracer runs, relative to the turn before it."""
    untraced, ratios = [], []
    with (
        multiprocessing.Pool(1) as pool,
        running(server) as (pid, port),
        running(REDIS) as (bystander, _),
    ):
        for _ in range(rounds):
            started_at = time.monotonic()
            untraced.append(saturate(server, port))
            seconds = 1.1 * (time.monotonic() - started_at)
            tracing = pool.apply_async(trace_quietly, (pid if is_watched else bystander, seconds))
            ratios.append(saturate(server, port) / untraced[-1])
            tracing.get()
    return {
        "server": name,
        "untraced_(req/s)": statistics.median(untraced),
        "traced_/_untraced": statistics.median(ratios),
        "lowest": min(ratios),
        "highest": max(ratios),
    }


def trace_quietly(pid: int, seconds: float) -> None:
    """Run `trace` in a worker, which cannot send back its result."""
    trace(pid, seconds)


def main() -> None:
    """Run one of the two benchmarks and print its table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("accuracy", "cost"))
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--rounds", type=int, default=8)
    options = parser.parse_args()
    if options.what == "accuracy":
        installed = {name: it for name, it in SERVERS.items() if shutil.which(it.program)}
        rows = (measure_accuracy(name, it, options.seconds) for name, it in installed.items())
        show("Requests as the client and kvtop see them", rows, as_json=False)
        return
    cases = (
        ("Python, 1 ms per request", ONE_MILLISECOND, True),
        ("redis", REDIS, True),
        ("redis, while another process is watched", REDIS, False),
    )
    rows = (measure_cost(*case, options.rounds) for case in cases)
    show("Throughput under the request tracer", rows, as_json=False)


if __name__ == "__main__":
    main()
