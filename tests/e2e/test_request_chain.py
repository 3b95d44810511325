"""kvtop attaches to a front server, and finds the cause of its slow requests in another one."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.collectors.helpers import kvtop
from tests.environment import needs_bpf

pytestmark = [
    pytest.mark.live,
    needs_bpf,
]

SERVER = """
import sys, time, urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

def wait_for_stock():
    time.sleep(0.4)

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if len(sys.argv) > 1:
            urllib.request.urlopen(f"http://127.0.0.1:{sys.argv[1]}/stock").read()
        else:
            wait_for_stock()
        self.send_response(200)
        self.end_headers()

server = HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
"""
CLIENT = """
import sys, urllib.request
print(flush=True)
while True:
    urllib.request.urlopen(f"http://127.0.0.1:{sys.argv[1]}/orders/4711?token=hunter2").read()
"""


@contextmanager
def started(script: Path, *arguments: str) -> Iterator[tuple[int, str]]:
    """Run a script within the block, and yield its PID and first line of output."""
    command = [sys.executable, str(script), *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            yield process.pid, process.stdout.readline().decode().strip()
        finally:
            process.kill()


@pytest.fixture
def chain(tmp_path: Path) -> Iterator[tuple[int, int]]:
    """Provide the PIDs of a front server under load, and of the server that it calls."""
    server, client = tmp_path / "shop.py", tmp_path / "client.py"
    server.write_text(SERVER)
    client.write_text(CLIENT)
    with ExitStack() as stack:
        back, back_port = stack.enter_context(started(server))
        front, front_port = stack.enter_context(started(server, back_port))
        stack.enter_context(started(client, front_port))
        yield front, back


@pytest.mark.alone  # The other server's sampler has to start within the run.
def test_the_cause_is_found_in_the_server_behind_the_target(chain: tuple[int, int]) -> None:
    front, back = chain

    output = kvtop("--attach", str(front), "--once", "--json", "--duration", "9").stdout

    finding = json.loads(output)["findings"][0]
    text = finding["text"]
    assert "GET /orders/{id}" in text
    assert f"(PID {back})" in text
    assert 'waiting for "GET /stock" in python' in text
    # Whether the row also names the caller depends on how much of the time was attributed.
    (row,) = (row for row in finding["outline"] if "is sleeping in " in row["text"])
    assert row["text"].endswith(" wait_for_stock (shop.py:6)")
    assert "hunter2" not in output


@pytest.mark.slow
def test_no_other_process_is_examined_with_zero_hops(chain: tuple[int, int]) -> None:
    front, _ = chain

    output = kvtop(
        "-p", str(front), "--once", "--json", "--full", "--duration", "9", "--hops", "0"
    ).stdout

    assert "GET /orders/{id}" in output
    assert "wait_for_stock" not in output


@pytest.mark.slow
def test_requests_are_not_traced_on_request(chain: tuple[int, int]) -> None:
    front, _ = chain

    output = kvtop(
        "-p", str(front), "--once", "--json", "--full", "--duration", "5", "--no-requests"
    ).stdout

    assert "--no-requests is set" in output
    assert "GET /orders" not in output
