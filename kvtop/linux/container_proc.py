"""Lets py-spy see which threads of a container sleep, without entering the container.

py-spy takes thread IDs from the interpreter's memory, where they are those of the container's PID
namespace, and looks their state up in /proc. From outside it finds none, and counts every thread as
running. So it gets a private /proc in which the container's thread IDs lead to the real threads.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping
from pathlib import Path

from kvtop.linux.credentials import check_libc_result

_CLONE_NEWNS = 0x20000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000
_PROC = Path("/proc")
_REAL_PROC = _PROC / "real"
_PROCESS_ENTRIES = "cmdline", "comm", "cwd", "exe", "maps", "mem", "ns", "root", "stat", "status"

_libc = ctypes.CDLL(None, use_errno=True)


def show_threads_by_inner_id(pid: int, outer_by_inner_id: Mapping[int, int]) -> None:
    """Replace /proc for this process alone. Call it between fork and exec, with CAP_SYS_ADMIN.

    Raises OSError only if /proc was left unusable.
    """
    try:
        check_libc_result(_libc.unshare(_CLONE_NEWNS))
        _mount("none", _PROC, flags=_MS_PRIVATE | _MS_REC)
    except OSError:
        return  # A security module forbids it. py-spy then guesses which threads are idle.
    os.umask(0o022)
    # The working directory keeps the real /proc within reach after it has been covered.
    os.chdir(_PROC)
    _mount("none", _PROC, file_system="tmpfs")
    _REAL_PROC.mkdir()
    _mount(".", _REAL_PROC, flags=_MS_BIND)
    (_PROC / "self").symlink_to(_REAL_PROC / "self")
    tasks = _PROC / str(pid) / "task"
    tasks.mkdir(parents=True)
    for name in _PROCESS_ENTRIES:
        (tasks.parent / name).symlink_to(_REAL_PROC / str(pid) / name)
    for inner_id, outer_id in outer_by_inner_id.items():
        thread = _REAL_PROC / str(pid) / "task" / str(outer_id)
        (tasks / str(inner_id)).symlink_to(thread)
        if inner_id != pid:
            (_PROC / str(inner_id)).symlink_to(thread)


def _mount(source: str, target: Path, file_system: str = "", flags: int = 0) -> None:
    result = _libc.mount(
        source.encode(), bytes(target), file_system.encode(), ctypes.c_ulong(flags), None
    )
    check_libc_result(result)
