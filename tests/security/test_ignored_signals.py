"""Signals that kvtop's caller ignores, as nohup does, stay ignored. Its children still end."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.linux.procfs import process_exists
from tests.collectors.helpers import KVTOP, installed, processes, read_line, until
from tests.environment import needs_perf

pytestmark = pytest.mark.live

CALLER = ("env", "--ignore-signal=HUP,INT,QUIT,TERM,CHLD,PROF", "--block-signal=USR1")
PRINT_SIGNALS = ("grep", "-E", "^Sig(Ign|Blk)", "/proc/self/status")
PARENT_OF_HELPER = """
import asyncio
from kvtop.linux.subprocesses import Child
async def main():
    print((await Child.spawn(["sleep", "100"], graceful=True)).pid, flush=True)
    input()
asyncio.run(main())
"""


def ignores(pid: int, number: signal.Signals) -> bool:
    mask = Path(f"/proc/{pid}/status").read_text().partition("SigIgn:")[2].split()[0]
    return bool(int(mask, 16) >> (number - 1) & 1)


@needs_perf
@pytest.mark.parametrize("caller", [("env",), CALLER], ids=["default", "ignored"])
def test_a_command_has_the_signals_that_it_would_without_kvtop(caller: tuple[str, ...]) -> None:
    alone = subprocess.check_output([*caller, *PRINT_SIGNALS])

    assert subprocess.check_output([*caller, *KVTOP, "--once", "--", *PRINT_SIGNALS]) == alone


@needs_perf
def test_a_command_under_nohup_outlives_a_hangup() -> None:
    script = "echo begun; read line; echo finished"
    with processes(["setsid", "nohup", *KVTOP, "--once", "--", "sh", "-c", script]) as (job,):
        assert read_line(job) == b"begun\n"
        assert ignores(job.pid, signal.SIGHUP)

        os.killpg(job.pid, signal.SIGHUP)

        assert job.communicate(b"\n")[0] == b"finished\n"
        assert job.returncode == 0


@pytest.mark.slow
@needs_perf
def test_watch_ignores_them_also_while_it_waits_for_a_restart(tmp_path: Path) -> None:
    name = f"shop{os.getpid()}"
    (tmp_path / name).symlink_to("/bin/sleep")
    watching = [*CALLER, *KVTOP, "watch", "--on", "cpu>90%", "--output-dir", str(tmp_path), name]
    with processes([str(tmp_path / name), "100"], watching) as (service, watch):
        assert read_line(watch).startswith(b"Watching")
        service.kill()
        assert watch.stdout is not None
        assert any(b"Waiting for it" in line for line in watch.stdout)

        assert all(ignores(watch.pid, n) for n in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))


def test_the_stores_server_ignores_a_hangup_under_nohup(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    config = tmp_path / "test.conf"
    config.write_text(f"node0ip=127.0.0.1\nnode0port={port}\n")
    with processes(["nohup", installed("raft_server"), "-f", str(config)]) as (server,):
        assert server.stdout is not None
        assert any(line.startswith(b"Started") for line in server.stdout)

        assert ignores(server.pid, signal.SIGHUP)


@pytest.mark.parametrize("option", ["--ignore-signal=INT", "--block-signal=INT"])
async def test_a_helper_dies_with_kvtop_whatever_that_inherited(option: str) -> None:
    with processes(["env", option, sys.executable, "-c", PARENT_OF_HELPER]) as (parent,):
        helper = int(read_line(parent))

        parent.kill()

        await until(lambda: not process_exists(helper), seconds=20)
