"""The outline of a route: its table's rows, with the stacks that say where each one is spent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvtop.analysis.outline.model import Doing, Outline, Portion, spread_over
from kvtop.analysis.outline.tree import outline_of
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, Row
from kvtop.model.events import ThreadState
from kvtop.model.profile.stacks import StackTable

_MAX_STATEMENTS = 20
"""Those with the most time come first. Each one costs a table."""


class ReasonOfRow(NamedTuple):
    """What the other side did while requests waited in a row."""

    row: Row
    reason: Reason


class Statement(NamedTuple):
    """What a database was asked to do."""

    text: str


class TaskWaits(NamedTuple):
    """Where tasks wait during a row. The kernel sees only their idle thread."""

    row: Row
    doing: Doing
    stacks: Mapping[int, int]


def route_outline(table: StackTable, route: SlowRoute, tasks: TaskWaits | None = None) -> Outline:
    """Return the outline of the mean request, or for a tail of the slowest ones, in seconds."""
    portions: list[Portion] = []
    insides = {}
    for row in route.table.rows:
        doing, places = Doing(_state_of(row), row), row.places
        if _waits_for_collector(row):
            places = {}  # A thread stops wherever it happens to be.
        elif row.state is ThreadState.TRANSACTION and not row.hops:
            places = {}  # The user of a database knows statements, and no C functions.
        elif tasks is not None and row is tasks.row and not row.function:
            doing, places = tasks.doing if route.is_parked else doing, tasks.stacks
        portions += spread_over(places, row.times.of(route.is_tail), doing)
        if doing.about is row and row.has_telling_reasons and row.phase is not Phase.AWAITING_TURN:
            insides[doing] = _inside(row, route.is_tail)
    return outline_of(table, portions, insides)


def blocked_statements(traffic: Traffic) -> dict[str, float]:
    """Return for how many seconds each of a database's statements waited, the longest first."""
    seconds = {
        route.name: route.histogram.total_seconds() * _blocked_share(route)
        for route in traffic.routes[:_MAX_STATEMENTS]
        if not route.is_port
    }
    return {
        name: seconds[name]
        for name in sorted(seconds, key=seconds.__getitem__, reverse=True)
        if seconds[name]
    }


def _blocked_share(statement: Route) -> float:
    """Leave out the time that is not attributed: its share differs by chance between statements."""
    known = [row for row in statement.table.rows if row.phase is not Phase.UNKNOWN]
    blocked = sum(row.times.mean for row in known if _is_blocked(row))
    return blocked / sum(row.times.mean for row in known) if blocked else 0.0


def typical_lock_wait(statement: Route) -> float:
    """Return the mean seconds of a statement's waits for locks, each weighted by its length."""
    rows = filter(_is_blocked, statement.table.rows)
    waits = [stage.seconds for row in rows for stage in row.stages]
    return sum(wait * wait for wait in waits) / sum(waits) if any(waits) else 0.0


def by_statement(portions: Sequence[Portion], traffic: Traffic | None) -> list[Portion]:
    """Tell a database's waits for locks by their statements. Its user knows no C functions."""
    locked = sum(each.weight for each in portions if each.doing.state is ThreadState.TRANSACTION)
    statements = blocked_statements(traffic) if locked and traffic is not None else {}
    if not statements:
        return list(portions)
    scale = locked / sum(statements.values())
    return [
        *(each for each in portions if each.doing.state is not ThreadState.TRANSACTION),
        *(
            Portion(scale * seconds, None, Doing(ThreadState.TRANSACTION, Statement(name)))
            for name, seconds in statements.items()
        ),
    ]


def _waits_for_collector(row: Row) -> bool:
    reason = row.main_reason()
    return row.phase is Phase.BLOCKED and reason is not None and reason.is_garbage_collection


def _is_blocked(row: Row) -> bool:
    return row.phase is Phase.BLOCKED or row.state in (ThreadState.TRANSACTION, ThreadState.LOCK)


def _state_of(row: Row) -> ThreadState:
    if row.phase is Phase.UNKNOWN:
        return ThreadState.UNOBSERVED
    if row.phase is Phase.SENDING:
        return ThreadState.OUTPUT
    return row.state or ThreadState.UPSTREAM


def _inside(row: Row, is_tail: bool) -> list[Portion]:
    portions = []
    for reason in row.reasons:
        doing = Doing(reason.state, ReasonOfRow(row, reason))
        places = {} if reason.is_between_calls else reason.places
        portions += spread_over(places, reason.times.of(is_tail), doing)
    return portions
