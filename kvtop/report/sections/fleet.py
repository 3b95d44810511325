"""The sections on the hosts, requests and incidents of a fleet."""

from __future__ import annotations

from kvtop.analysis.fleet import MAX_INCIDENTS, MAX_ROUTES, FleetDetails
from kvtop.analysis.requests.routes import Route
from kvtop.report.blocks import Block, Table, code_columns, number_columns, text_columns
from kvtop.report.sections.environment import utc_text
from kvtop.report.tables.routes import route_row
from kvtop.util.formatting import integer_text, number, rounded_number, span_text


def hosts(fleet: FleetDetails) -> list[Block]:
    """Return the table of the hosts with the most CPU use."""
    rows = [
        [usage.host, number(usage.cpu_seconds / usage.seconds), span_text(usage.seconds)]
        for usage in fleet.hosts
        if usage.seconds
    ]
    if not rows:
        return []
    columns = [*code_columns("Host"), *number_columns("CPU (cores)", "Recorded")]
    is_cut = len(rows) < fleet.coverage.hosts
    caption = f"The busiest {len(rows)} of {fleet.coverage.hosts:,}" if is_cut else "Busiest first"
    return [Table(columns, rows, caption)]


def endpoints(fleet: FleetDetails) -> list[Block]:
    """Return the table of routes, with percentiles of all hosts' requests together."""
    if not fleet.routes:
        return []
    columns = [
        *code_columns("Endpoint"),
        *number_columns("Requests", "req/s per host", "p50", "p99", "Max", "Errors"),
    ]
    is_cut = len(fleet.routes) == MAX_ROUTES
    caption = f"The {MAX_ROUTES} busiest endpoints" if is_cut else "Requests of all hosts"
    return [Table(columns, [_cells(route) for route in fleet.routes], caption)]


def _cells(route: Route) -> list[str]:
    return [
        f"{route.name} (long poll)" if route.is_long_poll else route.name,
        integer_text(route.count),
        rounded_number(route.rate),
        *map(route_row(route).latency_text, (route.p50, route.p99, route.max)),
        route_row(route).errors_text,
    ]


def incidents(fleet: FleetDetails) -> list[Block]:
    """Return the table of the latest incidents, whose recordings stay on the hosts."""
    if not fleet.incidents:
        return []
    rows = [
        [utc_text(incident.unix_time), incident.host, incident.text] for incident in fleet.incidents
    ]
    caption = f"The latest {MAX_INCIDENTS}" if len(rows) == MAX_INCIDENTS else "Newest first"
    return [Table(text_columns("Time", "Host", "Incident"), rows, caption)]
