"""The diagnosis names the application's own functions and lines, not library code."""

from __future__ import annotations

import json
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from kvtop.collectors.bpf.python_program import why_not_in_kernel
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import kvtop
from tests.e2e.terminal import Terminal
from tests.environment import needs_bpf, needs_perf, needs_tool

pytestmark = pytest.mark.live

REPORTS = """\
import json

def total_of(rows):
    copy = ""
    for row in rows:
        copy = "%s%s" % (copy, row * 40)
    return len(copy)

def export():
    while True:
        total_of(json.loads(json.dumps(["row"] * 4000)))

export()
"""


@pytest.mark.slow
@needs_perf
def test_time_in_memmove_is_attributed_to_the_python_caller(tmp_path: Path) -> None:
    script = tmp_path / "reports.py"
    script.write_text(REPORTS)
    command = [sys.executable, "-m", "kvtop", "--", sys.executable, str(script)]
    with Terminal(command, 80, 24, tmp_path) as terminal:
        terminal.wait_for(r"total_of \(reports\.py:6\)")
        terminal.keys("f")
        terminal.wait_for(r"total_of[\s\S]*mem(move|cpy)")
        terminal.keys("a")
        # With BPF, the interpreter's start-up is in the same graph, and fills the small screen.
        first = "total_of" if why_not_in_kernel() else "Py_RunMain"
        terminal.wait_for(rf"{first}[\s\S]*all frames")
        terminal.keys("Escape")
        terminal.wait_for(r"total_of \(reports\.py:6\)")
        terminal.keys("q")
        terminal.wait_for("Quit and terminate")
        terminal.keys("y")
        assert terminal.wait_exit() == 0


SHOP = """\
import asyncio
import sys
import time

def charge_card():
    time.sleep(0.2)

async def serve(reader, writer):
    while await reader.readline():
        charge_card()
        writer.write(b"paid\\n")

async def main():
    async with await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[1])) as server:
        await server.serve_forever()

asyncio.run(main())
"""


def buy(port: int, stop: threading.Event) -> None:
    """Send requests back to back until ``stop`` is set."""
    while not stop.is_set():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as shop:
            while not stop.is_set():
                shop.sendall(b"book\n")
                if not shop.recv(100):
                    break


@needs_bpf
def test_the_function_that_blocks_the_event_loop_is_named_and_enter_opens_it(
    tmp_path: Path,
) -> None:
    script = tmp_path / "shop.py"
    script.write_text(SHOP)
    (port,) = free_ports(1)
    stop = threading.Event()
    command = [sys.executable, "-m", "kvtop", "--", sys.executable, str(script), str(port)]
    with ExitStack() as stack:
        terminal = stack.enter_context(Terminal(command, 100, 30, tmp_path))
        clients = stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(stop.set)
        for _ in range(3):
            clients.submit(buy, port, stop)
        terminal.wait_for(
            r"sleeping in serve →[\s│]+charge_card \(shop\.py:6\)[\s\S]*event loop is blocked"
        )
        terminal.keys("0", "Enter")  # The whole outline, and then the evidence.
        terminal.wait_for(r"serve[\s\S]*def charge_card")
        terminal.keys("Escape")
        terminal.wait_for(r"event loop is blocked")
        terminal.keys("q")
        terminal.wait_for("Quit and terminate")
        terminal.keys("y")
        assert terminal.wait_exit() == 0


BASKET = """\
function priceOf(order) {
  let sum = 0;
  for (let n = 0; n < 3e6; n++) sum += (n * order) % 7;
  return sum;
}
for (let order = 1; process.cpuUsage().user < 2e6; order++) priceOf(order);
"""


@pytest.mark.slow
@needs_tool("node")
@needs_perf
def test_nodejs_functions_have_names_and_lines(tmp_path: Path) -> None:
    script = tmp_path / "basket.mjs"
    script.write_text(BASKET)
    result = kvtop("--once", "--json", "--full", "--", "node", script, cwd=tmp_path)
    report = json.loads(result.stdout)
    assert "s in priceOf (basket.mjs:1)" in report["findings"][0]["text"], result.stdout
    assert not list(Path("/tmp").glob(f"perf-{report['usage'][0]['pid']}.map"))
    assert list(tmp_path.iterdir()) == [script]
