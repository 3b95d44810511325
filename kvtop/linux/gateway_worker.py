"""The process that carries out the requests of `kvtop.linux.gateway`.

It forks one child per request. The child takes on the target's credentials, resolves the path
inside the target's root directory, and sends a file descriptor back. A child that hangs, for
example on a dead NFS server, is killed and never delays kvtop's own exit.

This module is imported with ``python -I -S``: it may use only the standard library,
`kvtop.linux.credentials` and `kvtop.linux.memfd`.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
import select
import signal
import socket
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple, NoReturn

from kvtop.linux.credentials import Credentials, check_libc_result, drop_privileges
from kvtop.linux.memfd import memfd_create

MAX_MESSAGE_BYTES = 1 << 16
_MAX_SYMLINKS = 40  # the kernel's own limit (path_resolution(7))
_SECONDS_OF_GRACE = 0.5
"""Extra seconds that a worker child may run past its request's timeout before it is killed. The
delay lets the caller time out first, so that the error is reported as a timeout.
"""
_SECONDS_TO_REAP = 0.5
_POLL_SECONDS = 0.001

# File systems whose reads never wait for a server or a user's daemon (linux/magic.h).
_LOCAL_FILE_SYSTEMS = {
    0xEF53: "ext4",
    0x58465342: "xfs",
    0x9123683E: "btrfs",
    0x2FC12FC1: "zfs",
    0xF2F52010: "f2fs",
    0xCA451A4E: "bcachefs",
    0x01021994: "tmpfs",
    0x858458F6: "ramfs",
    0x73717368: "squashfs",
    0xE0F5E1E2: "erofs",
}
_OVERLAYFS = 0x794C7630
_CGROUP_FILE_SYSTEMS = 0x27E0EB, 0x63677270

_libc = ctypes.CDLL(None, use_errno=True)


class Operation(IntEnum):
    """The kind of file that a gateway request opens."""

    OPEN = 1
    OPEN_PRIVATE = 2
    """Open a regular file in a directory such as /tmp, unless another user could have planted
    it.
    """
    OPEN_PROC_LINK = 3
    """Open the regular file behind a link in /proc/PID, such as ``exe``."""
    OPEN_CGROUP = 4
    """Open a cgroup file without copying it, so that each read gives current values."""


class GatewayRequest(NamedTuple):
    """A request to open a file with a target's credentials.

    It is sent to the gateway worker as JSON, along with a reply socket and the target's /proc
    directory.
    """

    operation: Operation
    path: str
    credentials: Credentials
    timeout_seconds: float
    uses_our_root: bool = False
    """Resolve ``path`` in kvtop's root directory instead of the target's."""
    trusts_overlayfs: bool = False
    """Whether to treat overlayfs as a local file system that cannot hang. False for a target in
    another user namespace, because such a target can stack overlayfs on FUSE.
    """
    max_bytes: int = 0
    """The size limit for a file that is not on a local file system. Such a file is copied into
    memory, because reading it may hang.
    """

    def encode(self) -> bytes:
        """Serialize the request for the worker's socket."""
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, message: bytes) -> GatewayRequest:
        """Parse a request that `encode` has serialized."""
        request = cls(*json.loads(message))
        credentials = Credentials(*request.credentials)
        return request._replace(operation=Operation(request.operation), credentials=credentials)


def main() -> None:
    """Serve requests from the socket on standard input until kvtop closes it."""
    control = socket.socket(fileno=0)
    deadlines: dict[int, float] = {}
    try:
        while True:
            has_request, _, _ = select.select([control], [], [], 0.1 if deadlines else None)
            _reap_children(deadlines)
            if not has_request:
                continue
            message, descriptors, _, _ = socket.recv_fds(control, MAX_MESSAGE_BYTES, 2)
            if not message:
                return
            request = GatewayRequest.decode(message)
            with suppress(BlockingIOError):  # No process can be started: the caller sees EOF.
                child = os.fork()
                if child == 0:
                    control.close()
                    _serve_in_child(request, *descriptors)
                deadlines[child] = time.monotonic() + request.timeout_seconds + _SECONDS_OF_GRACE
            for descriptor in descriptors:
                os.close(descriptor)
    finally:
        _stop_children(deadlines)


def _reap_children(deadlines: dict[int, float]) -> None:
    for child, deadline in list(deadlines.items()):
        if os.waitpid(child, os.WNOHANG)[0]:
            del deadlines[child]
        elif time.monotonic() >= deadline:
            os.kill(child, signal.SIGKILL)


def _stop_children(deadlines: dict[int, float]) -> None:
    for child in deadlines:
        os.kill(child, signal.SIGKILL)
    give_up_at = time.monotonic() + _SECONDS_TO_REAP
    while deadlines and time.monotonic() < give_up_at:
        time.sleep(_POLL_SECONDS)
        _reap_children(deadlines)


def _serve_in_child(request: GatewayRequest, reply_fd: int, proc_fd: int = -1) -> NoReturn:
    try:
        reply = socket.socket(fileno=reply_fd)
        try:
            descriptor = _Target(request, proc_fd).carry_out()
        except OSError as error:
            reply.send(json.dumps([error.errno or errno.EIO, error.strerror or ""]).encode())
        else:
            socket.send_fds(reply, [b"[]"], [descriptor])
    finally:
        os._exit(0)


