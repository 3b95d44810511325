"""Learns which segments of URL paths are variables, from the values that a server accepts.

`protocols.paths` recognizes numbers and tokens by their shape. Names can be recognized only by
their variety: /users/alice, /users/bob and so on become /users/{id}. A script's parameter names are
treated as one more segment, which is left out if they vary too much.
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
"""The path segment after a plural, such as /users, becomes {id} once it has this many values. Few
REST collections have that many fixed actions."""
MAX_SIBLINGS = 48
"""A path segment becomes {id} once it has more distinct values than this. After a plural such as
/users, `MIN_MEMBERS_OF_COLLECTION` applies instead.
"""
MIN_REQUESTS_OF_ROUTE = 3
"""How many requests a path needs to stay a separate route when its siblings become {id}. This
excludes URL scanners, which try each path once. It does not apply after a plural such as /users,
where even frequent values become {id}.
"""
MIN_REQUESTS_WITHOUT_VARIETY = 200
"""An {id} segment that does not follow a plural is reconsidered after this many requests. If they
used at most `MAX_SIBLINGS` values, the earlier variety probably came from a URL scanner, so the
frequent values become separate routes again.
"""
MAX_NAMED_SIBLINGS = 4 * MAX_SIBLINGS
"""Cap on the values of a path segment that stay separate routes instead of becoming {id}. This
limits how many route names a client can create.
"""
MAX_POSITIONS = 2000
MAX_REMEMBERED_ROUTES = 2000
_COLLECTION = re.compile(r"(?!(?:settings|stats|analytics|metrics|status)$)[\w-]{2,}[^s]s")
_FIXED_SEGMENT = re.compile(
    r"|…|\{id\}.*|v\d+|all|count|create|current|delete|edit|export|feed|import|latest|list|login"
    r"|logout|me|new|register|search|signup|update"
)
"""Matches path segments that are never variables."""
_ACCEPTED_STATUSES = "2", "304"
"""Prefixes of the HTTP statuses from which path templates are learned. Even made-up paths get
redirects and errors, so learning from those would let any client collapse real routes into {id}.
"""


class _Position(Struct):
    """The values seen in the path segment after one prefix."""

    is_in_collection: bool
    requests_by_word: Counter[str] = field(default_factory=Counter)
    is_variable: bool = False
    hidden: Counter[str] = field(default_factory=Counter)
    """Recent request counts of the values that were replaced by {id}."""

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
    """Learns path templates, such as /users/{id}, for each endpoint."""

    def __init__(self) -> None:
        self._positions = BoundedDict[tuple[str, ...], _Position](MAX_POSITIONS)
        """The values of each path segment, keyed by endpoint and preceding segments, in LRU
        order."""
        self._named: dict[tuple[str, str], None] = {}
        self._has_new_variable = False

    def apply(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Learn from the exchanges' paths, and return the exchanges renamed to their templates."""
        accepted = Counter(
            (exchange.endpoint, exchange.label.name)
            for exchange in exchanges
            if exchange.label.has_path and exchange.status.startswith(_ACCEPTED_STATUSES)
        )
        for (endpoint, name), requests in accepted.most_common():
            self._template(endpoint, name, requests)
        return self.relabel(exchanges)

    def relabel(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Return the exchanges renamed to their templates, without learning from them."""
        routes = {(each.endpoint, each.label.name) for each in exchanges if each.label.has_path}
        templates = {route: self._template(*route) for route in routes}

        def renamed(exchange: Exchange) -> Exchange:
            label = exchange.label
            name = templates.get((exchange.endpoint, label.name), label.name)
            if name == label.name:
                return exchange
            return exchange._replace(label=label._replace(name=name))

        return list(map(renamed, exchanges))

    def renamed_routes(self, requests: Iterable[Exchange]) -> dict[str, str]:
        """Return a map from old route names to the templates that now replace them.

        Each change is returned once. The routes of ``requests`` are remembered, so that later calls
        can rename them.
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
        # Drop the oldest, so that a scan cannot fill the table permanently.
        if len(self._named) > MAX_REMEMBERED_ROUTES:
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
