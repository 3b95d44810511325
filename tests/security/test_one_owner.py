"""Tests that another user's process cannot join a watched service, or replace it on restart."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from typing import Any

import pytest

from kvtop.collectors.privacy import ForeignProcesses
from kvtop.collectors.target_watch import TargetWatch
from kvtop.linux.process_owner import FirstOwners, user_of
from kvtop.linux.process_tree import children_of
from kvtop.targets.attach import AttachError, comm_of, resolve
from kvtop.targets.lookup import find_services
from kvtop.targets.rules import ProcessSelection, find
from tests.collectors.helpers import KVTOP, processes, read_line, running, send_line, until
from tests.environment import PID_NAMESPACES, needs, needs_bpf, needs_perf
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.targets import compile_c
from tests.security.test_followed_servers import text_so_far

pytestmark = pytest.mark.live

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
CRON = """
import os, signal, sys
print()
for line in sys.stdin:
    uid, *program = line.split()
    os.seteuid(int(uid))
    if not os.fork():
        os.setresuid(*3 * [int(uid)])
        print(os.getpid())
        os.execvp(program[0], program) if program else signal.pause()
    os.seteuid(0)
"""
"""Like `MASTER`, but kvtop cannot catch a child while it still runs as root."""
POOLS = """
import os, signal, socket, sys
listeners = [socket.create_server((host, {port})) for host in ("127.0.0.1", "127.0.0.2")]
print()
for line in sys.stdin:
    uid, pool, *code = line.split()
    if not os.fork():
        listeners.pop(1 - int(pool)).close()
        os.setuid(int(uid))
        print(os.getpid())
        exec(compile(open(code[0]).read(), code[0], "exec")) if code else signal.pause()
