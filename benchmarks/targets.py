"""Starts the programs that the benchmarks watch, and stops them again."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import redis

from kvtop.workload.supervisor.plan import free_ports

_SECONDS_TO_LISTEN = 10.0


class RedisServer(NamedTuple):
    """A private redis-server."""

    pid: int
    port: int
    client: redis.Redis


def allow_many_descriptors() -> None:
    """Raise the limit on open files, for this process and those that it starts."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


@contextmanager
def running(command: Sequence[str], hides_errors: bool = False) -> Iterator[int]:
    """Run a program within the block and yield its PID. Its children end with it."""
    nothing = subprocess.DEVNULL
    errors = nothing if hides_errors else None
    with subprocess.Popen(
        command, stdin=nothing, stdout=nothing, stderr=errors, process_group=0
    ) as process:
        try:
            yield process.pid
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def redis_server() -> Iterator[RedisServer]:
    """Run a redis-server that saves nothing. The block begins when it listens."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        tempfile.TemporaryDirectory() as directory,
        running([*command, "--tcp-backlog", "4096", "--dir", directory]) as pid,
        redis.Redis("127.0.0.1", port) as client,
    ):
        wait_for_listener(port)
        yield RedisServer(pid, port, client)


def wait_for_listener(port: int) -> None:
    """Wait until a server on this machine accepts connections."""
    deadline = time.monotonic() + _SECONDS_TO_LISTEN
    while time.monotonic() < deadline:
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)
    raise SystemExit(f"No server has started on port {port}.")


def saturating_load(server: RedisServer) -> list[str]:
    """Return the command of 50 clients that send SET and GET as fast as the server answers."""
    return ["redis-benchmark", "-p", str(server.port), "-t", "set,get", "-c", "50", "-l", "-q"]
