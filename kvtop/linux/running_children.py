"""Keeps track of the child processes that work for kvtop."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kvtop.linux import scheduling

KILL_TIMEOUT_SECONDS = 2.0
"""How long to wait for a killed child before abandoning it. A process blocked on FUSE can survive
SIGKILL."""
_running_pids: set[int] = set()


def running_children() -> frozenset[int]:
    """Return the PID of each `Child` and `helper_process`. Any thread may call this."""
    return frozenset(_running_pids)


def add_child(pid: int) -> None:
    """Register a child that has started."""
    _running_pids.add(pid)


def remove_child(pid: int) -> None:
    """Forget a child that has been reaped or abandoned."""
    _running_pids.discard(pid)


@contextmanager
def helper_process(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Register a process as one of kvtop's helpers during the block, then kill and reap it."""
    add_child(process.pid)
    scheduling.add_helper(process.pid)
    try:
        yield
    finally:
        process.kill()
        scheduling.remove_helper(process.pid)
        with suppress(subprocess.TimeoutExpired):
            process.wait(KILL_TIMEOUT_SECONDS)
        remove_child(process.pid)