"""
"""Like PHP-FPM, it holds the sockets of both pools, and a worker keeps only that of its own."""
BRIEF_JOB = """
#include <time.h>
__attribute__((noinline)) void pay_salaries(void) { for (volatile int i = 0; i < 100000; i++); }
int main(void) { while (clock() < CLOCKS_PER_SEC / 50) pay_salaries(); }
"""
DROPS_ROOT = SHOP.format(port=0) + f"import os; os.setuid({ATTACKER}); input('dropped\\n')"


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
    assert find_services([word], owners).pids == (first.pid,)
    end(first)

    sandbox.start_python(SHOP.format(port=port))

    with pytest.raises(AttachError, match="another owner"):
        find_services([word], owners)


def test_a_name_follows_its_process_from_root_to_one_user(sandbox: Sandbox) -> None:
    first, owners = sandbox.start_python(DROPS_ROOT, **AS_ROOT), FirstOwners()
    find_services([NAME], owners)
    send_line(first, b"")
    read_line(first)
    owners.follow_user_changes()
    end(first)

    sandbox.start_python(SHOP.format(port=0), user=ATTACKER + 1)
    second = sandbox.start_python(SHOP.format(port=0))

    assert find_services([NAME], owners).pids == (second.pid,)


def test_a_name_does_not_follow_a_process_that_only_acts_for_a_user(sandbox: Sandbox) -> None:
    code = DROPS_ROOT.replace("setuid", "seteuid")
    first, owners = sandbox.start_python(code, **AS_ROOT), FirstOwners()
    find_services([NAME], owners)
    send_line(first, b"")
    read_line(first)
    owners.follow_user_changes()

    assert not owners.allows(NAME, sandbox.start("sleep", "100").pid)


def test_a_pattern_does_not_come_to_match_a_stranger(sandbox: Sandbox) -> None:
    selection = ProcessSelection(name=f"^{NAME}$")
    first = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)
    find(selection)

    sandbox.start_python(SHOP.format(port=0))
    second = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)

    assert set(find(selection).pids) == {first.pid, second.pid}


@needs(PID_NAMESPACES)
def test_root_of_a_container_is_not_the_hosts_root(sandbox: Sandbox) -> None:
    owners = FirstOwners()
    owners.remember(NAME, [os.getpid()])
    runtime = sandbox.start("unshare", "-pf", "sh", "-c", "echo; sleep 100", **AS_ROOT)
    assert read_line(runtime)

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
    foreign_pids = ForeignProcesses([master.pid], warnings.append)

    assert start_child(master, f"{ATTACKER}") not in foreign_pids
    assert start_child(master, f"{ATTACKER + 1}") in foreign_pids
    assert len(warnings) == 1


async def test_a_worker_counts_although_its_user_was_left_out_before(
    sandbox: Sandbox,
) -> None:
    master = sandbox.start_python(MASTER, **AS_ROOT)
    foreign_pids = ForeignProcesses([master.pid], print)
    helper = start_child(master, f"{ATTACKER} sleep 100")
    await until(lambda: comm_of(helper) == "sleep")
    assert helper in foreign_pids

    worker = start_child(master, f"{ATTACKER}")

    await until(lambda: worker not in foreign_pids)


def test_a_port_stands_only_for_the_workers_that_hold_its_socket(sandbox: Sandbox) -> None:
    port = free_port()
    master = sandbox.start_python(POOLS.format(port=port), **AS_ROOT)
    of_other_pool = start_child(master, f"{ATTACKER + 1} 1")
    found = find_services([f"127.0.0.1:{port}"], FirstOwners())
    foreign_pids = ForeignProcesses(found.pids, print, found.sockets)

    assert of_other_pool in foreign_pids
    assert start_child(master, f"{ATTACKER} 0") not in foreign_pids
    assert of_other_pool in foreign_pids


@pytest.mark.parametrize(("wrapper", "is_stranger"), [("timeout 100", False), ("setsid -fw", True)])
def test_a_master_below_the_target_has_to_be_in_its_session(
    sandbox: Sandbox, wrapper: str, is_stranger: bool
) -> None:
    parent = sandbox.start(*wrapper.split(), "python3", "-uc", MASTER, **AS_ROOT)
    read_line(parent)
    worker = start_child(parent, f"{ATTACKER}")
    try:
        assert (worker in ForeignProcesses([parent.pid], print)) is is_stranger
    finally:
        os.kill(worker, signal.SIGKILL)  # It is outside of the sandbox's process group.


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


@needs_perf
@needs_bpf
async def test_a_recording_lacks_the_arguments_and_files_of_another_users_child(
    sandbox: Sandbox,
) -> None:
    master, recording = sandbox.start_python(CRON, **AS_ROOT), sandbox.root_only / "run.kvtop"
    start_child(master, f"{ATTACKER}")
    for name in "orders", "salaries":
        os.mkfifo(sandbox.directory / name)
        (sandbox.directory / name).chmod(0o666)

    def starts_traced_children() -> bool:
        start_child(master, f"{ATTACKER + 1} sed -n p {sandbox.directory}/salaries")
        start_child(master, f"{ATTACKER} sed -n p {sandbox.directory}/orders")
        time.sleep(0.2)  # This limits the number of children.
        return '"sed","sed -n p' in text_so_far(recording)

    options = ["--once", "--no-redact", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, str(master.pid)]) as (kvtop,):
        await until(lambda: '"TargetsChanged",' in text_so_far(recording))
        await until(starts_traced_children)
        kvtop.terminate()
        kvtop.communicate()

    assert "orders" in text_so_far(recording)
    assert "salaries" not in text_so_far(recording)


SERVES_ITSELF = """
import http.server, socket, sys, threading
server = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()
for _ in range(3):
    with socket.create_connection(server.server_address) as client:
        client.sendall(b"GET /%s-page HTTP/1.0\\r\\n\\r\\n" % sys.argv[1].encode())
        client.recv(1000)
