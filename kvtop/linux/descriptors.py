"""Duplicates the descriptors of another process (pidfd_getfd(2), Linux 5.6)."""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from pathlib import Path

from kvtop.linux.credentials import check_libc_result

PERF_EVENT = "anon_inode:[perf_event]"
"""The text of the link to a perf event."""
_PIDFD_OPEN, _PIDFD_GETFD = 434, 438  # on every architecture
_libc = ctypes.CDLL(None, use_errno=True)


class DescriptorsOf:
    """The descriptors of one process. Always `close` this. Everything raises OSError."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        # A Python that was built for old systems lacks os.pidfd_open.
        self.pidfd: int = _libc.syscall(_PIDFD_OPEN, pid, 0)
        check_libc_result(self.pidfd)

    def close(self) -> None:
        """Let go of the process. Borrowed descriptors stay open."""
        os.close(self.pidfd)

    def linked_to(self, target: str) -> list[int]:
        """Return the numbers whose link in /proc/PID/fd has this text."""
        numbers = []
        for link in Path(f"/proc/{self._pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # It has just been closed.
                if str(link.readlink()) == target:
                    numbers.append(int(link.name))
        return numbers

    def borrow(self, number: int) -> int:
        """Return a new descriptor of the same open file, which the caller has to close."""
        descriptor: int = _libc.syscall(_PIDFD_GETFD, self.pidfd, number, 0)
        check_libc_result(descriptor)
        return descriptor
