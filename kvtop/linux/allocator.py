"""Keeps glibc's malloc from holding on to memory that was needed only once (mallopt(3))."""

from __future__ import annotations

import ctypes

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_LARGE_BYTES = 2 << 20
"""More than a read from perf's pipe, which would otherwise cost a mapping and its page faults."""


def return_freed_memory() -> None:
    """Call this before threads are started. It does nothing with another C library.

    By default, each thread gets a heap of its own, although only one at a time runs Python. And
    after one large block, such as the kernel's BTF, each heap may keep twice that much unused.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)
