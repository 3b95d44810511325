"""Estimates the offset between the local monotonic clock and a remote host's, from pings."""

from __future__ import annotations

from math import inf

_MAX_DRIFT = 100e-6
"""Two quartz clocks diverge by at most this share of the elapsed time (see RFC 5905)."""


class RemoteClock:
    """The offset of a remote clock, with a guaranteed error bound.

    The host reads its clock at some moment between the sending of a ping and the arrival of the
    response. So each ping confines the offset to an interval, and these intervals are intersected.
    """

    def __init__(self) -> None:
        self.offset = 0.0
        """Local time minus remote time, in seconds."""
        self._low = -inf
        self._high = inf
        self._measured_at = 0.0

    @property
    def error(self) -> float:
        """The most that ``offset`` can be wrong by, in seconds."""
        return max(self._high - self.offset, self.offset - self._low)

    def measure(self, sent_at: float, remote_time: float, received_at: float) -> None:
        """Refine the offset with one ping. ``sent_at`` and ``received_at`` are local times."""
        ping_low, ping_high = sent_at - remote_time, received_at - remote_time
        # Widen the known interval by as much as the clocks can have drifted since.
        drift = _MAX_DRIFT * max(0.0, received_at - self._measured_at)
        low, high = max(ping_low, self._low - drift), min(ping_high, self._high + drift)
        is_first = self._high == inf
        was_suspended = low > high  # The monotonic clock stops while a machine is suspended.
        if is_first or was_suspended:
            low, high = ping_low, ping_high
            self.offset = (low + high) / 2
        else:
            # Move the offset as little as possible, so that timestamps do not jump.
            self.offset = min(max(self.offset, low), high)
        self._low, self._high, self._measured_at = low, high, received_at

    def local(self, remote_time: float) -> float:
        """Convert a remote timestamp to the local clock."""
        return remote_time + self.offset

    def remote(self, local_time: float) -> float:
        """Convert a local timestamp to the remote clock."""
        return local_time - self.offset
