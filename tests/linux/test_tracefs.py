"""Tests that root can use tracepoints without tracefs mounted, and leaves no mount behind."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.collectors.perf.errors import count_once
from kvtop.collectors.trace.syscalls import Syscalls
from kvtop.collectors.trace.tracepoints import read_formats
from kvtop.commands.doctor.check import CheckState
from kvtop.commands.doctor.perf import check_tracepoints
from kvtop.linux import tracefs
from kvtop.linux.permissions import read_permissions
from kvtop.linux.subprocesses import Child
from kvtop.model.events import Event
from kvtop.model.events.trace import SyscallRow, TraceReading
from tests.collectors.helpers import collect, of_kind, processes
from tests.environment import MOUNTS, NOBODY, TRACEPOINTS, needs, needs_perf
from tests.machine import on_machine

CALLS_GETPPID = "import os, time\nwhile True: os.getppid(); time.sleep(0.01)"

pytestmark = [pytest.mark.live, needs(MOUNTS), needs(TRACEPOINTS)]


def hiding_tracefs(tmp_path: Path) -> dict[str, Path]:
    """Return the bind mounts that cover tracefs with an empty directory."""
    empty = tmp_path / "empty"
    empty.mkdir()
    mount_points = str(tracefs.MOUNT_POINT), "/sys/kernel/debug"
    return {path: empty for path in mount_points if Path(path).is_dir()}


def without_tracefs[T](tmp_path: Path, function: Callable[[], T]) -> T:
    """Call a function in a mount namespace without tracefs, and check that it leaks no mount."""

    def call() -> tuple[T, bool]:
        # Shared mounts, as under systemd, would propagate a careless mount back to us.
        subprocess.run(["mount", "--make-rshared", "/"], check=True)
        assert tracefs.find_mount() is None
        mounts = Path("/proc/self/mountinfo")
        before = mounts.read_text()
        return function(), mounts.read_text() == before

    result, mounts_are_unchanged = on_machine(hiding_tracefs(tmp_path), call)
    assert mounts_are_unchanged
    return result


def test_tracepoint_formats_are_read_from_a_private_mount(tmp_path: Path) -> None:
    formats = without_tracefs(tmp_path, lambda: read_formats(["sched:sched_switch"]))

    assert "prev_pid" in formats["sched:sched_switch"].fields


@needs_perf
def test_perf_stat_counts_a_tracepoint(tmp_path: Path) -> None:
    error, unsupported = without_tracefs(
        tmp_path, lambda: asyncio.run(count_once("sched:sched_switch", 60))
    )

    assert (error, unsupported) == ("", [])


@needs_perf
def test_the_syscall_view_has_rows(tmp_path: Path) -> None:
    def calls_in(events: list[Event]) -> set[str]:
        rows = [row for reading in of_kind(events, TraceReading) for row in reading.rows]
        return {row.call for row in of_kind(rows, SyscallRow)}

    def trace() -> set[str]:
        with processes([sys.executable, "-c", CALLS_GETPPID]) as (program,):
            collector = Syscalls([program.pid])
            return calls_in(asyncio.run(collect(collector, lambda e: "getppid" in calls_in(e))))

    assert "getppid" in without_tracefs(tmp_path, trace)


def test_doctor_reports_the_private_mount(tmp_path: Path) -> None:
    check = without_tracefs(tmp_path, lambda: check_tracepoints(read_permissions()))

    assert check.state is CheckState.OK
    assert "mounts it privately" in check.detail


def test_an_ordinary_user_gets_no_private_mount(tmp_path: Path) -> None:
    def is_available_to_nobody() -> bool:
        os.setresuid(NOBODY, NOBODY, NOBODY)
        return tracefs.is_available()

    assert not without_tracefs(tmp_path, is_available_to_nobody)


@needs_perf
def test_in_a_chroot_perf_sees_the_same_paths_as_kvtop(tmp_path: Path) -> None:
    root, output = tmp_path / "root", tmp_path / "output"
    root.mkdir()

    async def read_link_under_perf(link: str) -> None:
        command = ["perf", "stat", "-e", "task-clock", "--", "readlink", link]
        with output.open("w") as file:
            async with await Child.spawn(command, stdout=file.fileno()) as perf:
                await perf.wait()

    def in_chroot() -> Path:
        subprocess.run(["mount", "--rbind", "/", root], check=True)
        os.chroot(root)
        executable = Path(f"/proc/{os.getpid()}/exe")
        asyncio.run(read_link_under_perf(str(executable)))
        return executable.readlink()

    expected = on_machine(hiding_tracefs(tmp_path), in_chroot)

    assert output.read_text() == f"{expected}\n"
