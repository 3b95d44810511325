"""Helpers for child processes and threads. This module is cheap to import.

``python -m kvtop.util.process PID COMMAND...`` runs a command that dies with its parent, PID.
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
from importlib.util import find_spec
from pathlib import Path

from kvtop.util.signals import stop_ignoring

NODE_MODULE = "kvtop.workload.node.main"
"""The module that runs a node of the Raft store. A running node is recognized by this name in its
command line."""
CRASH_SIGNALS = signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE
_PR_SET_PDEATHSIG = 1  # prctl(2)
_PR_SET_CHILD_SUBREAPER = 36
_COMMAND_NOT_FOUND = 127  # the exit code that a shell uses
_libc = ctypes.CDLL(None)
"""The C library, loaded at import time because dlopen is not safe between fork and exec."""
# glibc loads this library when the first daemon thread exits, and aborts if memory is short then.
with suppress(OSError):
    ctypes.CDLL("libgcc_s.so.1")


def module_command(module: str) -> list[str]:
    """Return the command line that runs a module in a child of this interpreter.

    Plain ``python -m`` puts the current directory first on ``sys.path``, so a stray ``asyncio.py``
    there would run with our privileges. ``-P`` leaves that directory out.
    """
    return [sys.executable, "-P", "-m", module]


def isolated_python_command(module: str, *packages: str) -> list[str]:
    """Return a command line that runs ``main()`` of a kvtop module in an isolated interpreter.

    The start-up code in site-packages is skipped. Only ``packages``, kvtop and msgspec are sure to
    be importable.
    """
    specs = filter(None, map(find_spec, ("kvtop", "msgspec", *packages)))
    locations = [str(Path(spec.origin).parents[1]) for spec in specs if spec.origin]
    code = f"import os, sys; sys.path += {locations!r}; from {module} import main; main()"
    code += "; sys.stdout.flush(); os._exit(0)"  # Skip the teardown, which kvtop would wait for.
    return [sys.executable, "-I", "-S", "-c", code]


def isolated_python_environment() -> dict[str, str]:
    """Return the minimal environment that some Python builds need for `isolated_python_command`."""
    return {name: os.environ[name] for name in ["LD_LIBRARY_PATH"] if name in os.environ}


def die_with_parent(parent: int, by: signal.Signals = signal.SIGKILL) -> None:
    """Have the kernel send the signal ``by`` when the parent dies, or exit if it already has.

    Does nothing if ``parent`` is 0. It is safe to use as a ``preexec_fn``.
    """
    if not parent:
        return
    stop_ignoring(by)
    _libc.prctl(_PR_SET_PDEATHSIG, by, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)  # The parent died between the fork and the prctl.


def signal_name(number: int) -> str:
    """Return a name such as "SIGKILL", or "signal 40" for a real-time signal."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def adopt_orphans() -> None:
    """Become a subreaper: orphaned descendants are reparented to this process, not to init."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def raise_open_file_limit(wanted: int) -> int:
    """Raise RLIMIT_NOFILE toward ``wanted``, and return the new limit, capped at ``wanted``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(wanted, hard)
    if soft >= wanted:
        return wanted
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except OSError, ValueError:  # A sandbox forbids it.
        return soft
    return wanted


def start_thread(name: str, run: Callable[..., object], *arguments: object) -> threading.Thread:
    """Start a daemon thread. perf and ps show its name."""
    thread = threading.Thread(target=run, args=arguments, name=name, daemon=True)
    thread.start()
    return thread


def main() -> int:
    """Exec the command in ``sys.argv[2:]`` so that it dies with its parent, PID ``sys.argv[1]``.

    This works because PR_SET_PDEATHSIG survives execve(2).
    """
    die_with_parent(int(sys.argv[1]))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)  # The command would inherit Python's SIG_IGN.
    command = sys.argv[2:]
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"ERROR: {command[0]} cannot be run: {error.strerror}", file=sys.stderr)
        return _COMMAND_NOT_FOUND


if __name__ == "__main__":
    sys.exit(main())
