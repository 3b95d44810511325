"""Reads the latency breakdowns of a server's routes, for a whole run and each time block."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from math import inf, nextafter

from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.causes import main_function
from kvtop.analysis.outline.model import TimeCategory
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import Route, Traffic, measure_traffic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import RouteTable, Row
from kvtop.commands.diff.model import (
    CONTENDED,
    MAX_UNATTRIBUTED_SHARE,
    RouteBlock,
    RouteCost,
    RouteRun,
    Run,
)
from kvtop.commands.diff.time_blocks import MAX_BLOCKS, MAX_ROUTES
from kvtop.diagnosis.wording.phrases import function_name
from kvtop.diagnosis.wording.rows import is_query, row_phrase, row_title
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState

_Waiters = Sequence[tuple[AppFunction, float]]


def read_routes(state: RunState, start: float, with_blocks: bool) -> dict[str, RouteRun]:
    """Return the routes that had responses since ``start``, by name."""
    whole = measure_traffic(state, start, inf)
    if whole is None:
        return {}
    functions = FunctionFinder(state, SampleFilter(start))
    blocks = list(_blocks(state, start)) if with_blocks else []
    routes = {}
    for route in filter(_has_table, whole.routes[:MAX_ROUTES]):
        parts = (block.route(route.name) for block in blocks)
        own = (request for request in whole.requests if request.name == route.name)
        routes[route.name] = RouteRun(
            _costs(route, functions.named(route.table), partial(_waiters, state, functions)),
            [_costs(part, part.table) for part in parts if part is not None and _is_known(part)],
            counts_calls=any(request.calls is not None for request in own),
            unattributed_share=_unattributed_share(route.table),
        )
    return routes


def match_ports(runs: Sequence[Run]) -> None:
    """Give each run's port route the same name, so that runs on different ports can be compared.

    A port route stands for all requests to a port whose traffic cannot be decoded. Nothing changes
    unless every run has exactly one port route, because several ports cannot be paired.
    """
    if any(len(run.port_routes) != 1 for run in runs):
        return
    [common] = runs[-1].port_routes
    for run in runs:
        names = dict.fromkeys(run.port_routes, common)
        run.routes = {names.get(name, name): route for name, route in run.routes.items()}
        for block in (run.whole, *run.blocks):
            block.routes = {names.get(name, name): route for name, route in block.routes.items()}


def _blocks(state: RunState, start: float) -> Iterator[Traffic]:
    """Yield the traffic of each time block.

    Blocks can be as short as one reporting interval, so that ten seconds give enough blocks for a
    t-test.
    """
    times = sorted(
        interval.time for interval in state.requests.served.items if interval.time >= start
    )
    count = min(len(times), MAX_BLOCKS)
    starts = [times[index * len(times) // count] for index in range(count)]
    for first, following in pairwise([*starts, inf]):
        if traffic := measure_traffic(state, first, nextafter(following, -inf)):
            yield traffic


def _has_table(route: Route) -> bool:
    return route.count > 0 and route.table.total.mean > 0


def _is_known(route: Route) -> bool:
    return _has_table(route) and _unattributed_share(route.table) < MAX_UNATTRIBUTED_SHARE


def _unattributed_share(table: RouteTable) -> float:
    return (
        sum(row.times.mean for row in table.rows if row.phase is Phase.UNKNOWN) / table.total.mean
    )


def _waiters(state: RunState, functions: FunctionFinder, row: Row) -> _Waiters:
    """Divide a row of waiting among the functions that wait."""
    if row.hops or row.state is ThreadState.ON_CPU:
        return ()
    category = TimeCategory(row.state or ThreadState.THREAD)
    found, places = {}, defaultdict[Frame, dict[int, int]](dict)
    for stack, weight in row.places.items():
        if function := main_function(state.table, {stack: weight}, category):
            found[function.frame] = function
            places[function.frame][stack] = weight
    total = sum(row.places.values())
    return [
        (functions.locator.with_line(found[frame], counts), sum(counts.values()) / total)
        for frame, counts in places.items()
    ]


def _costs(
    route: Route, table: RouteTable, waiters: Callable[[Row], _Waiters] = lambda row: ()
) -> RouteBlock:
    costs: dict[Hashable, RouteCost] = {}
    for row in table.rows:
        cost = RouteCost(
            _title(row),
            row.phase,
            row.state,
            row.times.mean,
            row.calls or 0.0,
            row.function,
            depth=len(row.hops),
            is_query=row.phase is Phase.CALLING and is_query(row),
            waiters=waiters(row),
            plain_title=_plain_title(row),
            contended_seconds=sum(one.times.mean for one in row.reasons if one.state in CONTENDED),
        )
        key = _key_across_runs(row) if row.hops else row.key
        if same := costs.get(key):
            cost = replace(
                same,
                seconds=same.seconds + cost.seconds,
                calls=same.calls + cost.calls,
                contended_seconds=same.contended_seconds + cost.contended_seconds,
            )
        costs[key] = cost
    return RouteBlock(route.count, costs)


def _title(row: Row) -> str:
    """Return a row's title without its call count, which may differ between runs."""
    request = row.hops[-1].request if row.hops else ""
    if row.phase is Phase.CALLING:
        servers = " → ".join(hop.server for hop in row.hops)
        return f"{servers}: {request}" if request else f"calls to {row.hops[-1].server}"
    title, reason = row_phrase(row, with_count=False), row.main_reason()
    if row.phase is Phase.WORKING and reason and reason.function:
        is_all_in_function = reason.share_of_function >= MIN_SHARE_OF_CHAIN
        return f"{title} in {function_name(reason.function)}" if is_all_in_function else title
    return f"{title} (for {request})" if request else title


def _plain_title(row: Row) -> str:
    if row.phase is Phase.SENDING:  # The number of writes may differ too.
        return "sending the response"
    return row_title(row) if row.phase in (Phase.WORKING, Phase.QUEUED) else ""


def _key_across_runs(row: Row) -> Hashable:
    """Return a key that matches a row across runs, even if servers or ports differ."""
    return row.phase, tuple(hop.request or hop.server.rsplit(":", 1)[0] for hop in row.hops)
