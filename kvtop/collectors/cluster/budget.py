"""Bounds the CPU time that one member can make kvtop spend.

A member decides how large its pages are, in how many chunks a ping is answered, and how fast its
log grows. A limit on each of these would still add up to a whole core. So all work for a member is
measured and charged to one budget, and no more begins until that is repaid. For example, once the
burst of 0.25 s is spent, a response that takes 0.15 s to parse is followed by 3 s without requests.
"""

from __future__ import annotations

import gc
import threading
import time
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from kvtop.util.token_bucket import TokenBucket

_SHARE_OF_CORE = 0.05
"""Fraction of one CPU core that polling one member may use. Polling etcd needs about 1%."""
_BURST_SECONDS = 0.25
"""The token bucket's capacity in CPU seconds. It is enough for bursts of work, such as searching a
member's old log lines or polling frequently during an election.
"""
_SECONDS_RESERVED_FOR_STATUS = 0.1
"""CPU seconds of budget reserved for status pages. Pings and test reads are more frequent, and
would otherwise use it all."""


class MemberBudget:
    """A thread-safe token bucket of the CPU seconds that kvtop may spend on one cluster member."""

    def __init__(self) -> None:
        self.spent_seconds = 0.0
        self._bucket = TokenBucket(_SHARE_OF_CORE, _BURST_SECONDS)
        self._lock = threading.Lock()

    @property
    def is_exhausted(self) -> bool:
        """Whether the budget is used up, so that all work for the member has to wait."""
        return not self._bucket.has_tokens(time.monotonic())

    @property
    def allows_probes(self) -> bool:
        """Whether enough budget is left for pings and test reads, besides the status pages."""
        self.charge(0.0)  # Refill the bucket.
        return self._bucket.balance > _SECONDS_RESERVED_FOR_STATUS

    def charge(self, cpu_seconds: float) -> None:
        """Deduct CPU time that has been used from the budget."""
        with self._lock:
            self.spent_seconds += cpu_seconds
            self._bucket.charge(cpu_seconds, time.monotonic())

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Charge the CPU time of a block, which must not await anything."""
        began = _seconds_of_own_work()
        try:
            yield
        finally:
            self.charge(max(0.0, _seconds_of_own_work() - began))

    def call[Result](self, function: Callable[..., Result], *arguments: object) -> Result:
        """Call a function and charge its CPU time. Pass this method to `asyncio.to_thread`."""
        with self.charging():
            return function(*arguments)

    @types.coroutine
    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Generator[Any, None, Result]:
        """Await a coroutine and charge its CPU time, excluding other tasks that run in between."""
        interruption: BaseException | None = None
        while True:
            try:
                with self.charging():
                    future = coroutine.throw(interruption) if interruption else coroutine.send(None)
            except StopIteration as end:
                result: Result = end.value
                return result
            try:
                yield future
                interruption = None
            except BaseException as error:  # Pass a cancellation or a timeout on to the coroutine.
                interruption = error


def _seconds_of_own_work() -> float:
    """Return this thread's CPU time, minus the time of garbage collections of older generations.

    Such a collection scans all of kvtop's data, and can begin in any code. If a member were charged
    for it, that member would not be polled for many seconds.
    """
    _, *older = gc.get_stats()
    seconds_collecting: float = sum(generation["duration"] for generation in older)
    return time.thread_time() - seconds_collecting
