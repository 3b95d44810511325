"""Simulates other machines: different files in /proc or /sys, a full disk, or another user."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Mapping
from multiprocessing import get_context
from pathlib import Path

from tests.environment import MOUNTS, OTHER_USER

_CLONE_NEWNS = 0x20000  # <sched.h>
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000  # <sys/mount.h>


def on_machine[T](files: Mapping[str, Path | None], function: Callable[[], T], user: int = 0) -> T:
    """Call a function in a forked child with its own mounts, and return its result.

    ``files`` maps each mount point to the file or directory to bind there, or to None for an empty
    tmpfs of 1 MB. A non-zero ``user`` is the child's UID and GID. The test is skipped where
    either is forbidden.
    """
    if files:
        MOUNTS.require()
    if user:
        OTHER_USER.require()
    fork = get_context("fork")
    source, sink = fork.Pipe(duplex=False)

    def run() -> None:
        if files:
            _mount(files)
        if user:
            os.setgroups([])
            os.setresgid(user, user, user)
            os.setresuid(user, user, user)
        sink.send(function())

    child = fork.Process(target=run)
    child.start()
    sink.close()
    try:
        result: T = source.recv()
    finally:
        child.join()
    return result


def _mount(files: Mapping[str, Path | None]) -> None:
    libc = ctypes.CDLL(None, use_errno=True)

    def check(return_value: int) -> None:
        assert return_value == 0, os.strerror(ctypes.get_errno())

    check(libc.unshare(_CLONE_NEWNS))
    check(libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None))
    for mount_point, source in files.items():
        if source is None:
            check(libc.mount(b"none", mount_point.encode(), b"tmpfs", 0, b"size=1m"))
        else:
            check(libc.mount(bytes(source), mount_point.encode(), None, _MS_BIND, None))


def leave_room(disk: Path, room: int) -> None:
    """Fill a file system until only ``room`` bytes are free."""
    filler = disk / "others"
    filler.unlink(missing_ok=True)
    status = os.statvfs(disk)
    filler.write_bytes(bytes(max(0, status.f_bavail * status.f_frsize - room)))


def make_process(proc: Path, pid: int, parent: int, command: str, start_tick: int = 0) -> None:
    """Add a process to a fake /proc. It is named after its program, or its bash script."""
    directory = proc / f"{pid}"
    directory.mkdir(exist_ok=True)
    name = Path(command.removeprefix("bash ").split()[0]).name[:15]
    (directory / "stat").write_text(
        f"{pid} ({name}) S {parent}{' 0' * 17} {start_tick}{' 0' * 30}\n"
    )
    (directory / "cmdline").write_text(command.replace(" ", "\0") + "\0")
    for file in ("status", "maps"):
        (directory / file).touch()
