"""Decodes ``struct wait`` of ``waits.h``."""

from __future__ import annotations

import os
import socket
import struct
from enum import IntEnum
from functools import lru_cache

from kvtop.collectors.blocking_calls import MAX_USER_ADDRESS, FileKind, Sleep, classify
from kvtop.linux import syscall_names
from kvtop.model.events import KernelState, OnChild, OnFile, OnFutex, OnSocket, OnTimer, WaitObject
from kvtop.util.sanitize import safe_text

Wait = tuple[KernelState, WaitObject | None, int]
"""The cause of a wait: (thread state, awaited object, TID of the waker or 0)."""

WAIT = struct.Struct("=HBBH??IHH48s")
SLEEP_UNKNOWN, SLEEP_PREEMPTED = 0, 5
_SYSCALL_NAMES = syscall_names.names()
_CONTENDED_MUTEX = 2


class ObjectType(IntEnum):
    """Mirrors ``enum object_type``."""

    NOTHING = 0
    FUTEX = 1
    CHILD = 2
    TIMER = 3
    FILE = 4
    IPV4 = 5
    IPV6 = 6
    PATH = 7


@lru_cache(maxsize=4096)
def decode_wait(data: bytes) -> Wait:
    """Decode and classify a wait."""
    syscall, sleep, file, second, has_value, has_timeout, waker, *target = WAIT.unpack(data)
    if sleep == SLEEP_PREEMPTED:
        return KernelState.RUNNABLE, None, 0
    if sleep == SLEEP_UNKNOWN:
        return KernelState.UNOBSERVED, None, 0
    call = _SYSCALL_NAMES.get(syscall, "")
    first = 0 if call == "futex" else has_value
    arguments = first, second, _CONTENDED_MUTEX if has_value else 0, has_timeout
    state = classify(call, arguments, FileKind(file), Sleep(sleep))
    return state, _wait_object(FileKind(file), *target), waker


def _wait_object(file: FileKind, object_type: int, port: int, data: bytes) -> WaitObject | None:
    number = int.from_bytes(data[:8], "little")
    found: WaitObject | None = None
    match object_type:
        case ObjectType.FUTEX:
            found = OnFutex(number & MAX_USER_ADDRESS)
        case ObjectType.CHILD:
            found = OnChild(number)
        case ObjectType.TIMER:
            found = OnTimer(number / 1e9)
        case ObjectType.FILE:
            found = OnFile("socket" if file is FileKind.SOCKET else decode_name(data) or "pipe")
        case ObjectType.IPV4:
            found = OnSocket(format_address(socket.AF_INET, data, port))
        case ObjectType.IPV6:
            found = OnSocket(format_address(socket.AF_INET6, data, port))
        case ObjectType.PATH:
            # An abstract name starts with a zero byte, which ss(8) shows as "@".
            found = OnSocket(decode_name(data) or f"@{decode_name(data[1:])}")
    return found


@lru_cache(maxsize=1024)
def decode_name(data: bytes) -> str:
    """Return a C string as text that is safe to show.

    Secrets are redacted, because a thread may be named after its process's title, and a downloaded
    file after its URL.
    """
    return safe_text(os.fsdecode(data.partition(b"\0")[0]))


def format_address(family: int, address: bytes, port: int) -> str:
    """Format a raw IPv4 or IPv6 address and a port as ``ADDRESS:PORT``."""
    if family == socket.AF_INET:
        return f"{socket.inet_ntop(socket.AF_INET, address[:4])}:{port}"
    host = socket.inet_ntop(socket.AF_INET6, address[:16])
    # Java connects to IPv4 addresses through IPv6 sockets.
    return f"{host.removeprefix('::ffff:')}:{port}" if "." in host else f"[{host}]:{port}"
