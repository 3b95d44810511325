"""The sections on a server's endpoints and on the slowest request."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.requests.routes import Traffic, measure_traffic
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.formats import waterfall
from kvtop.formats.routes import RouteRow, method_text, shares_text, total_row, traffic_rows
from kvtop.report.blocks import Block, Code, Table, Text, code_columns, number_columns, text_columns
from kvtop.report.source import RecordedRun
from kvtop.state.run_state import RunState
from kvtop.util.formatting import MISSING, duration_text, rounded_number

_MAX_ROUTES = 40


def served_traffic(state: RunState) -> Traffic | None:
    """Return the requests of the whole recording, or None if the target served none."""
    return measure_traffic(state, -inf, inf) if state.serves_requests else None


def endpoints(recorded: RecordedRun) -> list[Block]:
    """Return the table of a server's routes."""
    traffic = served_traffic(recorded.state)
    if traffic is None:
        return []
    shown, omitted = traffic.routes[:_MAX_ROUTES], traffic.routes[_MAX_ROUTES:]
    rows = traffic_rows(replace(traffic, routes=shown))
    if len(traffic.routes) > 1:
        rows.append(total_row(traffic))
    columns = [
        *code_columns("Endpoint"),
        *number_columns("req/s", "p50", "p99", "Max"),
        *text_columns("Where its slowest requests spend time"),
    ]
    caption = f"Requests ({method_text(traffic.traced_share)})"
    blocks: list[Block] = [Table(columns, [_cells(row) for row in rows], caption)]
    if omitted:
        blocks.append(Text(f"Further endpoints not shown: {len(omitted):,}.", muted=True))
    return blocks


def _cells(row: RouteRow) -> list[str]:
    return [
        row.name,
        MISSING if row.rate is None else rounded_number(row.rate),
        *map(duration_text, (row.p50, row.p99, row.max)),
        "; ".join(filter(None, (row.remark, shares_text(row.time_shares)))),
    ]


def slowest_request(recorded: RecordedRun) -> list[Block]:
    """Explain the slow requests, and show the slowest one as a waterfall."""
    explanation = explain_slow_requests(recorded.state, -inf, inf)
    if not explanation.requests:
        return []
    message = describe_explanation(explanation)
    return [
        Text(f"{message.headline}. {message.detail}".rstrip()),
        Code(list(waterfall.lines(explanation.requests[0]))),
    ]
