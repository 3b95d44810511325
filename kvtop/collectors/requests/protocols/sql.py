"""Turns the text of a query into a label that is the same for all of its executions."""

from __future__ import annotations

import re

from kvtop.collectors.requests.protocols.base import (
    DecodingBudget,
    MessageKind,
    RequestLabel,
    shortened,
)
from kvtop.util import redact

MAX_LIST_LENGTH = 24
"""A longer list of columns is left out. ``COUNT(*) AS "__count"`` says what a query does."""
_MAX_LENGTH_OF_CUT_QUERY = 400
"""Less than is ever captured, so that the label does not depend on the headers before the text."""
_STATEMENT = re.compile(
    r"""[ (]*+(?:
      abort|alter|analyze|begin|call|check|checkpoint|checksum|close|cluster|comment|commit|copy
    | create|deallocate|declare|delete|desc|describe|discard|do|drop|end|execute|explain|fetch|flush
    | grant|handler|insert|kill|listen|load|lock|merge|move|notify|optimize|prepare|purge|refresh
    | reindex|release|rename|repair|replace|reset|revoke|rollback|savepoint|select|set|show|start
    | table|truncate|unlisten|unlock|update|use|vacuum|values|with|xa
    )\b""",
    re.VERBOSE | re.IGNORECASE,
)
"""A few bytes of a header also occur in other protocols, whose payload must not become a label."""
_UNPRINTABLE = re.compile(r"[^ -~]")
_NUMBER = re.compile(r"(?<=[ =(,])\d++(?=[ ,);]|$)")
_PARAMETER = re.compile(r"(?<![\w$])\$\d++")
_NEGATIVE_VALUE = re.compile(
    r"([-=<>(,+*/] ?|\b(?:SELECT|BETWEEN|AND|THEN|ELSE) )-(?=\?)", re.IGNORECASE
)
_VALUE = r"(?:\?(?:::\w++)?|NULL\b|TRUE\b|FALSE\b|DEFAULT\b)"
_VALUE_LIST = re.compile(rf"(?<!\w){_VALUE}(?: ?, ?{_VALUE})++", re.IGNORECASE)
_ROW_LIST = re.compile(r"\(\?\)(?: ?, ?\(\?\))++")
_GENERATED_NAME = re.compile(
    r"(\bSAVEPOINT|^DEALLOCATE|^DECLARE|^CLOSE|^FETCH .{0,20}?(?:FROM|IN)) [^ ;\d]*+\d[^ ;]*+",
    re.IGNORECASE,
)
_LISTS = (
    (re.compile(r"SELECT (?:DISTINCT )?", re.IGNORECASE), " FROM "),
    (re.compile(r"UPDATE \S++ SET ", re.IGNORECASE), " WHERE "),
    (re.compile(r"INSERT INTO [^ (]++ ?\(", re.IGNORECASE), ")"),
)
"""What comes before and after the list of columns in each kind of statement."""
_DELIMITER = re.compile(r"[()]| FROM | WHERE ", re.IGNORECASE)


def database_label(name: str, kind: MessageKind = MessageKind.REQUEST) -> RequestLabel:
    """Return a label for a database. A query that waits for a lock is no long poll."""
    return RequestLabel(kind, shortened(name), may_be_long_poll=False)


CONNECT = database_label("connect", MessageKind.HANDSHAKE)
UNNAMED_QUERY = database_label("query")


def preparation_of(query: RequestLabel) -> RequestLabel:
    """Return the label of a round trip that prepares a query, but does not execute it."""
    return database_label(f"prepare {query.name}")


def query_label(text: str, is_cut: bool, budget: DecodingBudget) -> RequestLabel | None:
    """Return the label of a query in PostgreSQL's syntax, or None if the text is not SQL.

    Once the budget is spent, only the queries that were seen before are named.
    """
    # Most repeated queries differ only in their numbers, and so need to be normalized just once.
    key = _NUMBER.sub("0", text), is_cut
    return budget.label(key, lambda: _label_of(*key), when_spent=UNNAMED_QUERY)


def _label_of(text: str, is_cut: bool) -> RequestLabel | None:
    words = redact.sql_without_literals(text).split()
    query = _UNPRINTABLE.sub("", " ".join(words)).rstrip("; ")
    if not query:
        return UNNAMED_QUERY  # It is empty, or a comment fills all the bytes that were captured.
    if not _STATEMENT.match(query):
        return None
    query = _NEGATIVE_VALUE.sub(r"\1", _PARAMETER.sub("?", query))
    query = _GENERATED_NAME.sub(r"\1 ?", query)
    query = _ROW_LIST.sub("(?)", _VALUE_LIST.sub("?", query))
    if is_cut:
        # After the first value, the place of the cut depends on the lengths of the values.
        before, placeholder, _ = query[:_MAX_LENGTH_OF_CUT_QUERY].partition("?")
        query = (before + placeholder if placeholder else before.rsplit(" ", 1)[0]) + " …"
    return database_label(_without_columns(query, is_cut))


def _without_columns(query: str, is_cut: bool) -> str:
    for opening, closing in _LISTS:
        if match := opening.match(query):
            start, end = match.end(), _find_at_top_level(query, match.end(), closing)
            if end is None and is_cut:
                # An ORM's first column at least names the table.
                return query.partition(", ")[0].removesuffix(" …") + " …"
            if end is not None and end - start > MAX_LIST_LENGTH:
                return f"{query[:start]}…{query[end:]}"
    return query


def _find_at_top_level(query: str, start: int, wanted: str) -> int | None:
    depth = 0
    for delimiter in _DELIMITER.finditer(query, start):
        if depth == 0 and delimiter[0].upper() == wanted:
            return delimiter.start()
        depth += (delimiter[0] == "(") - (delimiter[0] == ")")
    return None
