"""Learns which segments of paths are variables, from the values that a server accepts there.

`protocols.paths` hides numbers and tokens by their shape. Names look like any other word, and show
only in their variety: /users/alice, /users/bob and so on become /users/{id}.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvtop.collectors.requests.protocols.base import shortened
from kvtop.collectors.requests.protocols.paths import ID
from kvtop.collectors.requests.records import Exchange

MIN_MEMBERS_OF_COLLECTION = 8
"""This many words after a plural, such as /users, are its members. Few have as many actions."""
MAX_SIBLINGS = 48
"""Anywhere else, as after /api, this many words can be routes. Further ones are variables."""
MIN_REQUESTS_OF_ROUTE = 3
"""When there are too many siblings, these keep their names. A scanner tries each path once."""
MAX_POSITIONS = 2000
_COLLECTION = re.compile(r"(?!(?:settings|stats|analytics|metrics|status)$)[\w-]{2,}[^s]s")
_FIXED_SEGMENT = re.compile(
    r"|…|\{id\}.*|v\d+|all|count|create|current|delete|edit|export|feed|import|latest|list|login"
    r"|logout|me|new|register|search|signup|update"
)
"""These are never a member's name."""
_ACCEPTED_STATUSES = "2", "304"
"""Servers redirect or reject any path, so other responses would let a client merge routes."""


@dataclass(slots=True)
class _Position:
    """The segment that follows one prefix."""

    is_in_collection: bool
    requests_by_word: Counter[str] = field(default_factory=Counter)
    is_variable: bool = False

    def learn(self, word: str, requests: int) -> None:
        if self.is_variable:
            return
        words = self.requests_by_word
        words[word] += requests
        if self.is_in_collection and len(words) >= MIN_MEMBERS_OF_COLLECTION:
            self.is_variable, self.requests_by_word = True, Counter()
        elif len(words) > MAX_SIBLINGS:
            routes = {
                each: count for each, count in words.items() if count >= MIN_REQUESTS_OF_ROUTE
            }
            self.is_variable, self.requests_by_word = True, Counter(routes)

    def name_of(self, word: str) -> str:
        return ID if self.is_variable and word not in self.requests_by_word else word


class PathTemplates:
    """Keeps what it has learned about the paths of each endpoint."""

    def __init__(self) -> None:
        self._positions: dict[tuple[str, ...], _Position] = {}
        """By endpoint and preceding segments, the least recently used first."""

    def apply(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Learn from some exchanges, and then return them with templates as their names."""
        with_path = [exchange for exchange in exchanges if exchange.label.has_path]
        accepted = Counter(
            (exchange.endpoint, exchange.label.name)
            for exchange in with_path
            if exchange.status.startswith(_ACCEPTED_STATUSES)
        )
        for (endpoint, name), requests in accepted.most_common():
            self._template(endpoint, name, requests)
        routes = {(exchange.endpoint, exchange.label.name) for exchange in with_path}
        templates = {route: self._template(*route) for route in routes}

        def renamed(exchange: Exchange) -> Exchange:
            label = exchange.label
            name = templates.get((exchange.endpoint, label.name), label.name)
            if name == label.name:
                return exchange
            return exchange._replace(label=label._replace(name=name))

        return list(map(renamed, exchanges))

    def _template(self, endpoint: str, name: str, accepted_requests: int = 0) -> str:
        method, _, path = name.partition(" ")
        segments: list[str] = []
        for word in path.split("/"):
            position = None
            if not _FIXED_SEGMENT.fullmatch(word):
                position = self._position((endpoint, *segments), create=accepted_requests > 0)
            if position is not None and accepted_requests:
                position.learn(word, accepted_requests)
            segments.append(word if position is None else position.name_of(word))
        return shortened(f"{method} {'/'.join(segments)}")

    def _position(self, key: tuple[str, ...], create: bool) -> _Position | None:
        position = self._positions.pop(key, None)
        if position is None:
            if not create:
                return None
            position = _Position(_COLLECTION.fullmatch(key[-1]) is not None)
        self._positions[key] = position
        if len(self._positions) > MAX_POSITIONS:
            del self._positions[next(iter(self._positions))]
        return position
