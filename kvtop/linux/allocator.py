"""Keeps glibc's malloc from holding on to memory that was needed only for a moment."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_M_ARENA_MAX = -8  # mallopt(3)
_SECONDS_BETWEEN_TRIMS = 30.0
"""A trim visits every free block, and pages that are needed again cost a fault each."""


@contextmanager
def returning_freed_memory(interval: float = _SECONDS_BETWEEN_TRIMS) -> Iterator[None]:
    """Give free pages back to the kernel now and then. It does nothing with another C library.

    By itself, malloc returns only the end of a heap, so every burst of samples would stay resident.
    And each thread would get a heap of its own, although only one at a time runs Python. So enter
    this before any thread is started: a trim does not reach the end of such a heap.
    """
    libc, stop = ctypes.CDLL(None), threading.Event()

    def trim() -> None:
        while not stop.wait(interval):
            libc.malloc_trim(ctypes.c_size_t(0))

    if hasattr(libc, "malloc_trim"):
        libc.mallopt(_M_ARENA_MAX, 1)
        threading.Thread(target=trim, name="trim", daemon=True).start()
    try:
        yield
    finally:
        stop.set()
