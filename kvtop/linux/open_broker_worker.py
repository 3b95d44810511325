"""The process that answers the open and stat calls of perf script. See `kvtop.linux.open_broker`.

It is a process of its own because perf makes such a call for each new thread, and with some
unwinders for each sample. A thread of kvtop would let perf wait for the GIL every time.

This module is imported with ``python -I -S``, so it may not use any installed package.

Sources: seccomp(2) and seccomp_unotify(2).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import re
import select
import socket
import struct
import time
from contextlib import suppress
from typing import NamedTuple

from kvtop.linux.credentials import check_libc_result
from kvtop.util.bounded_dict import BoundedDict

TAG_START = "/@kv"
TAG_BYTES = 6
TAG = re.compile(rf"{TAG_START}[0-9a-f]{{{2 * TAG_BYTES}}}")
"""The directory that kvtop puts before the path of a mapped file. It does not exist."""
DEBUG_DIRECTORY = "/usr/lib/debug"
MAX_PATH_BYTES = 4096  # PATH_MAX

_BY_BUILD_ID = re.compile(rf"{DEBUG_DIRECTORY}/\.build-id/[0-9a-f]{{2}}/[0-9a-f]+\.debug")
_KERNELS_FILE = re.compile(
    r"/proc/(?:kallsyms|kcore|modules|version|cpuinfo|mounts|sys/kernel/\w+)|/sys/.*"
    rf"|(?:{DEBUG_DIRECTORY})?(?:/usr)?/(?:boot|lib/modules)/(?:.*/)?"
    r"(?:vmlinux[^/]*|[\w-]+\.ko(?:\.\w+)?)"
)
"""What perf reads to name the kernel's functions. It may open these files itself."""
_PERF_MAP = re.compile(r"/tmp/perf-\d+\.map")
_FIRST_PATH_FOR_A_THREAD = "/proc/self/ns/mnt"
_MAX_OPEN_FILES = 256
_MAX_MISSING_FILES = 4096
_SECONDS_TO_KEEP_FILES = 10.0
"""How long files are cached. An open file may hold the space of a deleted one, or be a copy."""


class SystemCalls(NamedTuple):
    """The system call numbers of one architecture. `_ABSENT` stands for a call that it lacks."""

    audit_architecture: int
    seccomp: int
    setns: int
    open: int
    openat: int
    stat: int
    lstat: int
    newfstatat: int


_ABSENT = 0xFFFF
_OPENAT2 = 437
CALLS = {
    "x86_64": SystemCalls(0xC000003E, 317, 308, 2, 257, 4, 6, 262),
    "aarch64": SystemCalls(0xC00000B7, 277, 268, _ABSENT, 56, _ABSENT, _ABSENT, 79),
}.get(os.uname().machine)
_STAT_BYTES = 144 if os.uname().machine == "x86_64" else 128
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000

# Classic BPF (linux/filter.h), on struct seccomp_data (linux/seccomp.h).
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _ARGUMENTS_AT = 0, 4, 16
_ALLOW, _NOTIFY, _FAIL = 0x7FFF0000, 0x7FC00000, 0x00050000
_SET_MODE_FILTER = 1
_NEW_LISTENER, _SPEC_ALLOW = 1 << 3, 1 << 2
_PR_SET_NO_NEW_PRIVS, _PR_SET_PTRACER = 38, 0x59616D61

_RECEIVE, _SEND, _ADD_FD = 0xC0502100, 0xC0182101, 0x40182103
_NOTIFICATION = struct.Struct("=QI4xi12x6Q")  # its ID, the thread, the call, and the arguments
_RESPONSE = struct.Struct("=QqiI")  # the ID, the result, the negated errno, and flags
_NEW_DESCRIPTOR = struct.Struct("=Q4xI4xI")  # the ID, our descriptor, and the new one's flags
_CONTINUE = 1

_libc = ctypes.CDLL(None, use_errno=True)


