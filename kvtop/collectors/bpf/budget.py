"""The one budget of the hooks. Every process on the machine pays for them, watched or not.

It is a token bucket of CPU time. The hooks stay attached until it is empty, which is a *capture*,
and are then detached for a *pause*. The next capture spends what the pause has saved up.
"""

from __future__ import annotations

import random
from math import inf

from kvtop.util.token_bucket import TokenBucket

CPU_SHARE = 0.012
"""Of the CPU on which the hooks take the most. A saturated server loses up to twice that, because
they also run in its clients and displace its data from the caches."""
BURST_SECONDS = 0.06
"""The CPU time that can be saved up. It pays for the longest capture."""
MIN_PAUSE_SECONDS = 0.5
"""Attaching interrupts every CPU, so it must be rare."""
MAX_PAUSE_SECONDS = 1.5
"""A live view stands still for this long, and a load may have ended at any time in it."""
SHARE_SAVED_FOR_LONG_CAPTURE = 2 / 3
"""Of what a pause earns. That gives one in eight seconds, and the rest keeps the rates current."""
CPU_SHARE_OF_FRAMES = 0.1
"""What kvtop may use instead for HTTP/2, whose frames cannot be sampled. It delays no request."""


class HookBudget:
    """Over any time, the hooks get `CPU_SHARE` of it and `BURST_SECONDS`."""

    def __init__(self, now: float) -> None:
        # Only a suspended kvtop runs up more debt. It must not be blind for hours afterward.
        self._bucket = TokenBucket(CPU_SHARE, BURST_SECONDS, max_debt=BURST_SECONDS)
        self._reserved = 0.0
        self._updated_at = now
        self._cost_per_second = 0.0

    def charge(self, hook_seconds: float, now: float) -> None:
        """Take what the hooks have used since the previous call, or since `end_pause`."""
        seconds, self._updated_at = now - self._updated_at, now
        self._cost_per_second = hook_seconds / seconds if seconds else 0.0
        self._add(CPU_SHARE * seconds - hook_seconds)

    def charge_frames(self, cpu_seconds: float) -> None:
        """Take what kvtop has used to decode HTTP/2."""
        self._add(-cpu_seconds * CPU_SHARE / CPU_SHARE_OF_FRAMES)

    def end_pause(self, now: float) -> None:
        """Add what has been saved while the hooks were detached."""
        seconds, self._updated_at = now - self._updated_at, now
        self._add(CPU_SHARE * seconds)

    def capture_seconds(self, after_pause: float = 0.0) -> float:
        """Return how long the hooks can stay attached at their latest cost."""
        balance = (
            min(BURST_SECONDS, self._bucket.balance + CPU_SHARE * after_pause) - self._reserved
        )
        if balance <= 0:
            return 0.0
        excess = self._cost_per_second - CPU_SHARE
        return balance / excess if excess > 0 else inf

    def draw_pause_seconds(self) -> float:
        """Return the length of a pause, which also repays any overdraft.

        It is random, because regular captures can miss every request of a periodic client.
        """
        return self._bucket.seconds_to_repay + random.uniform(MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS)

    def plan_next_capture(self, pause: float, needs_long_capture: bool) -> None:
        """Keep the capture after a pause short, if a long one is needed and not yet paid for."""
        balance = self._bucket.balance + CPU_SHARE * pause
        allowance = (1 - SHARE_SAVED_FOR_LONG_CAPTURE) * CPU_SHARE * pause
        saves = needs_long_capture and balance < BURST_SECONDS
        self._reserved = max(0.0, balance - allowance) if saves else 0.0

    def _add(self, seconds: float) -> None:
        self._bucket.add(seconds)
        if self._bucket.balance == BURST_SECONDS:
            self._reserved = 0.0
