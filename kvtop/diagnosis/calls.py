"""How many calls a program makes: the rows of a measured or estimated route, for rules."""

from __future__ import annotations

from dataclasses import dataclass

from kvtop.analysis.requests.estimates import misses_requests
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.events import KernelState

MIN_CAPPED_SHARE = 0.5
"""A pool's size shows as the same number of calls in flight in most polls."""
MIN_CONNECTIONS_PER_CALL = 0.5
MAX_OVERLAP_OF_SEQUENTIAL_CALLS = 1.3
"""The time of all calls, relative to the time in which any is in flight."""


@dataclass(frozen=True)
class CallCount:
    """The calls that a program makes to one server."""

    server: str
    query: str
    """Their name or an example; empty if unknown."""
    calls: float
    is_per_request: bool
    """Whether `calls` is per incoming request. For programs without clients it is per second."""
    is_estimate: bool
    response_bytes: float = 0.0
    """Per incoming request; 0 in an estimate."""
    are_sequential: bool = True
    connection_limit: int = 0
    """The number of connections that concurrent calls share; 0 if there is no such limit."""
    reconnects: bool = False
    """Whether each call opens a connection. Polls miss many of these, and so count too few."""
    max_calls_per_request: float | None = None
    """An upper bound, if `calls` is per second because polls saw only some of the requests."""


def counted_calls(row: Row) -> CallCount | None:
    """Return the calls of a row; None if it has none that were counted."""
    if row.phase is not Phase.CALLING or row.calls is None:
        return None
    last = row.hops[-1]
    are_sequential = row.call_seconds <= MAX_OVERLAP_OF_SEQUENTIAL_CALLS * row.times.mean
    return CallCount(
        last.server, last.request, row.calls, True, False, row.call_bytes, are_sequential
    )


def calling_row(estimate: Route) -> Row | None:
    """Return the one row that an estimate has for all calls; None if it has no calls."""
    return next((row for row in estimate.table.rows if row.phase is Phase.CALLING), None)


def estimated_calls(program: ProgramMetrics) -> CallCount | None:
    """Return the calls of the estimated route; None if the program waits for no server."""
    upstream = program.upstream_calls
    if upstream is None:
        return None
    row, rate = calling_row(program.estimated_route), program.estimated_call_rate
    rate_while_waiting = rate * program.seconds / upstream.seconds
    # Threads that block on a socket make one call at a time. Only event loops fan out.
    fans_out = upstream.concurrency > 1 and not program.seconds_in(KernelState.PEER)
    is_capped = fans_out and upstream.capped_share > MIN_CAPPED_SHARE
    per_request = None if row is None else row.calls or 0.0
    is_upper_bound = misses_requests(program.processes)
    return CallCount(
        upstream.server,
        upstream.query,
        calls=rate_while_waiting if per_request is None or is_upper_bound else per_request,
        is_per_request=per_request is not None and not is_upper_bound,
        max_calls_per_request=per_request if is_upper_bound else None,
        is_estimate=True,
        are_sequential=upstream.waiting_clients >= upstream.concurrency,
        connection_limit=upstream.concurrency if is_capped else 0,
        reconnects=program.new_connections_per_second > MIN_CONNECTIONS_PER_CALL * rate > 0,
    )