def _filter_program(calls: SystemCalls) -> bytes:
    """Return a filter that reports each open and stat call that resolves a path from the root."""

    def step(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
        return struct.pack("=HBBI", code, skip_if_true, skip_if_false, value & 0xFFFFFFFF)

    def case(number: int, *steps: bytes) -> bytes:
        body = b"".join(steps)
        return step(_JUMP_IF_EQUAL, number, skip_if_false=len(body) // 8) + body

    def allow_flags(argument: int, flags: int) -> bytes:
        load = step(_LOAD, _ARGUMENTS_AT + 8 * argument)
        return load + step(_JUMP_IF_ANY_BIT, flags, skip_if_false=1) + allow

    allow, notify = step(_RETURN, _ALLOW), step(_RETURN, _NOTIFY)
    refuse = step(_RETURN, _FAIL | errno.ENOSYS)
    # These opens give no access to the content of an existing file.
    harmless = os.O_DIRECTORY | os.O_PATH | os.O_EXCL
    # perf uses directory descriptors only in /proc and /sys.
    allow_below_descriptor = (
        step(_LOAD, _ARGUMENTS_AT) + step(_JUMP_IF_EQUAL, _AT_FDCWD, skip_if_true=1) + allow
    )
    parts = (
        step(_LOAD, _ARCHITECTURE_AT),
        step(_JUMP_IF_EQUAL, calls.audit_architecture, skip_if_true=1) + refuse,
        step(_LOAD, _NUMBER_AT),
        case(calls.open, allow_flags(1, harmless), notify),
        case(calls.openat, allow_below_descriptor, allow_flags(2, harmless), notify),
        case(calls.stat, notify),
        case(calls.lstat, notify),
        case(calls.newfstatat, allow_below_descriptor, allow_flags(3, _AT_EMPTY_PATH), notify),
        case(_OPENAT2, refuse),
        # In a container's mount namespace, the kernel's files would be the container's to choose.
        case(calls.setns, refuse),
        allow,
    )
    return b"".join(parts)


def hand_over_opens(worker_pid: int, connection: socket.socket) -> None:
    """Let the worker answer the calls of this process, and of the programs that it executes.

    Call this between fork and exec. Raises OSError if the kernel refuses.
    """
    assert CALLS is not None
    # The worker reads the paths from our memory. This call fails where Yama is not there to object.
    _libc.prctl(_PR_SET_PTRACER, *map(ctypes.c_ulong, (worker_pid, 0, 0, 0)))
    check_libc_result(_libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))
    code = _filter_program(CALLS)
    steps = ctypes.create_string_buffer(code)
    program = struct.pack("@HP", len(code) // 8, ctypes.addressof(steps))
    # Without _SPEC_ALLOW, older kernels would slow perf down with Spectre mitigations.
    numbers = CALLS.seccomp, _SET_MODE_FILTER, _NEW_LISTENER | _SPEC_ALLOW
    listener = _libc.syscall(*map(ctypes.c_long, numbers), program)
    check_libc_result(listener)
    socket.send_fds(connection, [b"listener"], [listener])
    os.close(listener)


def main() -> None:
    """Answer perf's calls until perf exits, or kvtop closes the socket on standard input."""
    kvtop = socket.socket(fileno=0)
    _, listeners, _, _ = socket.recv_fds(kvtop, MAX_PATH_BYTES, 1)
    if listeners:
        _Broker(kvtop, listeners[0]).run()


class _Broker:
    def __init__(self, kvtop: socket.socket, listener: int) -> None:
        self._kvtop, self._listener = kvtop, listener
        self._is_starting = True
        """Whether perf is still loading its own libraries and settings, which it may open itself.
        No target has named any file by then."""
        self._latest_tag = ""
        self._files: dict[str, int] = {}
        self._close_files_at = 0.0
        self._missing = BoundedDict[str, None](_MAX_MISSING_FILES)

    def run(self) -> None:
        events = select.poll()
        events.register(self._listener, select.POLLIN)
        events.register(self._kvtop, select.POLLIN)
        while True:
            ready = events.poll(1000 * _SECONDS_TO_KEEP_FILES if self._files else None)
            if time.monotonic() >= self._close_files_at or len(self._files) >= _MAX_OPEN_FILES:
                while self._files:
                    os.close(self._files.popitem()[1])
                self._close_files_at = time.monotonic() + _SECONDS_TO_KEEP_FILES
            if ready == [(self._listener, select.POLLIN)]:
                with suppress(FileNotFoundError):  # A signal has interrupted perf's call.
                    self._answer_call()
            elif ready:
                return

    def _answer_call(self) -> None:
        assert CALLS is not None
        notification = fcntl.ioctl(self._listener, _RECEIVE, bytes(_NOTIFICATION.size))
        call_id, thread, number, *arguments = _NOTIFICATION.unpack(notification)
        has_directory = number in (CALLS.openat, CALLS.newfstatat)
        path_address, second = arguments[1:3] if has_directory else arguments[:2]
        result = error = flags = 0
        try:
            with open(f"/proc/{thread}/mem", "r+b", buffering=0) as memory:  # noqa: PTH123 (start-up)
                text = os.pread(memory.fileno(), MAX_PATH_BYTES, path_address)
                descriptor = self._file_for(os.fsdecode(text.partition(b"\0")[0]))
                if descriptor is None:
                    flags = _CONTINUE
                elif number in (CALLS.open, CALLS.openat):
                    result = self._give(call_id, descriptor, open_flags=second)
                else:
                    os.pwrite(memory.fileno(), _raw_stat(descriptor), second)
        except OSError as failure:
            error = failure.errno or errno.EIO
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(call_id, result, -error, flags))

    def _give(self, call_id: int, descriptor: int, open_flags: int) -> int:
        """Copy a descriptor into perf, and return its number there."""
        os.lseek(descriptor, 0, os.SEEK_SET)  # All copies share one position.
        request = _NEW_DESCRIPTOR.pack(call_id, descriptor, open_flags & os.O_CLOEXEC)
        return int(fcntl.ioctl(self._listener, _ADD_FD, bytearray(request)))

    def _file_for(self, path: str) -> int | None:
        """Return the file for a path, or None if perf may open it itself. Raises OSError."""
        if tag := TAG.search(path):
            self._is_starting, self._latest_tag = False, tag[0]
            return self._ask_kvtop(tag[0] + path.replace(tag[0], "", 1))
        if path == _FIRST_PATH_FOR_A_THREAD:
            self._is_starting = False
        if self._is_starting or (_KERNELS_FILE.fullmatch(path) and ".." not in path):
            return None
        if _PERF_MAP.fullmatch(path):
            return self._ask_kvtop(path)
        if self._latest_tag and _BY_BUILD_ID.fullmatch(path):
            # perf has just read the build ID from the mapped file.
            return self._ask_kvtop(self._latest_tag + path)
        raise FileNotFoundError(errno.ENOENT, path)

    def _ask_kvtop(self, tagged_path: str) -> int:
        if tagged_path not in self._files and tagged_path not in self._missing:
            self._kvtop.send(os.fsencode(tagged_path))
            _, descriptors, _, _ = socket.recv_fds(self._kvtop, MAX_PATH_BYTES, 1)
            if descriptors:
                self._files[tagged_path] = descriptors[0]
            else:
                self._missing[tagged_path] = None
        if tagged_path not in self._files:
            raise FileNotFoundError(errno.ENOENT, tagged_path)
        return self._files[tagged_path]


def _raw_stat(descriptor: int) -> bytes:
    """Return a file's ``struct stat`` as the kernel writes it."""
    assert CALLS is not None
    buffer = ctypes.create_string_buffer(_STAT_BYTES)
    number, file, flags = map(ctypes.c_long, (CALLS.newfstatat, descriptor, _AT_EMPTY_PATH))
    check_libc_result(_libc.syscall(number, file, b"", buffer, flags))
    return buffer.raw
