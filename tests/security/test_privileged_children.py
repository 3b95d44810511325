"""A recording lacks the children that the targets' owner could not inspect, and no others."""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.linux.credentials import CAP_DAC_OVERRIDE
from tests.collectors.helpers import KVTOP, kvtop, processes, send_line, until
from tests.environment import needs_bpf, needs_perf, needs_tool
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.targets import compile_c, recorded_text
from tests.security.test_followed_servers import text_so_far

pytestmark = [pytest.mark.live, needs_perf, needs_tool("setpriv")]

NET_BIND_SERVICE = 1 << 10
PROGRAM = """
#include <stdlib.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>
__attribute__((noinline)) void NAME(void) { for (volatile int i = 0; i < 1000000; i++); }
int main(int count, char **arguments) {
    if (count > 2) {
        setgid(0), setuid(0);
        if (!fork()) execv(arguments[2], arguments + 2);
        return wait(0) < 0;
    }
    while (clock() < atof(arguments[1]) * CLOCKS_PER_SEC) NAME();
}
"""
"""It works for some seconds. Given a command, it runs that as root instead, like sudo."""


@pytest.fixture(autouse=True)
def programs(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(sandbox.directory)
    for name in "own", "other":
        compile_c(PROGRAM, sandbox.directory / name, f"-DNAME=work_of_{name}")
    for name, owner, mode in ("setuid", (0, ATTACKER), 0o4750), ("setgid", (ATTACKER, 0), 0o2750):
        os.chown(shutil.copy("other", name), *owner)
        Path(name).chmod(mode)


def as_user(uid: int, script: str) -> str:
    return f"setpriv --reuid {uid} --regid {uid} --clear-groups sh -c '{script}'"


def names_in(text: str) -> set[str]:
    return {name for name in ("own", "other") if f"work_of_{name}" in text}


def names_in_run(script: str, *options: str) -> set[str]:
    kvtop("--once", *options, "--record", "root/run.kvtop", "--", "sh", "-c", script, check=True)
    return names_in(recorded_text(Path("root/run.kvtop")))


@pytest.mark.parametrize(
    "child",
    [
        "./setuid 1.5",
        "./setgid 1.5",
        "./setuid 0 ./other 1.5",
        "for _ in 1 2 3 4 5 6 7 8; do ./setuid 0.04; done",
        "for _ in 1 2 3 4 5 6 7 8; do ./setuid 0 ./other 0.04; done",
    ],
)
def test_a_child_that_gains_privileges_is_left_out_of_a_command(child: str) -> None:
    assert names_in_run(as_user(ATTACKER, f"./own 0.5; {child}; true")) == {"own"}


def test_a_second_user_is_left_out_of_a_command() -> None:
    first, second = as_user(ATTACKER, "./own 1.5"), as_user(ATTACKER + 1, "./other 1.5")

    assert names_in_run(f"{first}; {second}; true") == {"own"}


def test_roots_own_children_and_the_first_user_are_kept() -> None:
    assert names_in_run(f"{as_user(ATTACKER, './own 0.5')}; ./other 0.5; true") == {"own", "other"}


def test_the_user_that_the_command_itself_becomes_is_kept() -> None:
    first, second = as_user(ATTACKER + 1, "./other 1.5"), as_user(ATTACKER, "./own 1.5; true")

    assert "own" in names_in_run(f"{first}; exec {second}")


def test_a_server_that_may_bind_low_ports_is_kept() -> None:
    give_capability(Path("own"), NET_BIND_SERVICE)

    assert names_in_run(as_user(ATTACKER, "./own 1.5; true")) == {"own"}


@pytest.mark.parametrize("child", ["./setuid 1.5", "./setuid 0 ./other 1.5"])
async def test_a_child_that_gains_privileges_is_left_out_of_an_attached_program(
    sandbox: Sandbox, child: str
) -> None:
    shell = sandbox.start("sh", "-c", f"read _; {child}; ./own 60; true", cwd=sandbox.directory)
    recording = sandbox.root_only / "run.kvtop"

    options = ["--once", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, str(shell.pid)]) as (running,):
        await until(lambda: '"PipelineStats",' in text_so_far(recording))
        send_line(shell, b"")
        await until(lambda: "own" in names_in(text_so_far(recording)))
        running.terminate()
        report, _ = running.communicate()

    assert names_in(text_so_far(recording)) == {"own"}
    assert b"gain privileges" in b" ".join(report.split())


WAITS_FOR_FILE = """
#include <fcntl.h>
#include <unistd.h>
int main(void) {
    int file = open("root/private_ledger", O_CREAT | O_WRONLY, 0600);
    for (int i = 0; i < 20; i++) write(file, "x", 1), fsync(file);
}
"""


def make_setuid(program: Path) -> None:
    os.chown(program, 0, ATTACKER)
    program.chmod(0o4750)


def make_setgid(program: Path) -> None:
    os.chown(program, ATTACKER, 0)
    program.chmod(0o2750)
    Path("root").chmod(0o770)


def give_capability(program: Path, capability: int = CAP_DAC_OVERRIDE) -> None:
    revision_2_and_effective = 0x02000001  # struct vfs_cap_data
    attribute = struct.pack("<II12x", revision_2_and_effective, capability)
    os.setxattr(program, "security.capability", attribute)


def details_of_brief_child(script: str) -> set[str]:
    names_in_run(script)
    text = recorded_text(Path("root/run.kvtop"))
    return {detail for detail in ("--its-option", "private_ledger") if detail in text}


BRIEF_RUNS = "for _ in $(seq 20); do ./brief --its-option; sleep 0.05; done"


@needs_bpf
@pytest.mark.parametrize("elevate", [make_setuid, make_setgid, give_capability])
def test_a_brief_child_that_gains_privileges_leaves_no_details(
    sandbox: Sandbox, elevate: Callable[[Path], None]
) -> None:
    elevate(compile_c(WAITS_FOR_FILE, sandbox.directory / "brief"))

    assert details_of_brief_child(as_user(ATTACKER, BRIEF_RUNS)) == set()
    assert Path("root/private_ledger").exists()


@needs_bpf
def test_a_brief_child_of_a_second_user_is_left_out() -> None:
    first, second = as_user(ATTACKER, "./own 1.5"), as_user(ATTACKER + 1, "./other 0.02")

    assert names_in_run(f"{first}; for _ in $(seq 40); do {second}; done") == {"own"}


@needs_bpf
def test_a_brief_child_of_the_owner_keeps_its_details(sandbox: Sandbox) -> None:
    compile_c(WAITS_FOR_FILE, sandbox.directory / "brief")

    assert "--its-option" in details_of_brief_child(as_user(ATTACKER, BRIEF_RUNS))


def test_perf_alone_shows_that_a_brief_child_has_gained_privileges() -> None:
    runs = "./own 0.5; for _ in $(seq 40); do ./setuid 0.02; done"

    assert names_in_run(as_user(ATTACKER, runs), "--no-bpf") == {"own"}
