"""One route of a recording: its latency, its table and its slowest requests."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest

from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import Route, Traffic, served_traffic
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import Block, Code, Text
from kvtop.report.queries.names import is_name_of, unknown_name
from kvtop.report.sections.requests import route_table_block
from kvtop.report.tables import waterfall
from kvtop.report.tables.route_table import shown_table
from kvtop.report.tables.routes import method_text, pauses_text, row_in
from kvtop.util.formatting import plural

_MAX_TABLE_ROWS = 8
_MAX_REQUESTS = 3
_MAX_LINES_OF_REQUESTS = 45
_NOT_EXAMINED = (
    "None of its requests was examined. kvtop examines only a few each second, "
    "and most of those that span a pause of tracing cannot be."
)


def route_blocks(state: RunState, name: str) -> list[Block]:
    """Describe the route of this name. Raises UsageError if there is none."""
    traffic = served_traffic(state)
    if traffic is None:
        raise unknown_name("route", name, ())
    route = _find(traffic, name)
    functions = FunctionFinder(state, SampleFilter())
    blocks: list[Block] = [Text(_headline(traffic, route), is_strong=True)]
    if pauses := pauses_text(traffic.traced_share):
        blocks.append(Text(f"Requests were {method_text(traffic)}. {pauses}"))
    if route.is_long_poll:
        return blocks
    if not route.table.observed_requests:
        return [*blocks, Text(_NOT_EXAMINED)]
    table = shown_table(functions.named(route.table), functions, _MAX_TABLE_ROWS)
    return [
        *blocks,
        route_table_block(route.name, table),
        *_slowest_requests(traffic, route, functions),
    ]


def _find(traffic: Traffic, name: str) -> Route:
    """Return the route with this name, or raise UsageError.

    An abbreviated name, or a path without its HTTP method, is accepted if it is unambiguous.
    """
    routes = traffic.routes
    if exact := [route for route in routes if route.name == name]:
        return exact[0]
    fitting = [
        route
        for route in routes
        if is_name_of(name, route.name) or is_name_of(name, route.name.partition(" ")[2])
    ]
    if len({route.name for route in fitting}) != 1:
        raise unknown_name("route", name, (route.name for route in fitting or routes))
    return fitting[0]


def _headline(traffic: Traffic, route: Route) -> str:
    row, facts = row_in(traffic, route), []
    if row.rate is not None:
        facts.append(f"{row.rate_text} req/s")
    latencies = {"p50": row.p50, "p99": row.p99, "max": row.max}
    facts += (f"{name} {row.latency_text(value)}" for name, value in latencies.items() if value)
    if row.failed or row.unseen:
        facts.append(f"errors {row.errors_text}")
    return f"{route.name}: {', '.join(filter(None, (*facts, row.remark)))}"


def _slowest_requests(traffic: Traffic, route: Route, functions: FunctionFinder) -> Iterator[Block]:
    own = [request for request in traffic.requests if request.name == route.name]
    if own:
        yield Text(f"The slowest of {plural(len(own), 'examined request')}:")
    room = _MAX_LINES_OF_REQUESTS
    for request in nlargest(_MAX_REQUESTS, own, key=lambda request: request.seconds):
        lines = waterfall.lines(request, functions=functions)
        if len(lines) > room:
            break
        room -= len(lines)
        yield Code(lines)
