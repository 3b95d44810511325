"""Counts a server's traffic while its requests are not traced, by the kernel's TCP segments.

Time alone is a poor measure of what a pause has hidden. A saturated server answers a fifth more
requests without the hooks, and a load may end in the pause. Segments are counted all the time, at
no cost. They are those of a whole network namespace, so they serve only if the server has most.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from kvtop.collectors.requests.records import Exchange
from kvtop.linux.procfs import network_counters
from kvtop.model.events import UNIX_SOCKET

_MIN_SEGMENTS = 100
"""Fewer tell a rate only to within more than a tenth."""
_MAX_SEGMENTS_PER_RESPONSE = 12
"""A local client with a new connection for each request takes about ten, in both directions."""
_MAX_CORRECTION = 2.0
"""The hooks do not halve a server's speed, so more is likely to be another program's traffic."""


class Segments(NamedTuple):
    """How many TCP segments a network namespace had sent at one moment."""

    time: float = 0.0
    sent: int = 0

    @classmethod
    def read(cls, pid: int) -> Segments:
        """Read those of a process's namespace. The count is 0 if it has exited."""
        return cls(time.monotonic(), network_counters(pid, "snmp", b"Tcp").get(b"OutSegs", 0))

    def rate_since(self, earlier: Segments) -> float:
        """Return the segments per second, or 0 if either reading has failed."""
        is_known = 0 < earlier.sent <= self.sent and earlier.time < self.time
        return (self.sent - earlier.sent) / (self.time - earlier.time) if is_known else 0.0


def stand_for_requests(segments: int, responses: int, requests: Sequence[Exchange]) -> bool:
    """Return whether the segments of a capture are mostly those of its requests."""
    if any(request.endpoint == UNIX_SOCKET for request in requests):
        return False
    return _MIN_SEGMENTS <= segments <= _MAX_SEGMENTS_PER_RESPONSE * responses


def correction(rate_in_capture: float, rate_in_period: float) -> float:
    """Return `ServedRequests.correction`, given the segments per second."""
    if not rate_in_capture or not rate_in_period:
        return 1.0
    return min(_MAX_CORRECTION, rate_in_period / rate_in_capture)
