"""Keeps a perf script that runs as root from opening a target's files itself.

perf opens a mapped file by name, and then whatever that file's debug link names. So a seccomp
filter passes perf's open and stat calls to `kvtop.linux.open_broker_worker`, which asks kvtop for
the file.

To tell on whose behalf perf wants a file, kvtop puts a tag before the path of each mapped file:

    /@kv0f3a9c71d2e4/srv/app               the mapped file
    /@kv0f3a9c71d2e4/srv/.debug/app        a debug file, whose path perf derives from the first
    /root/secret                           an absolute debug link: no tag, so it is refused

A target cannot guess the tag of another file, so it cannot borrow another process's permissions.
"""

from __future__ import annotations

import os
import re
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from hashlib import blake2b

from kvtop.linux.open_broker_worker import (
    CALLS,
    MAX_PATH_BYTES,
    TAG,
    TAG_BYTES,
    TAG_START,
    hand_over_opens,
)
from kvtop.linux.procfs import proc_text
from kvtop.linux.running_children import helper_process
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.helper_start import start_helper
from kvtop.util.process import isolated_python_command

_FIRST_KERNEL = 5, 9
"""The first version of Linux that can answer a system call with a descriptor."""
_YAMA_FORBIDS_PTRACE = "3"
_MAX_TAGS = 20_000
_KEY = os.urandom(16)


def can_broker_opens() -> bool:
    """Return whether kvtop is root, and the kernel has what an `OpenBroker` needs."""
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    may_read_memory = proc_text("sys/kernel/yama/ptrace_scope").strip() != _YAMA_FORBIDS_PTRACE
    return os.geteuid() == 0 and CALLS is not None and version >= _FIRST_KERNEL and may_read_memory


def without_tag(path: str) -> str:
    """Return a path that perf has printed, as it was before `OpenBroker.tagged`."""
    tag = TAG.match(path)
    return path[tag.end() :] if tag else path


class OpenBroker:
    """Opens the files of one perf script."""

    def __init__(self, open_file: Callable[[str, str], int | None]) -> None:
        """Create a broker that has not started yet.

        ``open_file(mapped_path, wanted_path)`` returns a descriptor for a mapped file or one of its
        debug files, or None. It is called in a thread.
        """
        self._open_file = open_file
        self._path_by_tag = BoundedDict[str, str](_MAX_TAGS)

    def tagged(self, path: bytes) -> bytes:
        """Return the name under which perf may open a mapped file."""
        tag = TAG_START + blake2b(path, digest_size=TAG_BYTES, key=_KEY).hexdigest()
        self._path_by_tag.use(tag, partial(os.fsdecode, path))
        return tag.encode() + path

    def start(self, resources: ExitStack) -> Callable[[], None]:
        """Start the worker, and return the function that perf's process must call before its exec.

        The worker ends with ``resources``. Raises OSError.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        resources.enter_context(ours)
        with theirs:
            worker = start_helper(isolated_python_command("kvtop.linux.open_broker_worker"), theirs)
        resources.enter_context(helper_process(worker))
        threading.Thread(target=self._serve, args=(ours.dup(),), name="opens", daemon=True).start()
        return partial(hand_over_opens, worker.pid, ours)

    def _serve(self, worker: socket.socket) -> None:
        with worker, suppress(ConnectionError):
            while request := os.fsdecode(worker.recv(2 * MAX_PATH_BYTES)):
                wanted = without_tag(request)
                tag = request.removesuffix(wanted)
                mapped = self._path_by_tag.get(tag) if tag else wanted  # A perf map has no tag.
                descriptor = None if mapped is None else self._open_file(mapped, wanted)
                if descriptor is None:
                    worker.send(b"missing")
                    continue
                try:
                    socket.send_fds(worker, [b"file"], [descriptor])
                finally:
                    os.close(descriptor)
