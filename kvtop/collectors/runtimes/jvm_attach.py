"""Requests thread dumps from a HotSpot JVM through its attach socket, as jstack does.

A JVM opens the socket /tmp/.java_pidN when it receives SIGQUIT while the file /tmp/.attach_pidN
exists (attachListener_linux.cpp). SIGQUIT kills a process that does not handle it, and makes a JVM
that forbids attaching print all its threads, so the signal is sent only after every check passed.
"""

from __future__ import annotations

import re
import signal
import time
from typing import NamedTuple

from kvtop.collectors.runtimes.hotspot import read_boolean_flags
from kvtop.linux import gateway
from kvtop.linux.procfs import namespace_pid, proc_text, threads_of

MAX_DUMP_BYTES = 8 << 20
"""Enough for 2,000 threads with 40 frames each. The rest of a longer dump is left out."""
_DUMP_TIMEOUT_SECONDS = 5.0
_THREAD_DUMP_REQUEST = b"1\0threaddump\0\0\0\0"  # protocol version, command, three empty arguments
_SIGNAL_THREAD = "Signal Dispatch"  # "Signal Dispatcher", cut to the kernel's 15 characters
_CAUGHT_SIGNALS = re.compile(r"^SigCgt:\s*([0-9a-f]+)$", re.MULTILINE)


class AttachRefusedError(Exception):
    """It is not safe to signal the process; the message says why."""


class ThreadDump(NamedTuple):
    """The text of a dump, and an upper bound on how long the JVM stood still for it."""

    text: str
    pause_seconds: float
    answered_at: float
    """The monotonic time of the first byte. The JVM took the stacks just before it, which may be
    long after the request if a garbage collection came first."""


def request_thread_dump(pid: int) -> ThreadDump:
    """Return a thread dump of a JVM whose attach socket is open. Blocks; raises OSError."""
    with gateway.connect(pid, _socket_path(pid)) as connection:
        started_at = time.monotonic()
        connection.settimeout(_DUMP_TIMEOUT_SECONDS)
        connection.sendall(_THREAD_DUMP_REQUEST)
        # The JVM answers once its threads run again.
        data = bytearray(connection.recv(1 << 16))
        answered_at = time.monotonic()
        while len(data) < MAX_DUMP_BYTES and (chunk := connection.recv(1 << 16)):
            data += chunk
            if time.monotonic() - started_at > _DUMP_TIMEOUT_SECONDS:
                raise TimeoutError("the thread dump takes too long")
    return ThreadDump(data.decode(errors="replace"), answered_at - started_at, answered_at)


def open_attach_socket(pid: int) -> None:
    """Make a JVM open its attach socket, unless it is open already. Blocks.

    Raises AttachRefusedError without sending a signal, or OSError if the JVM did not respond.
    """
    try:
        gateway.connect(pid, _socket_path(pid)).close()
    except (FileNotFoundError, ProcessLookupError):
        check_can_attach(pid)
        trigger = f"/tmp/.attach_pid{_inner_pid(pid)}"
        gateway.signal_with_trigger_file(pid, signal.SIGQUIT, trigger, _socket_path(pid))


def check_can_attach(pid: int) -> None:
    """Raise AttachRefusedError unless the process is a running JVM that expects SIGQUIT."""
    flags = read_boolean_flags(pid, ("DisableAttachMechanism", "ReduceSignalUsage"))
    if flags is None:
        raise AttachRefusedError("kvtop needs HotSpot 11 or newer, and access to its memory")
    if flags["DisableAttachMechanism"]:
        raise AttachRefusedError("the JVM runs with -XX:+DisableAttachMechanism")
    if flags["ReduceSignalUsage"]:
        raise AttachRefusedError("the JVM runs with -Xrs, and its attach socket is gone")
    if not _has_signal_thread(pid) or not _catches(pid, signal.SIGQUIT):
        raise AttachRefusedError("the process has loaded libjvm.so, but has not started a JVM")


def _inner_pid(pid: int) -> int:
    return namespace_pid(str(pid)) or pid


def _socket_path(pid: int) -> str:
    return f"/tmp/.java_pid{_inner_pid(pid)}"


def _has_signal_thread(pid: int) -> bool:
    names = (proc_text(f"{pid}/task/{tid}/comm") for tid in threads_of(pid))
    return any(name.startswith(_SIGNAL_THREAD) for name in names)


def _catches(pid: int, signal_number: int) -> bool:
    mask = _CAUGHT_SIGNALS.search(proc_text(f"{pid}/status"))
    return mask is not None and bool(int(mask[1], 16) & (1 << (signal_number - 1)))
