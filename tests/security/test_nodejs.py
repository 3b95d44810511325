"""Node.js gets function names without being stopped, and loses no signal."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP, processes
from tests.environment import needs_perf, needs_tool
from tests.security.targets import compile_c, function_names, wait_until_ready

pytestmark = [
    pytest.mark.live,
    needs_perf,
    needs_tool("node"),
]

ECHO_SIGNALS = """
#include <signal.h>
#include <unistd.h>
static void on_signal(int number) { write(1, "x", 1); }
__attribute__((constructor)) static void install(void) { signal(SIGRTMIN + 5, on_signal); }
"""
BUSY_SCRIPT = """
function work() { let sum = 0; for (let i = 0; i < 1e7; i++) sum += i % 7; return sum; }
require("fs").writeSync(1, "ready\\n");
for (;;) work();
"""


@pytest.mark.alone
def test_busy_nodejs_loses_no_signal_and_has_names(tmp_path: Path) -> None:
    compile_c(ECHO_SIGNALS, tmp_path / "echo.so", "-shared", "-fPIC")
    command = ["env", "LD_PRELOAD=./echo.so", "node", "-e", BUSY_SCRIPT]
    with processes(command, cwd=tmp_path) as (node,):
        assert wait_until_ready(node).stdout is not None
        arguments = ["--once", "--json", "--full", "--readonly", "--duration", "6", str(node.pid)]
        with subprocess.Popen([*KVTOP, *arguments], stdout=subprocess.PIPE) as watcher:
            while not select.select([watcher.stdout], [], [], 0)[0]:
                # The kernel queues real-time signals, so each one must come back.
                node.send_signal(signal.SIGRTMIN + 5)
                assert select.select([node.stdout], [], [], 30)[0], "a signal was lost"
                os.read(node.stdout.fileno(), 1)
            report = json.loads(watcher.communicate()[0])

    assert "work" in function_names(report)
