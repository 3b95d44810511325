"""Shortens the label of a request, a statement or a route, and keeps what identifies it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import dropwhile

_ROUTE = re.compile(r"(?P<method>[A-Z]+ )(?P<path>/[^?]*)(?P<parameters>.*)")
_STATEMENT = re.compile(
    r"(?P<prefix>prepare |)\(*(?P<verb>SELECT|INSERT|UPDATE|DELETE|REPLACE|MERGE|WITH) ",
    re.IGNORECASE,
)
_SELECT = (
    r"(?:prepare )?SELECT (?:(?:DISTINCT(?:ROW)?|HIGH_PRIORITY|STRAIGHT_JOIN"
    r"|SQL_(?:CALC_FOUND_ROWS|\w+_RESULT|(?:NO_)?CACHE)) )*+"
)
"""With its modifiers, which change what a query costs."""
_AGGREGATE = re.compile(r"(?:[^(]*, ?)?(COUNT\(\*\)|(?:COUNT|SUM|AVG|MIN|MAX)\()", re.IGNORECASE)
"""Matches a list of columns whose first call is an aggregate."""
_COLUMN_LISTS = (
    (re.compile(_SELECT, re.IGNORECASE), " FROM "),
    (re.compile(r"(?:prepare )?UPDATE \S++ SET ", re.IGNORECASE), " WHERE "),
    (re.compile(r"(?:prepare )?INSERT INTO [^ (]++ ?\(", re.IGNORECASE), ")"),
)
"""What comes before and after the list of columns in each kind of statement."""
_OPENING = re.compile(rf"{_SELECT}(?:\w++\([*…]\))?", re.IGNORECASE)
"""Of a query whose columns have been shortened."""
_DELIMITER = re.compile(r"[(),]| FROM | WHERE ", re.IGNORECASE)
_QUOTES = re.compile(r'["`]')
_TABLE = re.compile(
    r"(?:(?<!DISTINCT) FROM| JOIN| INTO|^(?:prepare )?UPDATE) "
    r"(?:(?:ONLY|LOW_PRIORITY|IGNORE) )*+"
    r"(?!LATERAL )([a-z_][\w.$]*+(?:(?: AS)?(?: \w++)?, [a-z_][\w.$]*+)*+)(?!\()",
    re.IGNORECASE,
)
"""Its group is a table, or several with commas and aliases."""
_FROM_IN_CALL = re.compile(r"\b((?:EXTRACT|TRIM|SUBSTRING)\()[^()]+? FROM ", re.IGNORECASE)
"""These functions have a FROM that no table follows."""
_JOIN_KIND = re.compile(r" (?:INNER|(?:LEFT|RIGHT|FULL)(?: OUTER)?)(?= JOIN )", re.IGNORECASE)
_JOIN_CONDITION = re.compile(
    r"(?<!DISTINCT) ON (?!CONFLICT|DUPLICATE).+?(?= (?:JOIN|WHERE|GROUP|ORDER|LIMIT) |$)",
    re.IGNORECASE,
)
_CLAUSES = "WHERE", "GROUP", "ORDER", "LIMIT"
_QUALIFIER = re.compile(r"\b\w++\.(?=\w)")
_MAX_WORDS = 100
"""Of a statement's conditions. No label has room for more, and trying each cut takes time."""


@lru_cache(maxsize=1024)
def shorten_request(label: str, width: int) -> str:
    """Shorten a label to at most ``width`` characters.

    A statement keeps its verb, its modifiers, an aggregate and its tables: ``SELECT … FROM author
    WHERE id = ?``, and at last ``SELECT author``. A route keeps its method and its last word:
    ``GET /api/…/orders/{id}``. Any other label loses its end.
    """
    if len(label) <= width:
        return label
    shorter = label
    for shorter in _ever_shorter_labels(label):
        if len(shorter) <= width:
            return shorter
    return f"{shorter[: width - 1].rstrip(' …')}…" if width > 0 else ""


def is_request(label: str) -> bool:
    """Return whether a label is a route or a statement, as opposed to a function's name."""
    return bool(_ROUTE.match(label) or _STATEMENT.match(label))


def without_columns(statement: str, max_length: int = 1) -> str:
    """Reduce a list of columns over ``max_length`` to an ellipsis or to its aggregate."""
    for opening, closing in _COLUMN_LISTS:
        if match := opening.match(statement):
            start, end = match.end(), _find_at_top_level(statement, match.end(), closing)
            if end is not None and end - start > max_length:
                return statement[:start] + _short_columns(statement[start:end]) + statement[end:]
    return statement


def _short_columns(columns: str) -> str:
    match = _AGGREGATE.match(columns)
    if match is None:
        return "…"
    call = match[1] if match[1].endswith(")") else f"{match[1]}…)"
    has_others = match.start(1) > 0 or _find_at_top_level(columns, 0, ",") is not None
    return f"{call}, …" if has_others else call


def _ever_shorter_labels(label: str) -> Iterator[str]:
    if route := _ROUTE.fullmatch(label):
        for path in _ever_shorter_paths(route["path"]):
            yield route["method"] + path + route["parameters"]
    elif statement := _STATEMENT.match(label):
        yield from _ever_shorter_statements(label, statement["prefix"] + statement["verb"])


def _ever_shorter_paths(path: str) -> Iterator[str]:
    """Leave out more and more of the segments before the last word. ``{id}`` says nothing."""
    segments = path.split("/")
    words = (index for index, segment in enumerate(segments) if segment[:1] not in "{…")
    last_word = max(words, default=0)
    for kept in reversed(range(1, last_word)):
        if "…" not in segments[:kept]:
            yield "/".join([*segments[:kept], "…", *segments[last_word:]])


def _ever_shorter_statements(statement: str, verb: str) -> Iterator[str]:
    statement = _QUOTES.sub("", statement)
    yield statement
    statement = _FROM_IN_CALL.sub(r"\1… ", without_columns(statement))
    yield statement
    statement = _JOIN_CONDITION.sub("", _JOIN_KIND.sub("", statement))
    yield statement
    tables = list(_TABLE.finditer(statement))
    if not tables:
        return
    head, conditions = statement[: tables[-1].end()], statement[tables[-1].end() :]
    words = _QUALIFIER.sub("", conditions).split()
    yield from _with_ever_fewer_words(head, words)
    if words:
        yield f"{head} …"
    names = (entry.split()[0] for table in tables for entry in table[1].split(", "))
    listed = ", ".join(dict.fromkeys(_QUALIFIER.sub("", name) for name in names))
    # Modifiers and an aggregate say more than the conditions do.
    opening = _OPENING.match(statement)
    summary = f"{opening[0].rstrip() if opening else verb} {listed}"
    if clauses := list(dropwhile(lambda word: word.upper() not in _CLAUSES, words)):
        yield from _with_ever_fewer_words(f"{summary} …", clauses)
    yield summary
    yield f"{verb} {listed}"


def _with_ever_fewer_words(head: str, words: list[str]) -> Iterator[str]:
    """Cut the conditions, until only a keyword and a column are left."""
    yield " ".join([head, *words])
    for kept in reversed(range(2, min(len(words), _MAX_WORDS))):
        yield " ".join([head, *words[:kept], "…"])


def _find_at_top_level(statement: str, start: int, wanted: str) -> int | None:
    depth = 0
    for delimiter in _DELIMITER.finditer(statement, start):
        if depth == 0 and delimiter[0].upper() == wanted:
            return delimiter.start()
        depth += (delimiter[0] == "(") - (delimiter[0] == ")")
    return None
