"""A service has one owner: no stranger's process joins it, or takes its place after a restart."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from typing import Any

import pytest

from kvtop.collectors.cluster.external import _matching
from kvtop.collectors.targets.attach import AttachError
from kvtop.collectors.targets.lookup import pids_of_services
from kvtop.collectors.targets.rules import Selection, find
from kvtop.collectors.targets.services import Strangers
from kvtop.linux.owners import FirstOwners, user_of
from kvtop.linux.process_tree import children_of
from tests.collectors.helpers import KVTOP, needs_perf, processes, read_line, send_line, until
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.test_followed_servers import text_so_far

AS_ROOT: dict[str, Any] = {"user": 0, "group": 0}
NAME = f"shop{os.getpid()}"
SHOP = f"""
import pathlib, socket
pathlib.Path("/proc/self/comm").write_text("{NAME}")
listener = socket.create_server(("127.0.0.1", {{port}}))
input("ready\\n")
"""
MASTER = """
import os, signal, sys
print()
for line in sys.stdin:
    uid, *program = line.split()
    if not os.fork():
        os.setuid(int(uid))
        print(os.getpid())
        if program:
            os.execvp(program[0], program)
        signal.pause()
"""
"""For each line, it starts a worker of that user, or else the given program."""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def start_child(master: subprocess.Popen[bytes], line: str) -> int:
    send_line(master, line.encode())
    return int(read_line(master))


def end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


@pytest.mark.parametrize("by_port", [False, True])
def test_a_name_or_port_does_not_move_to_a_stranger(sandbox: Sandbox, by_port: bool) -> None:
    port, owners = free_port(), FirstOwners()
    word = f":{port}" if by_port else NAME
    first = sandbox.start_python(SHOP.format(port=port), **AS_ROOT)
    assert pids_of_services([word], owners) == (first.pid,)
    end(first)

    sandbox.start_python(SHOP.format(port=port))

    with pytest.raises(AttachError, match="another owner"):
        pids_of_services([word], owners)


def test_a_pattern_does_not_come_to_match_a_stranger(sandbox: Sandbox) -> None:
    selection = Selection(name=f"^{NAME}$")
    first = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)
    find(selection)

    sandbox.start_python(SHOP.format(port=0))
    second = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)

    assert set(find(selection).pids) == {first.pid, second.pid}


def test_a_stranger_does_not_become_the_node_of_a_cluster(sandbox: Sandbox) -> None:
    owners = FirstOwners()
    assert _matching("node", {os.getpid(): "node"}, owners)

    assert not _matching("node", {sandbox.start("sleep", "100").pid: "node"}, owners)


def test_root_of_a_container_is_not_the_hosts_root(sandbox: Sandbox) -> None:
    owners = FirstOwners()
    owners.remember(NAME, [os.getpid()])
    runtime = sandbox.start("unshare", "-pf", "sh", "-c", "echo; sleep 100", **AS_ROOT)
    if not read_line(runtime):
        pytest.skip("needs root, to create a PID namespace")

    assert not owners.allows(NAME, children_of(runtime.pid)[0])


def test_a_setuid_program_that_has_become_root_is_still_its_callers(sandbox: Sandbox) -> None:
    program = sandbox.directory / "python"
    shutil.copy("/usr/bin/python3", program)
    os.chown(program, 0, ATTACKER)
    program.chmod(0o4750)
    process = sandbox.start(program, "-Iuc", "import os; os.setuid(0); input('ready\\n')")
    read_line(process)

    assert user_of(process.pid) == ATTACKER


def test_a_master_may_get_workers_of_one_user_after_kvtop_has_attached(sandbox: Sandbox) -> None:
    master, warnings = sandbox.start_python(MASTER, **AS_ROOT), list[str]()
    strangers = Strangers([master.pid], warnings.append)

    assert start_child(master, f"{ATTACKER}") not in strangers
    assert start_child(master, f"{ATTACKER + 1}") in strangers
    assert len(warnings) == 1


@pytest.mark.parametrize(("wrapper", "is_stranger"), [("timeout 100", False), ("setsid -fw", True)])
def test_a_master_below_the_target_has_to_be_in_its_session(
    sandbox: Sandbox, wrapper: str, is_stranger: bool
) -> None:
    parent = sandbox.start(*wrapper.split(), "python3", "-uc", MASTER, **AS_ROOT)
    read_line(parent)
    worker = start_child(parent, f"{ATTACKER}")
    try:
        assert (worker in Strangers([parent.pid], print)) is is_stranger
    finally:
        os.kill(worker, signal.SIGKILL)  # It is outside of the sandbox's process group.


@pytest.mark.gate
@pytest.mark.e2e
@needs_perf
async def test_a_recording_lacks_another_users_program_of_the_same_parent(sandbox: Sandbox) -> None:
    for name in "shop", "payroll":
        (sandbox.directory / f"{name}.py").write_text(f"while True: hash('key of {name}')\n")
    master, recording = sandbox.start_python(MASTER, **AS_ROOT), sandbox.root_only / "run.kvtop"
    start_child(master, f"{ATTACKER}")
    start_child(master, f"{ATTACKER + 1} python3 {sandbox.directory}/payroll.py")
    start_child(master, f"{ATTACKER} python3 {sandbox.directory}/shop.py")

    options = ["--once", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, str(master.pid)]) as (kvtop,):
        await until(lambda: "key of shop" in text_so_far(recording))
        kvtop.terminate()
        report, _ = kvtop.communicate()

    assert b"are left out" in report
    assert "key of payroll" not in text_so_far(recording)


@pytest.mark.e2e
@needs_perf
def test_watch_passes_over_a_decoy_for_the_restarted_service(sandbox: Sandbox) -> None:
    first = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)
    options = ["--on", "cpu>90%", "--output", str(sandbox.root_only)]
    with processes([*KVTOP, "watch", *options, NAME]) as (watch,):
        assert watch.stdout is not None and read_line(watch).startswith(b"Watching")
        news = (line for line in watch.stdout if line.startswith((b"Watching", b"Nothing")))
        sandbox.start_python(SHOP.format(port=0))
        end(first)
        assert b"another owner" in next(news)

        second = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)

        assert f"({second.pid})".encode() in next(news)
