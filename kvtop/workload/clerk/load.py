"""Concurrent clients that read and write, and count what they do.

The processes that run them are `stress.py` (until stopped) and `stress_worker.py` (a fixed number
of operations).
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, count
from typing import Any, Protocol

from kvtop.util.immutable import immutable
from kvtop.workload.clerk.clerk import ClerkError
from kvtop.workload.histogram import Histogram
from kvtop.workload.tracing import MIN_HOLD_SECONDS, Row, Slowest

_DIFFERENT_VALUES = 64
ZIPF_EXPONENT = 0.99  # as YCSB's default (Cooper et al., 2010)


@immutable
class Mix:
    """What the clients do. ``rate`` is operations a second of all of them; 0 is flat out."""

    clients: int
    reads: int
    writes: int
    value_size: int
    keys: int
    rate: float = 0.0
    operations: int | None = None
    """Of each client; None: until cancelled."""
    zipf: bool = False
    """Whether some keys are asked for much more often than others."""


@dataclass(slots=True)
class OperationCounts:
    reads: int = 0
    writes: int = 0
    errors: int = 0
    latency: Histogram = field(default_factory=Histogram)

    @property
    def operations(self) -> int:
        return self.reads + self.writes


class Client(Protocol):
    async def get(self, key: bytes) -> Any:
        """Read a key."""

    async def put(self, key: bytes, value: bytes) -> Any:
        """Write a key."""


class Load:
    """Runs the clients of a mix until cancelled.

    Flat out, a latency counts from the moment the operation began. With a rate it counts from the
    moment it was due, so that a stalled cluster is not flattered by operations that never began.
    """

    def __init__(
        self, mix: Mix, connect: Callable[[int], Client], on_error: Callable[[ClerkError], None]
    ) -> None:
        """``connect`` makes the client with this number, in the loop that runs it."""
        self.mix = mix
        self.slowest: Slowest | None = None
        """Gets the slowest operations, if the clients are clerks."""
        self.counts = OperationCounts()
        self._connect = connect
        self._on_error = on_error
        self._values = [os.urandom(mix.value_size) for _ in range(_DIFFERENT_VALUES)]

    def take_counts(self) -> OperationCounts:
        counts, self.counts = self.counts, OperationCounts()
        return counts

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(self.mix.clients):
                group.create_task(self._run_client(number))

    async def _run_client(self, number: int) -> None:
        client = self._connect(number)
        # Not the loop's time: uvloop's stands still for a millisecond.
        mix, now = self.mix, time.monotonic
        draw = random.Random().random  # randrange costs five times as much
        read_share = mix.reads / (mix.reads + mix.writes)
        choose_key = key_chooser(mix.keys, mix.zipf)
        interval = mix.clients / mix.rate if mix.rate else 0.0
        due = now() + interval * number / mix.clients
        for _ in count() if mix.operations is None else range(mix.operations):
            if interval:
                due += interval
                if due > now():
                    await asyncio.sleep(due - now())
            started = now()
            if not interval:
                due = started
            is_read = draw() < read_share
            key = choose_key()
            try:
                if is_read:
                    await client.get(key)
                else:
                    await client.put(key, self._values[int(draw() * _DIFFERENT_VALUES)])
            except ClerkError as error:
                self.counts.errors += 1
                self._on_error(error)
                # A cluster that refuses everything is not helped by a busy loop.
                await asyncio.sleep(0.05)
                continue
            counts = self.counts
            ended = now()
            latency = ended - due
            counts.latency.add(latency)
            if self.slowest is not None and latency > self.slowest.threshold:
                self.slowest.add(latency, _row(client, due, started, ended, not is_read))
            if is_read:
                counts.reads += 1
            else:
                counts.writes += 1


def _row(clerk: Any, due: float, started: float, ended: float, write: bool) -> Row:
    """Make the record of a slow operation: the fields of ``ClientRequest``."""
    sent, problem = due, ""
    if clerk.resent_at > due:  # this operation, or the one before, for which it had to wait
        sent, problem = clerk.resent_at, clerk.problem
    elif started - due > MIN_HOLD_SECONDS:
        sent = started
    return due, ended, write, clerk.port, clerk.number, sent, problem


def key_chooser(keys: int, zipf: bool) -> Callable[[], bytes]:
    draw = random.Random().random  # randrange costs five times as much
    if not zipf:
        return lambda: b"key%010d" % int(draw() * keys)
    shares = _cumulated(keys)
    total = shares[-1]
    return lambda: b"key%010d" % bisect_right(shares, draw() * total)


@lru_cache(maxsize=1)
def _cumulated(keys: int) -> list[float]:
    return list(accumulate(1.0 / rank**ZIPF_EXPONENT for rank in range(1, keys + 1)))