class _Target:
    """Opens one file as the target process would. Creating it drops this process's privileges."""

    def __init__(self, request: GatewayRequest, proc_fd: int) -> None:
        self._request = request
        # Links in /proc/PID need our privileges. O_PATH gives no access to the content.
        if request.operation is Operation.OPEN_PROC_LINK:
            self._start = os.open(request.path, os.O_PATH, dir_fd=proc_fd)
        elif request.uses_our_root:
            self._start = os.open("/", os.O_PATH)
        else:
            self._start = os.open("root", os.O_PATH, dir_fd=proc_fd)
        drop_privileges(request.credentials)

    def carry_out(self) -> int:
        """Perform the request, and return the resulting descriptor."""
        handlers: dict[Operation, Callable[[], int]] = {
            Operation.OPEN: self._open,
            Operation.OPEN_PRIVATE: self._open_private,
            Operation.OPEN_PROC_LINK: self._open_proc_link,
            Operation.OPEN_CGROUP: self._open_cgroup,
        }
        return handlers[self._request.operation]()

    def _open(self) -> int:
        return self._open_for_reading(resolve_in_root(self._start, self._request.path))

    def _open_private(self) -> int:
        return self._open_for_reading(self._resolve_private(self._request.path))

    def _open_proc_link(self) -> int:
        return self._open_for_reading(self._start)

    def _open_cgroup(self) -> int:
        handle = resolve_in_root(self._start, self._request.path)
        if _file_system_type(handle) not in _CGROUP_FILE_SYSTEMS:
            raise OSError(errno.EINVAL, "it is not a file of a cgroup")
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)

    def _resolve_private(self, path: str) -> int:
        handle = resolve_in_root(self._start, path, follow_last=False)
        status = os.fstat(handle)
        if status.st_uid not in (0, os.geteuid()):
            raise OSError(errno.EPERM, "it belongs to another user")
        if status.st_nlink > 1:
            raise OSError(errno.EPERM, "it is a hard link")
        return handle

    def _open_for_reading(self, handle: int) -> int:
        # Checked on the O_PATH handle: merely opening a device or FIFO can have side effects.
        status = os.fstat(handle)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        descriptor = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
        file_system = _file_system_type(descriptor)
        if file_system in _LOCAL_FILE_SYSTEMS:
            return descriptor
        if file_system == _OVERLAYFS and self._request.trusts_overlayfs:
            return descriptor
        # Files of /proc and /sys report a size of 0 or a page, so nothing endless is copied.
        if status.st_size > self._request.max_bytes:
            raise OSError(errno.EFBIG, "it is too large")
        return copy_to_memory(descriptor, status.st_size)


def resolve_in_root(root: int, path: str, follow_last: bool = True) -> int:
    """Return an O_PATH descriptor for ``path``, resolved as if ``root`` were the root directory.

    Neither ``..`` nor a symlink leads out of ``root``, and magic links in /proc are treated as
    ordinary symlinks. This emulates openat2(2) with RESOLVE_IN_ROOT, which needs Linux 5.6 and is
    blocked by the seccomp profile of older container runtimes. Raises OSError.
    """
    remaining = path.split("/")[::-1]
    handles = [os.dup(root)]
    symlinks = 0

    def go_back_to(depth: int) -> None:
        while len(handles) > max(1, depth):
            os.close(handles.pop())

    try:
        while remaining:
            name = remaining.pop()
            if name in ("", "."):
                continue
            if name == "..":
                go_back_to(len(handles) - 1)
                continue
            handles.append(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=handles[-1]))
            is_followed = follow_last or bool(remaining)
            if not is_followed or not stat.S_ISLNK(os.fstat(handles[-1]).st_mode):
                continue
            symlinks += 1
            if symlinks > _MAX_SYMLINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            destination = os.readlink("", dir_fd=handles[-1])
            go_back_to(1 if destination.startswith("/") else len(handles) - 1)
            remaining += destination.split("/")[::-1]
        return handles.pop()
    finally:
        for handle in handles:
            os.close(handle)


def copy_to_memory(descriptor: int, size: int) -> int:
    """Return an anonymous file with the first ``size`` bytes of a file, positioned at its start."""
    copy = memfd_create("kvtop-copy")
    offset = 0
    while chunk := os.pread(descriptor, min(1 << 20, size - offset), offset):
        offset += os.pwrite(copy, chunk, offset)
    return copy


def is_on_overlayfs(descriptor: int) -> bool:
    """Return whether an open file is on overlayfs."""
    return _file_system_type(descriptor) == _OVERLAYFS


def _file_system_type(descriptor: int) -> int:
    # struct statfs starts with f_type, and takes 120 bytes on 64-bit machines.
    buffer = (ctypes.c_ulong * 32)()
    check_libc_result(_libc.fstatfs(descriptor, buffer))
    return int(buffer[0]) & 0xFFFFFFFF
