"""Detects that a member's replies wait for a periodic timer, as if they were aligned to a grid.

An applier that looks for committed entries every 10 ms answers only at multiples of 10 ms, whenever
the requests arrive and are replicated:

    ms        0         10        20        30
    calls       |    |      |          |  |
    replies             ||        |         ||
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean

from kvtop.collectors.requests.records import Exchange
from kvtop.util.timer_grid import MIN_FIT, MIN_TICKS, TOLERANCE_OF_GAPS, fit

_MIN_PERIOD = 0.004
"""The shortest timer period that is detected, in seconds. Shorter periods would be lost in the
jitter of about a millisecond.
"""
_MIN_GAP_BETWEEN_BATCHES = _MIN_PERIOD / 2
"""Replies that follow each other within fewer seconds belong to the same tick of a timer."""
_MAX_FIT_OF_CALLS = 0.5
"""Peer calls and request arrivals count as not periodic if their phase alignment (`fit`) is at
most this.
"""


def reply_period(requests: Sequence[Exchange], calls: Sequence[Exchange]) -> float:
    """Return the period of the timer that the replies follow, in seconds, or 0 if none.

    The result is also 0 if the ``calls`` to peers or the arrivals of ``requests`` have the same
    period, because the replies may then just be following heartbeats or a regular client.
    """
    replies = sorted(request.responded for request in requests)
    batches = [
        later for earlier, later in pairwise(replies) if later - earlier >= _MIN_GAP_BETWEEN_BATCHES
    ]
    if len(batches) < MIN_TICKS or not calls:
        return 0.0
    period = _estimate_period(batches)
    if period < _MIN_PERIOD or fit(replies, period) < MIN_FIT:
        return 0.0
    others = [call.began for call in calls], [request.began for request in requests]
    return period if all(fit(times, period) <= _MAX_FIT_OF_CALLS for times in others) else 0.0


def _estimate_period(times: Sequence[float]) -> float:
    """Estimate a timer's period from the short gaps in ``times``. Long gaps span several ticks."""
    gaps = sorted(later - earlier for earlier, later in pairwise(times))
    short_gap = gaps[len(gaps) // 4]
    rough = fmean(gap for gap in gaps if abs(gap - short_gap) <= TOLERANCE_OF_GAPS * short_gap)
    ticks = sum(round(gap / rough) for gap in gaps)
    return (times[-1] - times[0]) / ticks
