"""Finds the kernel's ID of a thread of which a runtime knows the ``pthread_t``."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.linux.procfs import Memory

_TID_OFFSETS = 0x2D0, 0xD0, 0x30, 0x20
"""Where ``struct pthread`` has the thread ID: glibc on x86-64 and arm64, then musl on both."""


def possible_tids(memory: Memory, pthread: int) -> Iterator[int]:
    """Yield numbers of which one is the thread's ID in its own PID namespace."""
    for offset in _TID_OFFSETS:
        yield memory.number(pthread + offset, 4)
