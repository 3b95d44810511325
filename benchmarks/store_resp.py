"""Run redis-benchmark (Debian: redis-tools) against the RESP port of a three-node cluster.

    python -m benchmarks.store_resp [--seconds 3] [--json]

Values have 256 bytes. Every write is synced on a majority, and every read is linearizable. A run
that is interrupted by a leader change is repeated.
"""

from __future__ import annotations

import argparse
import csv
import io
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.tables import Line, show
from kvtop.workload.supervisor.plan import free_ports

NODES = 3
COMMANDS = "set,get,incr,mset"
LOADS = ((1, 1), (8, 1), (64, 1), (64, 16))
"""The number of connections and the pipeline depth."""
_ATTEMPTS = 3
_CALIBRATION_OPERATIONS = 400
"""Operations per connection in a calibration run, which sets the length of the real one."""


class BenchmarkError(Exception):
    """The cluster did not start, or redis-benchmark did not finish."""


@contextmanager
def cluster() -> Iterator[range]:
    """Run three nodes with ``kvtop server``, and yield their RESP ports."""
    ports = free_ports(NODES)
    (base,) = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="kvtop-bench-") as name:
        path = Path(name) / "test.conf"
        lines = [f"node{n}ip=127.0.0.1\nnode{n}port={port}\n" for n, port in enumerate(ports)]
        path.write_text("".join(lines))
        process = subprocess.Popen(
            [
                *(sys.executable, "-m", "kvtop", "server", "--config", str(path)),
                *("--resp-port", str(base)),
            ],
            stderr=subprocess.DEVNULL,
            process_group=0,
        )
        try:
            yield range(base, base + NODES)
        finally:
            process.terminate()
            process.wait()


def _leader_port(ports: range) -> int:
    for _ in range(200):
        for port in ports:
            if b"role:master" in _info(port):
                return port
        time.sleep(0.1)
    raise BenchmarkError("no leader after 20 s")


def _info(port: int) -> bytes:
    command = ["redis-cli", "-p", str(port), "INFO"]
    return subprocess.run(command, capture_output=True, check=False).stdout


def measure(ports: range, connections: int, pipeline: int, operations: int) -> list[Line]:
    """Run redis-benchmark once, and return a row for each command."""
    for _ in range(_ATTEMPTS):
        process = subprocess.run(
            [
                *("redis-benchmark", "-p", str(_leader_port(ports)), "-t", COMMANDS, "--csv"),
                *("-c", str(connections), "-P", str(pipeline), "-n", str(operations)),
                *("-d", "256", "-r", "10000"),
            ],
            capture_output=True,
            text=True,
            check=False,
        )
        if process.returncode == 0:
            break
    else:
        raise BenchmarkError(
            f"redis-benchmark: {(process.stderr or process.stdout).strip()[-300:]}"
        )
    return [
        {
            "command": row["test"],
            "connections": connections,
            "pipeline": pipeline,
            "operations_per_second": float(row["rps"]),
            "p50_ms": float(row["p50_latency_ms"]),
            "p99_ms": float(row["p99_latency_ms"]),
            "worst_ms": float(row["max_latency_ms"]),
        }
        for row in csv.DictReader(io.StringIO(process.stdout))
    ]


def measure_all(seconds: float, max_connections: int) -> Iterator[Line]:
    """Measure every load, for about ``seconds`` per command."""
    with cluster() as ports:
        for connections, pipeline in LOADS:
            if connections > max_connections:
                continue
            slowest = min(
                float(str(line["operations_per_second"]))
                for line in measure(
                    ports, connections, pipeline, _CALIBRATION_OPERATIONS * connections
                )
            )
            yield from measure(ports, connections, pipeline, max(100, int(slowest * seconds)))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3.0, help="approximate time per command")
    parser.add_argument("--max-connections", type=int, default=64, help="skip heavier loads")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    # Turn SIGTERM into an exception, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    show(
        "redis-benchmark", measure_all(arguments.seconds, arguments.max_connections), arguments.json
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
