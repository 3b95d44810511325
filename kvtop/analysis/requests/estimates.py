"""Estimates routes from polls of sockets and threads, where requests cannot be traced.

Polls see no single request. A TCP packet with data counts as a request if it comes from a client,
and as a call if it goes to a server. By Little's law, the mean number of threads in a state,
divided by the request rate, is the time that a request spends in that state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial

from kvtop.analysis.requests.routes import ALL_ROUTES, SLOW_SECONDS, Route
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import RouteTable, Row, Times
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import Metric, ProcessTotals, most_common_name
from kvtop.analysis.wall_time.slices import Slice, microseconds_by_stack, total_seconds
from kvtop.events import PORT_PREFIX, Hop, ThreadState
from kvtop.profile.ring import SampleFilter
from kvtop.state.run_state import RunState

MIN_REQUESTS = 20
"""With fewer, the requests that are cut off at the ends of the range distort the mean."""
MIN_POLLS = 10
"""Fewer polls of the sockets cannot confirm or refute what the threads suggest."""
MAX_CLOSED_CONNECTIONS_PER_REQUEST = 0.1
"""Polls miss most short connections, whose time would then be charged to the few that they saw."""
MAX_RATIO_OF_AGREEMENT = 1.5
"""The clients' wait rests on about one poll per second, so smaller differences are noise."""
MIN_SHARE_WITH_STACKS = 0.9
"""Of a row's time. Functions must not be spread over time in which no stack was sampled."""


def estimate_routes(state: RunState, start: float, end: float) -> list[Route]:
    """Return a route for each server whose table can be trusted, the one with most time first."""
    if state.serves_requests or state.info.has_cluster:
        return []
    timeline, span = timeline_of(state), SampleFilter(start, end)
    servers = defaultdict[str, list[ProcessTotals]](list)
    for process in timeline.processes(span):
        if ports := _ports(process):
            servers[ports].append(process)
    slices = timeline.slices(span) if servers else ()
    routes = [
        route
        for ports, processes in servers.items()
        if _is_reliable(route := estimate_route(processes, slices, PORT_PREFIX + ports), processes)
    ]
    return sorted(routes, key=lambda route: -route.rate * route.table.total.mean)


def estimate_route(
    processes: Sequence[ProcessTotals], slices: Sequence[Slice] = (), name: str = ALL_ROUTES
) -> Route:
    """Return all requests to some processes. Without ``slices``, no time is attributed."""
    count = _total(processes, lambda interval: interval.inbound.packets_received)
    rate = _rate(processes, lambda interval: interval.inbound.packets_received)
    if not count:
        return Route(name)
    return Route(name, rate, round(count), tabulate=partial(_tabulate, processes, slices, rate))


def estimate_call_rate(processes: Sequence[ProcessTotals]) -> float:
    """Return the calls to other servers per second, which a program without requests has too."""
    return _rate(processes, lambda interval: interval.outbound.packets_sent)


def misses_requests(processes: Sequence[ProcessTotals]) -> bool:
    """Return whether clients use short connections, so that polls count too few requests."""
    closed = _total(processes, lambda interval: interval.inbound.closed_connections)
    count = _total(processes, lambda interval: interval.inbound.packets_received)
    return closed > MAX_CLOSED_CONNECTIONS_PER_REQUEST * count


def _ports(process: ProcessTotals) -> str:
    ports = {port for interval in process.intervals for port in interval.inbound.ports}
    return ", ".join(map(str, sorted(ports)))


def _is_reliable(route: Route, processes: Sequence[ProcessTotals]) -> bool:
    polls = max(process.total(lambda interval: interval.inbound.polls) for process in processes)
    if route.count < MIN_REQUESTS or polls < MIN_POLLS or misses_requests(processes):
        return False
    # Time that no client was seen to wait for is background work. Polls see only slow requests.
    longest = _slow_client_seconds(processes, route.rate) + SLOW_SECONDS
    return 0 < route.table.total.mean <= MAX_RATIO_OF_AGREEMENT * longest


def _tabulate(
    processes: Sequence[ProcessTotals], slices: Iterable[Slice], rate: float
) -> RouteTable:
    longest = max(process.seconds for process in processes)
    lifetimes = {process.pid: process.seconds for process in processes}
    by_state = defaultdict[ThreadState, list[Slice]](list)
    for piece in slices:
        if piece.pid in lifetimes and piece.state.is_active:
            seconds = max(piece.seconds, _waiting_tasks(piece) * lifetimes[piece.pid])
            by_state[piece.state].append(piece._replace(seconds=seconds))

    def times(own: Sequence[Slice]) -> Times:
        return Times(total_seconds(own) / longest / rate)

    calling = by_state.pop(ThreadState.UPSTREAM, [])
    rows = [
        Row(Phase.WORKING, times(own), state=state, stacks=_stacks(own))
        for state, own in by_state.items()
    ]
    calls = estimate_call_rate(processes) / rate
    received = _rate(processes, lambda interval: interval.outbound.bytes_received)
    if calling or calls or received:
        peers = (each.outbound.peer for process in processes for each in process.intervals)
        rows.append(
            Row(
                Phase.CALLING,
                times(calling),
                (Hop(most_common_name(peers), 0),),
                calls=calls or None,
                call_bytes=received / rate,
                stacks=_stacks(calling),
            )
        )
    rows.sort(key=lambda row: row.times, reverse=True)
    total = sum(row.times.mean for row in rows)
    waited = _slow_client_seconds(processes, rate)
    if waited > MAX_RATIO_OF_AGREEMENT * total:
        rows.append(Row(Phase.UNKNOWN, Times(waited - total)))
        total = waited
    return RouteTable(tuple(rows), Times(total), is_estimate=True)


def _waiting_tasks(piece: Slice) -> float:
    """Return the tasks that each wait for a request. One on a bare future may be an idle reader."""
    stack = piece.traits
    return piece.task_count if stack.sleeps or stack.is_client or stack.awaits_connection else 0.0


def _slow_client_seconds(processes: Sequence[ProcessTotals], rate: float) -> float:
    """Return the time per request for which clients were seen to wait. Fast requests add none."""
    waiting = _rate(processes, lambda interval: interval.inbound.slow_clients * interval.interval)
    served = _total(processes, lambda interval: interval.inbound.slow_clients_served)
    waits = _total(
        processes,
        lambda interval: interval.inbound.slow_clients_served * interval.inbound.slow_latency,
    )
    # A client counts as waiting only after `SLOW_SECONDS`, so add those for each slow request.
    seen_seconds = waits / served - SLOW_SECONDS if served else 0.0
    slow_rate = min(rate, waiting / seen_seconds) if seen_seconds > 0 else 0.0
    return (waiting + slow_rate * SLOW_SECONDS) / rate


def _stacks(slices: Sequence[Slice]) -> dict[int, int]:
    sampled = total_seconds(piece for piece in slices if piece.stack is not None)
    is_covered = sampled >= MIN_SHARE_WITH_STACKS * total_seconds(slices)
    return microseconds_by_stack(slices) if is_covered else {}


def _total(processes: Iterable[ProcessTotals], metric: Metric) -> float:
    return sum(process.total(metric) for process in processes)


def _rate(processes: Iterable[ProcessTotals], metric: Metric) -> float:
    return sum(process.rate(metric) for process in processes)
