"""Rules for PostgreSQL's backends, and for clients that wait for them.

The backends' stacks show which executor nodes run, so these rules need no access to the database.
"""

from __future__ import annotations

from typing import Self

from msgspec.structs import replace

from kvtop.analysis.native_work import SORTING_ROWS, TABLE_SCAN, TEMPORARY_FILES, Activity, share_of
from kvtop.analysis.requests.outline import blocked_statements, typical_lock_wait
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.advice import COMMIT_SOONER
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, Message
from kvtop.diagnosis.messages.phrases import optional, query_sentence
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Below, Evaluation
from kvtop.diagnosis.units import Unit
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import rounded_number

_BESIDE_ROUTE = "Blocked by another transaction"
_EXPLAIN_QUERY = "check its plan with EXPLAIN ANALYZE"


class ExpensiveQuery(BottleneckRule, frozen=True):
    """A database spends its CPU time on one query, for example to scan a table or to sort rows."""

    id = "expensive-query"
    kind = Kind.CPU

    query: str
    work: Activity | None = None
    """What the database does for it, if its functions reveal that."""

    MIN_SORT_SHARE = Above(0.5, Unit.SHARE, "Sorting then costs more than the rest.")
    MIN_TEMP_FILE_SHARE = AtLeast(
        0.1, Unit.SHARE, "The I/O itself is only a small part of what spilling costs."
    )
    MIN_SCAN_SHARE = AtLeast(
        0.1, Unit.SHARE, "Fetching the next row is cheap compared with filtering it."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Match whenever the running query is known."""
        query = bottleneck.program.executing_query
        if not checks.holds("the program is a database that executes a query", bool(query)):
            return None
        for work, threshold in (
            (SORTING_ROWS, cls.MIN_SORT_SHARE),
            (TEMPORARY_FILES, cls.MIN_TEMP_FILE_SHARE),
            (TABLE_SCAN, cls.MIN_SCAN_SHARE),
        ):
            if checks.passes(threshold, share_of(snapshot.profile, work)):
                return cls(query, work)
        return cls(query)

    def message(self) -> Message:
        detail = query_sentence(self.query)
        if self.work is None:
            return Message("A query keeps the database busy", detail, _EXPLAIN_QUERY)
        return Message(f"A query is {self.work.description}", detail, self.work.recommendation)

    def message_beside_route(self) -> Message:
        """Leave out the query: the route is one."""
        return replace(self.message(), detail="")


class TransactionLockWait(FallbackRule, frozen=True):
    """A database backend waits for a lock that another transaction holds.

    If the statement runs often and its waits are short, no one transaction is at fault: many queue
    for the same rows. Telling that needs the request tracer.
    """

    id = "transaction-lock"
    kind = Kind.TRANSACTION
    explains_hang = True
    has_own_headline = True
    only_says_where = False
    slows_every_request = True

    holder: str
    query: str
    is_deadlocked: bool = False
    queue_rate: float = 0.0
    """How often the statement runs per second if short transactions queue for its rows; else 0."""

    MIN_RATE_OF_QUEUE = AtLeast(
        100, Unit.PER_SECOND, "Transactions that take turns so often hold a row for up to 10 ms."
    )
    MAX_WAIT_IN_QUEUE = Below(
        0.1, Unit.SECONDS, "A frequent statement may still wait for one long transaction."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Match any such wait, with the holder and the query as far as they are known."""
        program = bottleneck.program
        measured = blocked_statements(snapshot.traffic) if snapshot.traffic else {}
        query = next(iter(measured), program.blocked_query)
        statement = snapshot.traffic.route(query) if snapshot.traffic and measured else None
        if (
            statement is not None
            and checks.passes(cls.MIN_RATE_OF_QUEUE, statement.rate)
            and checks.passes(cls.MAX_WAIT_IN_QUEUE, typical_lock_wait(statement))
        ):
            return cls("", query, queue_rate=statement.rate)  # The holder changes all the time.
        return cls(program.lock_holder, query, program.is_deadlocked)

    def message(self) -> Message:
        wait = " waits for a lock"
        query = shorten_request(self.query, MAX_HEADLINE_LENGTH - len(wait)) or "A query"
        return self._with_headline(query + wait)

    def message_beside_route(self) -> Message:
        """Leave out the query: the route is one."""
        return self._with_headline(_BESIDE_ROUTE)

    def _with_headline(self, headline: str) -> Message:
        if not self.queue_rate:
            return _lock_wait_message(headline, self.holder, "", self.is_deadlocked)
        rate = rounded_number(self.queue_rate)
        return Message(
            headline,
            f"Short transactions queue for the same rows, {rate} a second.",
            "spread the updates over more rows, or combine them into fewer",
        )

    @property
    def blames_hottest_function(self) -> bool:
        """The database's own functions say nothing to its user."""
        return False


class QueryBlocked(BottleneckRule, frozen=True):
    """A client waits for a query that is blocked by another transaction's lock."""

    id = "query-blocked"
    kind = Kind.TRANSACTION
    explains_hang = True

    holder: str
    query: str
    is_deadlocked: bool = False

    MIN_BLOCKED_SHARE = Above(
        0.5, Unit.SHARE, "Short lock waits are normal; they must be the larger part."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure how often the awaited query was waiting for a lock."""
        program = bottleneck.program
        if not checks.passes(cls.MIN_BLOCKED_SHARE, program.blocked_query_share):
            return None
        return cls(program.lock_holder, program.blocked_query, program.is_deadlocked)

    def message(self) -> Message:
        headline = "A query waits for another transaction's lock"
        return _lock_wait_message(headline, self.holder, self.query, self.is_deadlocked)

    def message_beside_route(self) -> Message:
        """Leave out the query: the route's outline has it."""
        return _lock_wait_message(_BESIDE_ROUTE, self.holder, "", self.is_deadlocked)


class SlowQuery(BottleneckRule, frozen=True):
    """A client waits for one query most of the time."""

    id = "slow-query"
    kind = Kind.NETWORK
    explains_hang = True

    query: str

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Match whenever the awaited query is known."""
        query = bottleneck.program.query
        if not checks.holds("the awaited query is known", bool(query)):
            return None
        return cls(query)

    def message(self) -> Message:
        return Message("Slow database query", query_sentence(self.query), _EXPLAIN_QUERY)

    def message_beside_route(self) -> Message:
        """Leave the query to the route, which may also know what the database does for it."""
        return Message(recommendation=_EXPLAIN_QUERY)


def _lock_wait_message(headline: str, holder: str, query: str, is_deadlocked: bool) -> Message:
    sentences = optional("The lock is held by ", holder, ". ")
    sentences += optional('The blocked query is "', query, '".')
    fix = "lock rows in the same order everywhere" if is_deadlocked else COMMIT_SOONER
    return Message(headline, sentences.strip(), fix)
