"""A process that poses as a node of the store cannot direct kvtop to another server."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvtop.collectors.cluster.store_processes import store_of
from kvtop.util.process import NODE_MODULE
from kvtop.workload.status import RequestTotals


@contextmanager
def posing_as_node(status_port: int, *sockets: socket.socket) -> Iterator[int]:
    """Yield the PID of a process that has a node's command line, and holds these sockets."""
    options = f"--id 0 --peers 0=127.0.0.1:1 --cluster 1 --status-port {status_port}".split()
    command = [sys.executable, "-Sc", "print(flush=True); input()", NODE_MODULE, *options]
    fds = [each.fileno() for each in sockets]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, pass_fds=fds) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


@pytest.mark.live
@pytest.mark.parametrize("names_port", [True, False])
@pytest.mark.parametrize("is_its_own", [True, False])
def test_only_a_port_of_the_process_itself_is_used(is_its_own: bool, names_port: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1] if names_port else 0
        with posing_as_node(port, *([server] if is_its_own else [])) as pid:
            assert (store_of([pid]) is not None) is is_its_own


@pytest.mark.parametrize("bucket", [[10**6, 1], [500, 1 << 60], [-1, 1], ["x", 1]])
def test_forged_request_totals_are_refused(bucket: list[object]) -> None:
    with pytest.raises(ValueError, match="invalid request totals"):
        RequestTotals.from_json({"reads": 0, "latencies": [bucket], "longest": 1.0})
