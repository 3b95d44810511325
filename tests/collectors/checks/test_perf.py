"""Each check of the doctor on what machines, users and containers may look like."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kvtop.collectors.perf.errors import tracefs_access_command, tracepoints_unreadable
from kvtop.doctor.environment import (
    check_debug_information,
    check_debuginfod,
    check_python_frames,
    check_temporary_files,
    check_terminal,
    check_tools,
)
from kvtop.doctor.perf import (
    Check,
    CheckState,
    check_capabilities,
    check_cpu_limit,
    check_features,
    check_hardware,
    check_kernel_names,
    check_paranoid,
    check_tracepoints,
    check_version,
    container_kind,
    perf_checks,
)
from kvtop.linux.permissions import Permissions, read_permissions
from tests.machine import NOBODY, on_machine

ROOT = Permissions(frozenset({"PERFMON", "SYS_ADMIN", "SYS_PTRACE", "IPC_LOCK"}), 0, 0)
USER = Permissions(frozenset(), 0, 1000)


def mendable(check: Check) -> bool:
    """Not ok, with what it costs and a command or advice."""
    return check.state is not CheckState.OK and bool(check.cost) and bool(check.remedy)


def test_rights_of_root_of_a_user_and_in_a_container(tmp_path: Path) -> None:
    status = tmp_path / "status"

    def rights(capabilities: str, seccomp: int) -> Permissions:
        status.write_text(f"CapEff:\t{capabilities}\nSeccomp:\t{seccomp}\n")
        return on_machine({"/proc/self/status": status}, read_permissions)

    root = rights("000001ffffffffff", 0)
    assert root.perfmon and "SYS_PTRACE" in root.capabilities
    user = rights("0000000000000000", 2)
    assert not user.perfmon and user.seccomp == 2
    granted = rights("0000004000000000", 0)
    assert granted.capabilities == {"PERFMON"} and granted.perfmon
    # What the kernel says of this very process, and of another user's.
    assert read_permissions().uid == os.geteuid()
    assert on_machine({}, read_permissions, NOBODY).uid == NOBODY


def test_perf_that_is_too_old_is_missing() -> None:
    assert check_version("6.1.187", "6.18.4").state is CheckState.OK
    assert "older" in check_version("6.1.187", "6.18.4").found
    old = check_version("4.19.5", "6.18.4")
    assert old.state is CheckState.MISSING and old.needed and mendable(old)


@pytest.mark.parametrize(
    ("paranoid", "rights", "state"),
    [
        (2, USER, CheckState.DEGRADED),
        (4, USER, CheckState.DEGRADED),
        (1, USER, CheckState.OK),
        (-1, USER, CheckState.OK),
        (4, ROOT, CheckState.OK),
    ],
)
def test_perf_event_paranoid(paranoid: int, rights: Permissions, state: CheckState) -> None:
    check = check_paranoid(paranoid, rights)
    assert check.state is state
    assert mendable(check) == (state is not CheckState.OK)


def test_capabilities() -> None:
    assert check_capabilities(ROOT).state is CheckState.OK
    assert mendable(check_capabilities(USER))


def test_kernel_names() -> None:
    address = "ffffffff81000000 T start\n"
    hidden = "0000000000000000 T start\n"
    assert check_kernel_names("0", address).state is CheckState.OK
    restricted = check_kernel_names("1", hidden)
    assert restricted.remedy == "sudo sysctl kernel.kptr_restrict=0"
    paranoid = check_kernel_names("0", hidden)
    assert "perf_event_paranoid" in paranoid.remedy


def test_hardware_events() -> None:
    lacking = check_hardware(["cache-misses:u"])
    assert lacking.state is CheckState.DEGRADED and "cache-misses" in lacking.found
    assert "cycles" not in lacking.found


def test_tracepoints(tmp_path: Path) -> None:
    assert "mount -t tracefs" in check_tracepoints(ROOT, tmp_path / "no").remedy
    (tmp_path / "events" / "sched").mkdir(parents=True)
    assert check_tracepoints(ROOT, tmp_path).state is CheckState.OK
    # Directories that can be listed are not enough: perf reads the files in them.
    (event := tmp_path / "events/sched/sched_switch").mkdir(parents=True, exist_ok=True)
    (event / "format").mkdir()
    unreadable = check_tracepoints(ROOT, tmp_path)
    assert unreadable.state is CheckState.DEGRADED
    assert (
        unreadable.remedy == tracefs_access_command(tmp_path)
        and "gid=$(id -g)" in unreadable.remedy
    )
    assert f"run {tracefs_access_command()}" in tracepoints_unreadable(True)


def test_container_is_told_by_its_traces(tmp_path: Path) -> None:
    assert container_kind(tmp_path) == ""
    (tmp_path / "proc" / "1").mkdir(parents=True)
    (tmp_path / "proc" / "1" / "cgroup").write_text("0::/kubepods/pod1\n")
    assert container_kind(tmp_path) == "kubernetes"
    (tmp_path / ".dockerenv").touch()
    assert container_kind(tmp_path) == "docker"


def test_cpu_limit() -> None:
    assert check_cpu_limit(None).state is CheckState.OK
    assert "1.5 CPUs" in check_cpu_limit(1.5).found


def test_how_perf_was_built() -> None:
    """Lines of perf 6.1's ``perf version --build-options``."""
    built = "             libunwind: [ on  ]  # HAVE_LIBUNWIND_SUPPORT\n"
    none = "             libunwind: [ OFF ]  # HAVE_LIBUNWIND_SUPPORT\n"
    assert check_features(built)[0].state is CheckState.OK
    assert check_features(none)[0].state is CheckState.MISSING
    assert not check_features(none)[0].needed


