"""Finds the waker of a wait that is made of several attempts, each with a timeout."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from msgspec.structs import replace

from kvtop.model.events import KernelState, OnFutex, ThreadInterval

MAX_SECONDS_BETWEEN_RETRIES = 0.0002
"""A wait counts as a retry only if the thread worked for at most this long since its previous timed
wait expired, as with Python's GIL.
"""
MAX_SECONDS_OF_ATTEMPT = 0.11
"""The longest timed wait that can be one attempt to get an interpreter's lock. CPython retries
after 5 ms and Ruby after 100 ms. A longer timeout is the program's own."""
FUTEX_PAIR_BYTES = 8
"""The size of the two adjacent futexes that a glibc condition variable alternates between."""


def with_final_wakers(intervals: Sequence[ThreadInterval]) -> list[ThreadInterval]:
    """Copy the waker of a successful lock attempt to the timed-out attempts before it.

    A thread waits for Python's GIL for 5 ms at a time. Here, all 12 ms are charged to thread 17:

        | 5 ms, timed out | 5 ms, timed out | 2 ms, woken by thread 17 |

    Only a repetition of the same wait counts as a retry, so a sleep followed by a wait for the GIL
    does not.
    """
    result, seconds_worked = [], 0.0
    next_attempts: dict[object, tuple[int, float]] = {}  # the waker, and `seconds_worked` then
    for interval in reversed(intervals):
        waker = interval.waker
        if interval.is_on_futex:
            attempt = kind_of_attempt(interval)
            next_waker, worked_then = next_attempts.get(attempt, (0, 0.0))
            is_retried = seconds_worked - worked_then <= MAX_SECONDS_BETWEEN_RETRIES
            if not waker and is_retried and not _has_long_timeout(interval):
                waker = next_waker
            next_attempts[attempt] = waker, seconds_worked
        elif interval.state is not KernelState.RUNNABLE:
            seconds_worked += interval.seconds
        result.append(interval if waker == interval.waker else replace(interval, waker=waker))
    return result[::-1]


def _has_long_timeout(wait: ThreadInterval) -> bool:
    return wait.state is KernelState.FUTEX_TIMED and wait.seconds > MAX_SECONDS_OF_ATTEMPT


def kind_of_attempt(wait: ThreadInterval) -> tuple[KernelState, int | None]:
    """Return a key that is the same for all attempts to acquire one lock."""
    if isinstance(wait.waits_on, OnFutex):
        return wait.state, wait.waits_on.address // FUTEX_PAIR_BYTES
    return wait.state, None


def is_on_one_of(wait: ThreadInterval, addresses: Mapping[int, Set[int]]) -> bool:
    """Return whether a wait is on one of its process's futexes, or on the other one of its pair."""
    if not isinstance(wait.waits_on, OnFutex) or wait.pid not in addresses:
        return False
    pair = wait.waits_on.address // FUTEX_PAIR_BYTES
    return any(address // FUTEX_PAIR_BYTES == pair for address in addresses[wait.pid])
