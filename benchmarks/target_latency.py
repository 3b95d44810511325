"""Measures what kvtop's dashboard costs the server that it watches: latency and throughput.

    python -m benchmarks.target_latency [--rounds 3] [--start-seconds 10] [--seconds 4]

For the latency, a client sends 500 GETs per second to redis on a fixed schedule, and counts each
from the time when it was due. For the throughput, redis-benchmark saturates redis, so that two
cores leave none for kvtop. Each round starts a new kvtop, and measures without it before and after,
so that a drift in the machine's speed cancels out. Run it as root on an idle machine.
"""

from __future__ import annotations

import argparse
import socket
import time
from collections.abc import Callable, Iterator
from statistics import fmean, median, quantiles
from typing import NamedTuple

from benchmarks.tables import Line, show
from benchmarks.targets import RedisServer, redis_server, running, saturating_load
from benchmarks.terminal_run import KVTOP, TerminalRun, compile_kvtop

REQUESTS_PER_SECOND = 500
REQUEST = b"*2\r\n$3\r\nGET\r\n$6\r\nabsent\r\n"
RAMP_SECONDS = 0.7
"""How long redis-benchmark runs before its requests count, so that all clients have connected."""

Wait = Callable[[float], None]
"""Lets some seconds pass. While kvtop runs, its output has to be read meanwhile."""


class Turns(NamedTuple):
    """The results of one round: latencies in milliseconds, and throughputs in requests/s."""

    p99_unwatched: float
    p99_starting: float
    p99_watched: float
    throughput_unwatched: float
    throughput_watched: float


def measure_p99(server: RedisServer, seconds: float, wait: Wait) -> float:
    """Return the 99th percentile of the latency in milliseconds."""
    latencies = []
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        started_at = time.monotonic()
        for number in range(round(REQUESTS_PER_SECOND * seconds)):
            due_at = started_at + number / REQUESTS_PER_SECOND
            wait(max(0.0, due_at - time.monotonic()))
            connection.sendall(REQUEST)
            connection.recv(16)
            latencies.append(1000 * (time.monotonic() - due_at))
    return quantiles(latencies, n=100)[-1]


def measure_throughput(server: RedisServer, seconds: float, wait: Wait) -> float:
    """Return the requests per second of the saturated server, by its own count."""

    def served() -> int:
        return server.client.info("stats")["total_commands_processed"]

    with running(saturating_load(server)):
        wait(RAMP_SECONDS)
        before, started_at = served(), time.monotonic()
        wait(seconds)
        return (served() - before) / (time.monotonic() - started_at)


def run_round(server: RedisServer, start_seconds: float, seconds: float) -> Turns:
    """Measure without kvtop, with it, and without it again."""
    throughput_before = measure_throughput(server, seconds / 2, time.sleep)
    p99_unwatched = measure_p99(server, seconds, time.sleep)
    with TerminalRun([*KVTOP, str(server.pid)]) as kvtop:
        p99_starting = measure_p99(server, start_seconds, kvtop.read)
        p99_watched = measure_p99(server, seconds, kvtop.read)
        throughput_watched = measure_throughput(server, seconds, kvtop.read)
        kvtop.wait_for("GET")  # It has really measured the requests.
    throughput_after = measure_throughput(server, seconds / 2, time.sleep)
    throughput_unwatched = fmean((throughput_before, throughput_after))
    return Turns(p99_unwatched, p99_starting, p99_watched, throughput_unwatched, throughput_watched)


def summarize(rounds: list[Turns], start_seconds: float) -> Iterator[Line]:
    """Yield the medians over the rounds, and the range of the changes."""
    p99_unwatched, p99_starting, p99_watched, unwatched, watched = zip(*rounds, strict=True)
    phases = {f"in kvtop's first {start_seconds:g} s": p99_starting, "afterwards": p99_watched}
    for phase, p99 in phases.items():
        added = [ours - plain for ours, plain in zip(p99, p99_unwatched, strict=True)]
        yield {
            "redis": f"p99 at {REQUESTS_PER_SECOND} requests/s, {phase}",
            "without_kvtop": f"{median(p99_unwatched):.2f} ms",
            "with_kvtop": f"{median(p99):.2f} ms",
            "change": f"{median(added):+.2f} ms",
            "range": f"{min(added):+.2f} to {max(added):+.2f} ms",
        }
    kept = [ours / plain for ours, plain in zip(watched, unwatched, strict=True)]
    yield {
        "redis": f"throughput when saturated, after kvtop's first {start_seconds:g} s",
        "without_kvtop": f"{median(unwatched):,.0f}/s",
        "with_kvtop": f"{median(watched):,.0f}/s",
        "change": f"{median(kept):.2f}×",
        "range": f"{min(kept):.2f} to {max(kept):.2f}×",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--start-seconds", type=float, default=10.0, help="length of kvtop's start")
    parser.add_argument("--seconds", type=float, default=4.0, help="length of the other turns")
    options = parser.parse_args()
    compile_kvtop()
    with redis_server() as server:
        rounds = [
            run_round(server, options.start_seconds, options.seconds) for _ in range(options.rounds)
        ]
    show("Effect on the target", summarize(rounds, options.start_seconds), as_json=False)


if __name__ == "__main__":
    main()
