"""Measures how much latency kvtop adds to the server that it watches.

    python -m benchmarks.observer_effect [--rounds 5] [--busy-loops N] [--own-session] [KVTOP ...]

A client sends 500 PINGs per second to a private redis-server on a fixed schedule, and counts each
latency from the time when the request was due. Unwatched and watched turns alternate. The table has
the median p99 over the rounds, for kvtop's start and for the rest of the turn, and the worst single
latency of all rounds. Each KVTOP is a command line; the default is this checkout's kvtop.
"""

from __future__ import annotations

import argparse
import shlex
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from benchmarks.tables import Line, show
from kvtop.workload.process import module_command

REQUESTS_PER_SECOND = 500
START_SECONDS = 4
QUIET = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}


@contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process within the block."""
    with subprocess.Popen(command, **QUIET, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def measure_latencies(connection: socket.socket, seconds: int) -> list[float]:
    """Return the latencies of one turn in milliseconds, in the order sent."""
    latencies = []
    started_at = time.monotonic()
    for number in range(REQUESTS_PER_SECOND * seconds):
        due_at = started_at + number / REQUESTS_PER_SECOND
        time.sleep(max(0.0, due_at - time.monotonic()))
        connection.sendall(b"PING\r\n")
        connection.recv(16)
        latencies.append(1000 * (time.monotonic() - due_at))
    return latencies


def summarize(watcher: str, turns: list[list[float]]) -> Line:
    """Return the table row of one watcher."""
    split = REQUESTS_PER_SECOND * START_SECONDS

    def median_p99(parts: list[list[float]]) -> float:
        return statistics.median(statistics.quantiles(part, n=100)[-1] for part in parts)

    return {
        "watcher": watcher,
        f"p99_in_the_first_{START_SECONDS}_s_(ms)": median_p99([turn[:split] for turn in turns]),
        "p99_afterwards_(ms)": median_p99([turn[split:] for turn in turns]),
        "maximum_(ms)": max(map(max, turns)),
    }


def main() -> None:
    """Run all turns and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=12, help="length of a turn")
    parser.add_argument("--busy-loops", type=int, default=0, help="CPU hogs beside redis")
    parser.add_argument("--own-session", action="store_true", help="as from another terminal")
    parser.add_argument("kvtops", nargs="*", metavar="KVTOP")
    options = parser.parse_args()
    kvtops = {line: shlex.split(line) for line in options.kvtops}
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        server = stack.enter_context(running(redis, cwd=directory))
        for _ in range(options.busy_loops):
            stack.enter_context(running([sys.executable, "-c", "while True: pass"]))
        time.sleep(1.0)
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        arguments = ["--once", "--duration", str(options.seconds), "--attach", str(server.pid)]
        watchers = {"none": ["true"]}
        for name, command in (kvtops or {"kvtop": module_command("kvtop")}).items():
            watchers[name] = [*command, *arguments]
        turns: dict[str, list[list[float]]] = {name: [] for name in watchers}
        for _ in range(options.rounds):
            for name, command in watchers.items():
                with subprocess.Popen(command, start_new_session=options.own_session, **QUIET):
                    turns[name].append(measure_latencies(connection, options.seconds))
    rows = (summarize(name, latencies) for name, latencies in turns.items())
    show("Latency of redis at 500 requests/s", rows, as_json=False)


if __name__ == "__main__":
    main()
