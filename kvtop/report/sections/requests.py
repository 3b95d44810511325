"""The sections on a server's endpoints and on the slowest request."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import served_traffic
from kvtop.diagnosis.model import Finding
from kvtop.diagnosis.wording.requests import describe_explanation
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.blocks import Block, Code, Table, Text, code_columns, number_columns, text_columns
from kvtop.report.tables import waterfall
from kvtop.report.tables.route_table import ShownTable, main_tables
from kvtop.report.tables.routes import (
    RouteRow,
    errors_text,
    method_text,
    shares_text,
    total_row,
    traffic_rows,
)
from kvtop.util.formatting import MISSING, duration_text, rounded_number

if TYPE_CHECKING:  # --once prints a table from here, and should not load every file format.
    from kvtop.report.source import RecordedRun

_MAX_ROUTES = 40
_MAX_TABLES = 8
_MAX_TABLE_ROWS = 12
_MAX_TITLE_LENGTH = 160


def endpoints(recorded: RecordedRun, findings: Sequence[Finding]) -> list[Block]:
    """Return the list of a server's routes, and where the time of the main ones goes."""
    traffic = served_traffic(recorded.state)
    if traffic is None:
        return []
    functions = FunctionFinder(recorded.state, SampleFilter())
    shown, omitted = traffic.routes[:_MAX_ROUTES], traffic.routes[_MAX_ROUTES:]
    rows = traffic_rows(replace(traffic, routes=shown))
    if len(traffic.routes) > 1:
        rows.append(total_row(traffic))
    columns = [
        *code_columns("Endpoint"),
        *number_columns("req/s", "p50", "p99", "Max", "Errors"),
        *text_columns("Where its slowest requests spend time"),
    ]
    caption = f"Requests ({method_text(traffic.traced_share)})"
    blocks: list[Block] = [Table(columns, [_cells(row) for row in rows], caption)]
    if omitted:
        blocks.append(Text(f"Further endpoints not shown: {len(omitted):,}.", muted=True))
    tables = main_tables(traffic, findings, functions, _MAX_TABLES, _MAX_TABLE_ROWS)
    return [*blocks, *(route_table_block(route.title, route.table) for route in tables)]


def route_table_block(name: str, table: ShownTable) -> Table:
    """Return where the time of one route goes, for reports, ``--once`` and ``--route``."""
    mean, slowest, title = map(str.capitalize, table.headings)
    rows = [
        [*map(duration_text, line.times), branch + line.text_within(_MAX_TITLE_LENGTH)]
        for branch, line in table.lines()
    ]
    columns = number_columns(mean, slowest) + text_columns(title)
    return Table(columns, rows, f"Time per request ({name}; {table.basis})")


def _cells(row: RouteRow) -> list[str]:
    return [
        row.name,
        MISSING if row.rate is None else rounded_number(row.rate),
        *map(duration_text, (row.p50, row.p99, row.max)),
        errors_text(row.error_share),
        "; ".join(filter(None, (row.remark, shares_text(row.time_shares)))),
    ]


def slowest_request(recorded: RecordedRun) -> list[Block]:
    """Explain the slow requests, and show the slowest one as a waterfall."""
    explanation = explain_slow_requests(recorded.state, -inf, inf)
    if not explanation.requests:
        return []
    message = describe_explanation(explanation)
    functions = FunctionFinder(recorded.state, SampleFilter())
    return [
        Text(f"{message.headline}. {message.detail}".rstrip()),
        Code(waterfall.lines(explanation.requests[0], functions=functions)),
    ]
