"""Learns which segments of paths are variables, from the values that a server accepts there.

`protocols.paths` hides numbers and tokens by their shape. Names look like any other word, and show
only in their variety: /users/alice, /users/bob and so on become /users/{id}. The names of
a script's parameters are one more segment, which is left out if they vary too much.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct, field

from kvtop.collectors.requests.protocols.base import shortened
from kvtop.collectors.requests.protocols.paths import ID
from kvtop.collectors.requests.records import Exchange
from kvtop.util.bounded_dict import BoundedDict

MIN_MEMBERS_OF_COLLECTION = 8
"""This many words after a plural, such as /users, are its members. Few have as many actions."""
MAX_SIBLINGS = 48
"""Anywhere else, as after /api, this many words can be routes. Further ones are variables."""
MIN_REQUESTS_OF_ROUTE = 3
"""When there are too many siblings, these keep their names. A scanner tries each path once."""
MIN_REQUESTS_WITHOUT_VARIETY = 200
"""If this many requests for a variable have no more than `MAX_SIBLINGS` words, it was a scan."""
MAX_NAMED_SIBLINGS = 4 * MAX_SIBLINGS
"""Bounds the names that a client can add in that way."""
MAX_POSITIONS = 2000
MAX_REMEMBERED_ROUTES = 2000
_COLLECTION = re.compile(r"(?!(?:settings|stats|analytics|metrics|status)$)[\w-]{2,}[^s]s")
_FIXED_SEGMENT = re.compile(
    r"|…|\{id\}.*|v\d+|all|count|create|current|delete|edit|export|feed|import|latest|list|login"
    r"|logout|me|new|register|search|signup|update"
)
"""These are never a member's name."""
_ACCEPTED_STATUSES = "2", "304"
"""Servers redirect or reject any path, so other responses would let a client merge routes."""


class _Position(Struct):
    """The segment that follows one prefix."""

    is_in_collection: bool
    requests_by_word: Counter[str] = field(default_factory=Counter)
    is_variable: bool = False
    hidden: Counter[str] = field(default_factory=Counter)
    """The latest requests whose word has been taken for a value of the variable."""

    def learn(self, word: str, requests: int) -> None:
        if self.is_variable:
            if not self.is_in_collection and word not in self.requests_by_word:
                self._reconsider(word, requests)
            return
        words = self.requests_by_word
        words[word] += requests
        if self.is_in_collection and len(words) >= MIN_MEMBERS_OF_COLLECTION:
            self.is_variable, self.requests_by_word = True, Counter()
        elif len(words) > MAX_SIBLINGS:
            self.is_variable, self.requests_by_word = True, _routes_among(words)

    def _reconsider(self, word: str, requests: int) -> None:
        """Give words their names back once the variety has ended. A real variable keeps varying."""
        hidden = self.hidden
        hidden[word] += requests
        if len(hidden) > MAX_SIBLINGS:
            hidden.clear()
        elif hidden.total() >= MIN_REQUESTS_WITHOUT_VARIETY:
            if len(self.requests_by_word) < MAX_NAMED_SIBLINGS:
                self.requests_by_word += _routes_among(hidden)
            hidden.clear()

    def name_of(self, word: str) -> str:
        return ID if self.is_variable and word not in self.requests_by_word else word


def _routes_among(words: Counter[str]) -> Counter[str]:
    return Counter({word: count for word, count in words.items() if count >= MIN_REQUESTS_OF_ROUTE})


class PathTemplates:
    """Keeps what it has learned about the paths of each endpoint."""

    def __init__(self) -> None:
        self._positions = BoundedDict[tuple[str, ...], _Position](MAX_POSITIONS)
        """By endpoint and preceding segments, the least recently used first."""
        self._named: dict[tuple[str, str], None] = {}
        """The endpoints and names of the routes that `renamed_routes` has been given."""
        self._has_new_variable = False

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

    def renamed_routes(self, requests: Iterable[Exchange]) -> dict[str, str]:
        """Remember the names of some requests. Return the templates that earlier ones have got.

        Each is returned once.
        """
        renamed = {}
        if self._has_new_variable:
            self._has_new_variable = False
            for endpoint, name in list(self._named):
                if (template := self._template(endpoint, name)) != name:
                    renamed[name] = template
                    del self._named[endpoint, name]
                    self._named[endpoint, template] = None
        for request in requests:
            if request.label.has_path:
                self._named[request.endpoint, request.label.name] = None
        if len(self._named) > MAX_REMEMBERED_ROUTES:  # A scan must not fill it for good.
            self._named = dict.fromkeys(list(self._named)[-MAX_REMEMBERED_ROUTES:])
        return renamed

    def _template(self, endpoint: str, name: str, accepted_requests: int = 0) -> str:
        method, _, target = name.partition(" ")
        path, mark, parameters = target.partition("?")
        segments: list[str] = []
        for word in path.split("/"):
            segments.append(self._name_of(word, (endpoint, *segments), accepted_requests))
        query = mark + parameters
        if query and self._name_of(query, (endpoint, *segments, mark), accepted_requests) == ID:
            query = ""
        return shortened(f"{method} {'/'.join(segments)}{query}")

    def _name_of(self, word: str, key: tuple[str, ...], accepted_requests: int) -> str:
        if _FIXED_SEGMENT.fullmatch(word):
            return word
        position = self._position(key, create=accepted_requests > 0)
        if position is None:
            return word
        if accepted_requests:
            was_variable = position.is_variable
            position.learn(word, accepted_requests)
            self._has_new_variable |= position.is_variable and not was_variable
        return position.name_of(word)

    def _position(self, key: tuple[str, ...], create: bool) -> _Position | None:
        position = self._positions.pop(key, None)
        if position is None:
            if not create:
                return None
            position = _Position(_COLLECTION.fullmatch(key[-1]) is not None)
        self._positions[key] = position
        return position
