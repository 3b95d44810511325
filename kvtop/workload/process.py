"""Lets child processes end with their parent; names of threads and signals. Light to import.

``python -m kvtop.workload.process PID COMMAND ...`` runs a command that ends with the process PID.
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

_PR_SET_PDEATHSIG = 1  # prctl(2)
_PR_SET_CHILD_SUBREAPER = 36
_libc = ctypes.CDLL(None)
"""Loaded here: after a fork it may be too late."""


def module_command(module: str, *python_options: str) -> list[str]:
    """Return the command line that runs a module in a child of this interpreter.

    Plain ``python -m`` puts the current directory first on ``sys.path``, so a stray ``asyncio.py``
    there would run with our privileges. ``-P`` leaves that directory out.
    """
    return [sys.executable, "-P", *python_options, "-m", module]


def die_with_parent(parent: int, by: signal.Signals = signal.SIGKILL) -> None:
    """Ask the kernel for a signal when ``parent`` dies; exit if it is dead. Good as ``preexec_fn``.

    ``parent`` 0 means that nobody started this process to end with it.
    """
    if not parent:
        return
    _libc.prctl(_PR_SET_PDEATHSIG, by, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)  # it died between the fork and the prctl


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # a real-time one
        return f"signal {number}"


def adopt_orphans() -> None:
    """Become the parent of what a child has started, when that child ends."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def raise_open_file_limit(wanted: int) -> int:
    """Allow this process ``wanted`` open files if possible; return how many it may have."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted


def start_thread(name: str, run: Callable[..., object], *arguments: object) -> threading.Thread:
    """Run a function in a daemon thread, whose name perf and ps show, too."""
    thread = threading.Thread(target=run, args=arguments, name=name, daemon=True)
    thread.start()
    with suppress(OSError):
        Path(f"/proc/self/task/{thread.native_id}/comm").write_text(name)
    return thread


def main() -> int:
    """Become the command: PR_SET_PDEATHSIG survives execve(2)."""
    die_with_parent(int(sys.argv[1]))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)  # Python ignores them, and so would the command
    command = sys.argv[2:]
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"ERROR: {command[0]} cannot be run: {error.strerror}", file=sys.stderr)
        return 127


if __name__ == "__main__":
    sys.exit(main())
