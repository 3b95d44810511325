"""Measures the dashboard's memory, minute by minute, on a server with a thread for each request.

Such a server fills everything that kvtop keeps for a thread, a request or a sample. The memory
should stop growing soon after minute 10, when the oldest data begins to be dropped. Run it as root:

    python -m benchmarks.memory_growth --minutes 30
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import random
import shlex
import sys
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil

from benchmarks.targets import running
from benchmarks.terminal_run import KVTOP, TerminalRun
from kvtop.workload.supervisor.plan import free_ports

REQUESTS_PER_SECOND = 23
_ROUTES = "/items", "/orders", "/users"
_SECONDS_TO_LISTEN = 2.0
_MB = 1e6


class Handler(BaseHTTPRequestHandler):
    """Computes, waits for a lock, and sleeps as if it called a database."""

    lock = threading.Lock()

    def do_GET(self) -> None:
        """Answer any path."""
        rows = [{"id": number, "name": f"row {number}"} for number in range(1000)]
        with self.lock:
            time.sleep(0.002)
        time.sleep(random.uniform(0.005, 0.05))
        body = json.dumps(sorted(rows, key=lambda row: str(row["name"]))).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


def request(port: int, path: str) -> None:
    """Send one request on a connection of its own."""
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", path)
        connection.getresponse().read()


def send_load(port: int) -> None:
    """Send requests at a fixed rate, however long the answers take."""
    started = time.monotonic()
    for number in itertools.count():
        time.sleep(max(0, started + number / REQUESTS_PER_SECOND - time.monotonic()))
        threading.Thread(target=request, args=(port, f"{random.choice(_ROUTES)}/{number}")).start()


def measure(kvtop: list[str], minutes: int) -> None:
    """Print a line a minute."""
    (port,) = free_ports(1)
    server = [sys.executable, "-m", "benchmarks.memory_growth", "--serve", str(port)]
    with running(server) as pid:
        time.sleep(_SECONDS_TO_LISTEN)
        threading.Thread(target=send_load, args=(port,), daemon=True).start()
        with TerminalRun([*kvtop, str(pid)]) as run:
            print("minute  RSS of kvtop (MB)  PSS with helpers (MB)", flush=True)
            for minute in range(1, minutes + 1):
                run.read(60 * minute - run.age)
                rss = psutil.Process(run.pid).memory_info().rss
                print(f"{minute:6} {rss / _MB:18.1f} {run.memory_bytes() / _MB:22.1f}", flush=True)


def main() -> None:
    """Measure, or be the server."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--kvtop", type=shlex.split, default=KVTOP, help="another kvtop's command")
    parser.add_argument("--serve", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        ThreadingHTTPServer(("127.0.0.1", options.serve), Handler).serve_forever()
    else:
        measure(options.kvtop, options.minutes)


if __name__ == "__main__":
    main()
