"""Bounds the CPU time that one member can make kvtop spend.

A member decides how large its pages are, in how many chunks a ping is answered, and how fast its
log grows. A limit on each of these would still add up to a whole core. So all work for a member is
measured and charged to one budget, and no more begins until that is repaid. For example, once the
burst of 0.25 s is spent, a response that takes 0.15 s to parse is followed by 3 s without requests.
"""

from __future__ import annotations

import threading
import time
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from kvtop.util.token_bucket import TokenBucket

_SHARE_OF_CORE = 0.05
"""etcd's pages and probes need about 1%."""
_BURST_SECONDS = 0.25
"""Enough for the search of a log's history, and for the frequent readings during an election."""
_SECONDS_RESERVED_FOR_STATUS = 0.1
"""Probes are due more often than pages, and would otherwise use up all that is earned."""

_Result = TypeVar("_Result")


class MemberBudget:
    """The CPU seconds that may still be spent on a member. Any thread may use it."""

    def __init__(self) -> None:
        self.spent_seconds = 0.0
        self._bucket = TokenBucket(_SHARE_OF_CORE, _BURST_SECONDS)
        self._lock = threading.Lock()

    @property
    def is_exhausted(self) -> bool:
        """Whether all work for the member has to wait."""
        return not self._bucket.has_tokens(time.monotonic())

    @property
    def allows_probes(self) -> bool:
        """Whether enough is left for pings and test reads, besides the member's status."""
        self.charge(0.0)  # This adds what has been earned.
        return self._bucket.balance > _SECONDS_RESERVED_FOR_STATUS

    def charge(self, cpu_seconds: float) -> None:
        """Take the cost of work that is done."""
        with self._lock:
            self.spent_seconds += cpu_seconds
            self._bucket.charge(cpu_seconds, time.monotonic())

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Charge the CPU time of a block, which must not await anything."""
        began = time.thread_time()
        try:
            yield
        finally:
            self.charge(time.thread_time() - began)

    def call(self, function: Callable[..., _Result], *arguments: object) -> _Result:
        """Call a function and charge its CPU time. This is for `asyncio.to_thread`."""
        with self.charging():
            return function(*arguments)

    @types.coroutine
    def run(self, coroutine: Coroutine[Any, Any, _Result]) -> Generator[Any, None, _Result]:
        """Await a coroutine, and charge each of its steps, but not the tasks in between."""
        interruption: BaseException | None = None
        while True:
            try:
                with self.charging():
                    future = coroutine.throw(interruption) if interruption else coroutine.send(None)
            except StopIteration as end:
                result: _Result = end.value
                return result
            try:
                yield future
                interruption = None
            except BaseException as error:  # A cancellation or a timeout is the coroutine's.
                interruption = error
