"""Expiry times of keys (TTLs).

A key expires when the leader's clock passes its expiry time. The leader writes its clock to the
log ahead of any later write, so all replicas agree on which keys have expired at any log index.
An expired key is invisible at once, but its memory is freed in batches.

All times are milliseconds since the Unix epoch.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from itertools import islice

from kvtop.workload.storage.skiplist import SkipList

MAX_REMOVALS_PER_ENTRY = 1000
"""Bounds the time that applying one REMOVE_EXPIRED entry blocks the event loop."""
MAX_TIME = 2**63 - 1
_TIME_BYTES = 8


def unix_ms() -> int:
    """Return the wall-clock time in milliseconds since the Unix epoch."""
    return int(time.time() * 1000)


class Expiries:
    """The expiry times of all keys that have one, indexed by key and by time."""

    def __init__(self, times: Mapping[bytes, int] | None = None, log_time: int = 1) -> None:
        self.times = dict(times or {})
        """Expiry time by key. Callers must not modify it."""
        self.log_time = log_time
        """The latest leader clock in the applied log. At least 1, so 1 is always in the past."""
        self._by_time = SkipList(
            (_sort_key(expires_at, key), b"") for key, expires_at in self.times.items()
        )

    def __len__(self) -> int:
        return len(self.times)

    def set(self, key: bytes, expires_at: int) -> None:
        """Set or replace the expiry time of ``key``."""
        self.discard(key)
        self.times[key] = expires_at
        self._by_time.set(_sort_key(expires_at, key), b"")

    def discard(self, key: bytes) -> None:
        """Remove the expiry time of ``key``, if it has one."""
        expires_at = self.times.pop(key, None)
        if expires_at is not None:
            self._by_time.delete(_sort_key(expires_at, key))

    def is_expired(self, key: bytes, now: int = 0) -> bool:
        """Return whether ``key`` has expired by the log's time, or by ``now`` if that is later."""
        expires_at = self.times.get(key)
        return expires_at is not None and expires_at <= max(now, self.log_time)

    def any_expired(self, now: int) -> bool:
        """Return whether any key has expired by ``now``."""
        first = self._by_time.first_key()
        return first is not None and int.from_bytes(first[:_TIME_BYTES]) <= now

    def advance(self, now: int) -> list[bytes]:
        """Advance the log's time to ``now``, then forget and return the oldest expired keys."""
        self.log_time = max(now, self.log_time)
        expired: list[bytes] = []
        for sort_key, _ in islice(self._by_time.scan(), MAX_REMOVALS_PER_ENTRY):
            if int.from_bytes(sort_key[:_TIME_BYTES]) > self.log_time:
                break
            expired.append(sort_key[_TIME_BYTES:])
        self.delete_first(len(expired))
        return expired

    def delete_first(self, count: int) -> None:
        """Forget the ``count`` earliest expiry times, or all if there are fewer."""
        for sort_key, _ in islice(self._by_time.scan(), count):
            del self.times[sort_key[_TIME_BYTES:]]
        self._by_time.delete_first(count)


def _sort_key(expires_at: int, key: bytes) -> bytes:
    """Return bytes that sort by expiry time first and by key second."""
    return expires_at.to_bytes(_TIME_BYTES) + key
