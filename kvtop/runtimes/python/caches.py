"""Limits the memory that the caches of all Python processes take together.

A limit for each cache would not do: the target chooses how many processes and threads it has.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

MAX_CACHED_BYTES = 32 << 20
"""Memory limit for all caches together: enough for about 100,000 frames, or 30,000 ordinary
functions."""
BYTES_PER_ENTRY = 300
"""Estimated size of a cache entry: a dict slot and a small tuple of integers."""


class Cache[Key, Value](dict[Key, Value]):
    """A dict with a shared memory limit. Callers add each entry's size to `Caches.used_bytes`."""

    def __init__(self) -> None:
        super().__init__()
        CACHES.members[id(self)] = self


class Caches:
    """The registry of all caches. They share strings, so they are emptied together."""

    def __init__(self) -> None:
        self.members = WeakValueDictionary[int, Cache[Any, Any]]()
        self.used_bytes = 0
        """Estimated size of all caches, including those of threads and processes that have
        ended."""

    def make_room(self) -> None:
        """Empty all caches if they are too large."""
        if self.used_bytes <= MAX_CACHED_BYTES:
            return
        self.used_bytes = 0
        for reference in self.members.valuerefs():  # a copy, since another thread may add one
            if cache := reference():
                cache.clear()


CACHES = Caches()
