"""Names the statements that a PostgreSQL client prepared before kvtop attached.

Only the statement's name crosses the wire, but the backend holds the text while executing it. So a
text that is read from the backend between a request and its response belongs to that name.
"""

from __future__ import annotations

import heapq
import time
from collections import defaultdict
from collections.abc import Sequence

from msgspec import Struct

from kvtop.collectors.proc.postgres import MAX_RAW_QUERY_BYTES, raw_query_of
from kvtop.collectors.requests.protocols import sql
from kvtop.collectors.requests.protocols.base import DecodingBudget, RequestLabel
from kvtop.collectors.requests.records import Exchange

MAX_BACKENDS_PER_READING = 8
"""How many PostgreSQL backends are polled at a time. The cap is needed because a backend's first
poll has to parse its executable.
"""
MAX_STATEMENTS = 4096
"""The maximum number of prepared statements whose SQL is looked up. Further statements keep the
names that their clients gave them."""


class _Poll(Struct, frozen=True):
    """The query that a backend was executing at some moment between two monotonic times."""

    start: float
    label: RequestLabel | None
    end: float


class PreparedStatements:
    """Learns the SQL of prepared statements. For privacy, it reads only target processes."""

    def __init__(self, budget: DecodingBudget) -> None:
        self._budget = budget
        self._labels: dict[tuple[str, int], RequestLabel | None] = {}
        """Each statement's label, keyed by (name, connection). None while its SQL is unknown."""
        self._polls: dict[int, _Poll] = {}
        self._renamed: set[str] = set()

    def apply(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Return the exchanges with prepared statements labeled by their SQL, where known."""
        unknown_seconds = defaultdict[int, float](float)
        for request in filter(_is_nameable, exchanges):
            key = request.label.name, request.connection
            if len(self._labels) < MAX_STATEMENTS and self._labels.get(key) is None:
                self._labels[key] = self._label_seen_during(request)
                unknown_seconds[request.pid] += request.seconds
        busiest = heapq.nlargest(
            MAX_BACKENDS_PER_READING, unknown_seconds, unknown_seconds.__getitem__
        )
        self._polls = {pid: self._look_at(pid) for pid in busiest}
        return self.relabel(exchanges)

    def relabel(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Return the exchanges labeled by the SQL that is known so far."""
        return list(map(self._named, exchanges))

    def renamed_routes(self) -> dict[str, str]:
        """Map each prepared statement's name to its SQL, if all connections agree on the SQL.

        Each name is returned only once.
        """
        meanings = defaultdict[str, set[str]](set)
        for (name, _), label in self._labels.items():
            if name not in self._renamed:
                meanings[name].add(label.name if label else "")
        renamed = {name: text for name, (text, *others) in meanings.items() if text and not others}
        self._renamed.update(renamed)
        return renamed

    def _named(self, exchange: Exchange) -> Exchange:
        key = exchange.label.name, exchange.connection
        if _is_nameable(exchange) and (label := self._labels.get(key)):
            return exchange._replace(label=label)
        return exchange

    def _label_seen_during(self, request: Exchange) -> RequestLabel | None:
        poll = self._polls.get(request.pid)
        if poll is None or request.messages > 1:
            return None
        return poll.label if request.read <= poll.start and poll.end <= request.ended else None

    def _look_at(self, pid: int) -> _Poll:
        start, text, end = time.monotonic(), raw_query_of(pid), time.monotonic()
        label = sql.query_label(text, len(text.encode()) >= MAX_RAW_QUERY_BYTES, self._budget)
        return _Poll(start, None if label == sql.UNNAMED_QUERY else label, end)


def _is_nameable(exchange: Exchange) -> bool:
    return exchange.label.is_unknown_statement and not exchange.is_call and exchange.hop == 0