def test_python_frames() -> None:
    assert check_python_frames((3, 13), True).state is CheckState.OK
    assert "3.13" in check_python_frames((3, 11), False).remedy
    assert "built" in check_python_frames((3, 13), False).found


def test_debug_symbols_are_found_by_build_id(tmp_path: Path) -> None:
    assert mendable(check_debug_information("/lib/libc.so.6", "abcdef", tmp_path))
    (tmp_path / "ab").mkdir()
    (tmp_path / "ab" / "cdef.debug").touch()
    assert check_debug_information("/lib/libc.so.6", "abcdef", tmp_path).state is CheckState.OK


async def test_debug_symbols_are_fetched_where_a_server_has_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DEBUGINFOD_CACHE_PATH", str(tmp_path / "cache"))
    monkeypatch.setenv("DEBUGINFOD_URLS", f"file://{tmp_path}/")
    assert mendable(await check_debuginfod("abcdef"))
    (tmp_path / "buildid/abcd").mkdir(parents=True)
    (tmp_path / "buildid/abcd/debuginfo").write_text("names")
    assert (await check_debuginfod("abcd")).state is CheckState.OK
    monkeypatch.setenv("PATH", "/nonexistent")
    assert "debuginfod" in (await check_debuginfod("abcd")).remedy


def test_tools_and_room() -> None:
    tools = {c.name: c for c in check_tools({"objdump": False, "stdbuf": True})}
    assert "binutils" in tools["objdump"].remedy and tools["stdbuf"].state is CheckState.OK
    full = {tempfile.gettempdir(): Path("/proc")}
    assert mendable(on_machine(full, check_temporary_files))
    asked = "from kvtop.doctor import environment as e; print(e.check_temporary_files())"
    command = ["prlimit", "--fsize=0", sys.executable, "-c", asked]
    nowhere = subprocess.check_output(command, text=True)
    assert "No usable temporary directory" in nowhere


def test_terminals() -> None:
    large = os.terminal_size((120, 40))
    good = check_terminal({"TERM": "xterm", "COLORTERM": "truecolor"}, True, "UTF-8", large)
    assert {check.state for check in good} == {CheckState.OK}
    dumb = check_terminal({"TERM": "dumb"}, True, "ASCII", os.terminal_size((20, 5)))
    assert {check.state for check in dumb} == {CheckState.DEGRADED}
    assert [check.name for check in dumb] == ["screen", "characters", "size"]
    assert "16" in check_terminal({"TERM": "linux"}, True, "UTF-8", large)[0].found


async def test_no_perf_is_the_only_thing_said_of_perf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    (check,) = await perf_checks(USER)
    assert check.needed and check.state is CheckState.MISSING and "not installed" in check.found