"""


@needs_perf
def test_without_bpf_a_recording_lacks_the_functions_of_another_users_brief_child(
    sandbox: Sandbox,
) -> None:
    reaps = "import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)"
    master, recording = sandbox.start_python(reaps + CRON, **AS_ROOT), sandbox.root_only / "a.kvtop"
    start_child(master, f"{ATTACKER}")
    compile_c(BRIEF_JOB, job := sandbox.directory / "job")
    job.chmod(0o755)

    options = ["--once", "--no-bpf", "--duration", "3", "--record", str(recording)]
    with processes([*KVTOP, *options, str(master.pid)]) as (kvtop,):
        while kvtop.poll() is None:
            start_child(master, f"{ATTACKER + 1} {job}")
            time.sleep(0.05)  # This limits the number of children.

    text = text_so_far(recording)
    assert '"SampleBatch"' in text and "pay_salaries" not in text


@pytest.mark.slow
@needs_perf
@needs_bpf
async def test_a_recording_lacks_the_arguments_and_routes_of_another_users_brief_child(
    sandbox: Sandbox,
) -> None:
    listens = "import socket; listener = socket.create_server(('127.0.0.1', 0))"
    reaps = "import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)"
    master = sandbox.start_python(f"{listens}\n{reaps}{CRON}", **AS_ROOT)
    start_child(master, f"{ATTACKER}")
    recording, script = sandbox.root_only / "run.kvtop", sandbox.directory / "job.py"
    script.write_text("import os; os.dup2(os.open(os.devnull, os.O_WRONLY), 2)" + SERVES_ITSELF)

    def starts_traced_children() -> bool:
        for user, name in (ATTACKER + 1, "salaries"), (ATTACKER, "orders"):
            start_child(master, f"{user} true {name}")
            start_child(master, f"{user} python3 {script} {name}")
        time.sleep(0.3)  # This limits the number of children.
        text = text_so_far(recording)
        return "true orders" in text and text.count("GET /orders-page") > 3

    options = ["--once", "--no-redact", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, str(master.pid)]) as (kvtop,):
        await until(lambda: '"TargetsChanged",' in text_so_far(recording))
        await until(starts_traced_children)
        kvtop.terminate()
        kvtop.communicate()

    assert "salaries" not in text_so_far(recording)


@pytest.mark.slow
@needs_perf
async def test_a_recording_of_a_port_lacks_the_other_pool(sandbox: Sandbox) -> None:
    for name in "shop", "payroll":
        (sandbox.directory / f"{name}.py").write_text(f"while True: hash('key of {name}')\n")
    port, recording = free_port(), sandbox.root_only / "run.kvtop"
    master = sandbox.start_python(POOLS.format(port=port), **AS_ROOT)
    start_child(master, f"{ATTACKER + 1} 1 {sandbox.directory}/payroll.py")

    options = ["--once", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, f"127.0.0.1:{port}"]) as (kvtop,):
        await until(lambda: "are left out" in text_so_far(recording))
        start_child(master, f"{ATTACKER} 0 {sandbox.directory}/shop.py")
        await until(lambda: "key of shop" in text_so_far(recording))
        kvtop.terminate()
        kvtop.communicate()

    assert "key of payroll" not in text_so_far(recording)


async def test_a_run_notes_that_its_target_has_given_up_root(sandbox: Sandbox) -> None:
    first, selection = sandbox.start_python(DROPS_ROOT, **AS_ROOT), ProcessSelection()
    found = find_services([NAME], selection.first_owners)
    send_line(first, b"")

    async with running(TargetWatch(resolve(found.pids), selection, print), print):
        await until(lambda: user_of(first.pid) == ATTACKER)
        await until(lambda: selection.first_owners.allows(NAME, first.pid))


@pytest.mark.slow
@needs_perf
def test_watch_passes_over_a_decoy_for_the_restarted_service(sandbox: Sandbox) -> None:
    first = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)
    options = ["--on", "cpu>90%", "--output-dir", str(sandbox.root_only)]
    with processes([*KVTOP, "watch", *options, NAME]) as (watch,):
        assert watch.stdout is not None and read_line(watch).startswith(b"Watching")
        news = (line for line in watch.stdout if line.startswith((b"Watching", b"Nothing")))
        sandbox.start_python(SHOP.format(port=0))
        end(first)
        assert b"another owner" in next(news)

        second = sandbox.start_python(SHOP.format(port=0), **AS_ROOT)

        assert f"({second.pid})".encode() in next(news)
