"""How many calls a traced request makes: a row of its route, for rules."""

from __future__ import annotations

from msgspec import Struct

from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row

MAX_OVERLAP_OF_SEQUENTIAL_CALLS = 1.3
"""The time of all calls, relative to the time in which any is in flight."""


class CallCount(Struct, frozen=True):
    """The calls that a request makes to one server."""

    server: str
    calls: float
    """Per request."""
    response_bytes: float = 0.0
    """Per request."""
    are_sequential: bool = True


def counted_calls(row: Row | None) -> CallCount | None:
    """Return the calls of a row; None if it has none that were counted."""
    if row is None or row.phase is not Phase.CALLING or row.calls is None:
        return None
    last = row.hops[-1]
    are_sequential = row.call_seconds <= MAX_OVERLAP_OF_SEQUENTIAL_CALLS * row.times.mean
    return CallCount(last.server, row.calls, row.call_bytes, are_sequential)
