"""Finds the database queries behind a cause, and measures their waits for locks.

The program may be the client of a database, or the database itself. kvtop polls which query the
client awaits or the database runs. If a database's requests are traced, each SQL statement is also
a `Route`, with a rate and latencies. The rules in `label_rules` use both to quote a query, and to
tell many short transactions that queue for the same table row from one long transaction that
blocks the others.
"""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct

from kvtop.analysis.outline.model import Part, Statement
from kvtop.analysis.requests.outline import blocked_statements, typical_lock_wait
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.table import Row
from kvtop.diagnosis.metrics import ProgramMetrics


class CauseDatabase(Struct, frozen=True, dict=True):
    """Measurements of the database queries behind a slowdown.

    The text of a query is "" if it is unknown.
    """

    program: ProgramMetrics
    traffic: Traffic | None
    """The traced requests that the program has served; None if none were traced."""
    part: Part
    """The cause's node in the outline, the tree of where the time goes."""
    row: Row | None
    """The row of the slow requests' latency breakdown in which the cause lies, such as their time
    in a queue. None if the cause is not about traced requests."""

    @cached_property
    def share_of_blocked_query(self) -> float:
        """The share of the polled queries that were waiting for a lock."""
        return self.program.blocked_query_share

    @cached_property
    def awaited_query(self) -> str:
        """The query that the program most often waited for (or ran, if it is a database).

        It is empty if the cause is about traced requests, because their latency breakdown shows the
        query already.
        """
        return "" if self.row else self.program.query

    @cached_property
    def executed_query(self) -> str:
        """The query that the program runs, if it is a database."""
        return self.program.executing_query

    @cached_property
    def blocked_statement(self) -> Route | None:
        """The traced SQL statement that is the cause, or else the one that was blocked longest."""
        traffic, about = self.traffic, self.part.about
        if traffic is None:
            return None
        if isinstance(about, Statement):
            return traffic.route(about.text)
        return traffic.route(next(iter(blocked_statements(traffic)), ""))

    @cached_property
    def blocked_sql(self) -> str:
        """The text of the SQL statement that waits for a lock.

        It comes from traced requests if possible, and otherwise from polling the program. If the
        polls saw no lock wait, the most frequently seen query is used instead.
        """
        statement = self.blocked_statement
        return statement.name if statement else self.program.blocked_query

    @cached_property
    def rate_of_blocked_statement(self) -> float:
        """How often per second the SQL statement that waits for locks is run."""
        return self.blocked_statement.rate if self.blocked_statement else 0.0

    @cached_property
    def typical_lock_wait(self) -> float:
        """The seconds for which the blocked SQL statement typically waits for a lock."""
        return typical_lock_wait(self.blocked_statement) if self.blocked_statement else 0.0
