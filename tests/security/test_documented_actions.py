"""The table in SECURITY.md agrees with the system calls that kvtop and its helpers really make."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.linux.procfs import threads_of
from kvtop.linux.scheduling import NICE_LEVELS
from tests.collectors.helpers import KVTOP
from tests.environment import needs_perf, needs_tool, tool
from tests.security.attacker import Sandbox
from tests.security.targets import BUSY_C_PROGRAM, compile_c, wait_until_ready
from tests.security.test_jvm import SPIN
from tests.security.test_nodejs import BUSY_SCRIPT

pytestmark = [
    pytest.mark.live,
    needs_perf,
    needs_tool("strace"),
]

SECURITY_POLICY = (Path(__file__).parents[2] / "SECURITY.md").read_text()
TRACED_CALLS = (
    "openat,ptrace,process_vm_readv,process_vm_writev,connect,setpriority,sched_setscheduler,"
    "kill,tkill,tgkill,rt_sigqueueinfo,rt_tgsigqueueinfo,pidfd_send_signal"
)
OWN_FILES = r"/dev/stdout|/proc/\d+/autogroup|\.pyc|/tmp/perf-vdso|/private-tmp/"
"""What kvtop, Python and perf create for themselves, whatever the target is."""
GO_SERVER = """package main
import ("fmt"; "net")
func main() {
    listener, _ := net.Listen("tcp", "127.0.0.1:0")
    fmt.Println("ready")
    listener.Accept()
}
"""
Command = list[str | Path]


def c_command(directory: Path) -> Command:
    return [compile_c(BUSY_C_PROGRAM, directory / "busy")]


def go_command(directory: Path) -> Command:
    tool("go").require()
    (directory / "server.go").write_text(GO_SERVER)
    subprocess.run(["go", "build", "server.go"], cwd=directory, check=True, umask=0o022)
    return [directory / "server"]


def python_command(directory: Path) -> Command:
    return ["python3", "-u", "-c", "print('ready')\nwhile True: pass"]


def nodejs_command(directory: Path) -> Command:
    return ["node", "-e", BUSY_SCRIPT]


def java_command(directory: Path) -> Command:
    tool("javac").require()
    (directory / "Spin.java").write_text(SPIN)
    subprocess.run(["javac", "Spin.java"], cwd=directory, check=True, umask=0o022)
    return ["java", "-XX:+PerfDisableSharedMem", "-cp", directory, "Spin"]


def php_command(directory: Path) -> Command:
    tool("php").require()
    return ["php", "-n", "-r", 'echo "ready\\n"; while (true);']


def ruby_command(directory: Path) -> Command:
    tool("ruby").require()
    return ["ruby", "-e", 'puts "ready"; $stdout.flush; loop { }']


TARGETS: dict[str, Callable[[Path], Command]] = {
    "C, C++, Rust": c_command,
    "Go": go_command,
    "Python": python_command,
    "Node.js": nodejs_command,
    "Java": java_command,
    "PHP": php_command,
    "Ruby": ruby_command,
}


def documented_actions() -> dict[str, dict[str, bool]]:
    """Return the table of SECURITY.md: for each kind of target, whether each action happens."""
    table = SECURITY_POLICY[SECURITY_POLICY.index("| Target |") :].partition("\n\n")[0]
    header, _, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in table.split("\n")
    )
    return {
        target: {action: cell != "no" for action, cell in zip(header[1:], cells, strict=True)}
        for target, *cells in rows
    }


def traced_actions(trace: str, pid: int, thread_ids: str) -> dict[str, bool]:
    """Return whether a trace has each of the table's actions. ``thread_ids`` is a regex."""
    patterns = {
        "Reads its memory": rf'process_vm_readv\({pid},|"/proc/({thread_ids})/mem", O_RDONLY',
        "Writes its memory": rf'process_vm_writev\(|/({thread_ids})/mem", O_(RDWR|WRONLY)',
        "Uses ptrace": r"\bptrace\(",
        "Sends a signal": rf"(kill|sigqueueinfo)\(-?({thread_ids}),|_send_signal\(\d+</proc/{pid}>",
        "Connects to it": r"\bconnect\((?!.*nscd)",
        "Creates a file": rf"openat\((?!.*({OWN_FILES})).*O_CREAT",
    }
    return {action: re.search(pattern, trace) is not None for action, pattern in patterns.items()}


def test_every_row_of_the_table_is_checked() -> None:
    assert documented_actions().keys() == TARGETS.keys()


@pytest.mark.parametrize("kind", TARGETS)
@pytest.mark.alone
def test_kvtop_does_exactly_what_the_table_says(kind: str, sandbox: Sandbox) -> None:
    target = wait_until_ready(sandbox.start(*TARGETS[kind](sandbox.directory)))
    log = sandbox.root_only / "trace"
    strace = ["strace", "--seccomp-bpf", "-fyqq", "-e", f"trace={TRACED_CALLS}", "-o", log]

    command = [*strace, *KVTOP, "--once", "--duration", "6", str(target.pid)]
    (sandbox.root_only / "private-tmp").mkdir()
    environment = os.environ | {"TMPDIR": str(sandbox.root_only / "private-tmp")}
    subprocess.run(command, env=environment, capture_output=True, check=True, timeout=100)

    trace, thread_ids = log.read_text(), "|".join(map(str, threads_of(target.pid)))
    assert traced_actions(trace, target.pid, thread_ids) == documented_actions()[kind]
    assert not re.search(rf"(setpriority\(\w+, |sched_setscheduler\()({thread_ids}),", trace)
    nice_values = re.findall(r"setpriority\(PRIO_PROCESS, \d+, (-?\d+)", trace)
    assert nice_values[0] == "10"
    assert set(map(int, nice_values)) <= set(NICE_LEVELS)
    assert "SCHED_BATCH" in trace


@pytest.mark.alone
def test_the_machine_screen_only_reads_the_busiest_processes(sandbox: Sandbox) -> None:
    kinds = "Java", "Node.js"
    pids = [
        wait_until_ready(sandbox.start(*TARGETS[kind](sandbox.directory))).pid for kind in kinds
    ]
    log = sandbox.root_only / "trace"
    strace = ["strace", "--seccomp-bpf", "-fyqq", "-e", f"trace={TRACED_CALLS}", "-o", log]

    command = [*strace, *KVTOP, "--once", "--duration", "6", "-a"]
    (sandbox.root_only / "private-tmp").mkdir()
    environment = os.environ | {"TMPDIR": str(sandbox.root_only / "private-tmp")}
    subprocess.run(command, env=environment, capture_output=True, check=True, timeout=100)

    for kind, pid in zip(kinds, pids, strict=True):
        thread_ids = "|".join(map(str, threads_of(pid)))
        assert traced_actions(log.read_text(), pid, thread_ids) == documented_actions()[kind]


@pytest.mark.parametrize("nice", NICE_LEVELS)
def test_every_priority_is_documented(nice: int) -> None:
    assert re.search(rf"nice\s{nice}\b", SECURITY_POLICY)
