"""Encodes `RequestObservations` as one line of a recording, in columns.

The line holds, in order: the time, the request IDs, the thread names, the distinct kinds of
exchanges (`_Kind`), a list of integer columns, and the intervals as in `recording.threads`.

The columns' times are in microseconds. An exchange's start is relative to the time of the event,
and its other times are relative to that start.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from operator import add, attrgetter, gt
from typing import NamedTuple

from kvtop.formats.recording.codec import DecodeError, Decoder, decode_float
from kvtop.formats.recording.samples import Line, decode_columns
from kvtop.formats.recording.threads import (
    MAX_AGE_SECONDS,
    check_observations,
    decode_intervals,
    interval_columns,
)
from kvtop.model.events import (
    NamedThread,
    ObservedExchange,
    RequestObservations,
    ThreadObservations,
)

EXCHANGES = "exchanges"
"""The type tag of the recording lines that hold `RequestObservations`."""
_KIND_FIELDS = (
    "is_call",
    "pid",
    "first_thread",
    "last_thread",
    "endpoint",
    "name",
    "is_handshake",
    "status",
    "is_unanswered",
    "has_all_calls",
)
_Kind = tuple[bool, int, int, int, str, str, bool, str, bool, bool]
_KIND = attrgetter(*_KIND_FIELDS)
_COLUMN_COUNT, _MIN_COLUMN_COUNT = 16, 14
"""The number of integer columns per line. Trailing columns are omitted if they are all zeros."""
_FIRST_INTERVAL_ITEM = 6
_MAX_MESSAGES = 10_000_000


class _Columns(NamedTuple):
    """The integer columns of a line, in their stored order."""

    kind: list[int]
    id: list[int]
    parent: list[int]
    previous: list[int]
    age: list[int]
    read: list[int]
    responded: list[int]
    ended: list[int]
    connecting: list[int]
    connected: list[int]
    messages: list[int]
    parts: list[int]
    response_bytes: list[int]
    client: list[int]
    stalled: list[int]
    held: list[int]


def encode_requests(report: RequestObservations) -> Line:
    """Encode observed requests as one line of a recording."""
    kinds: dict[object, int] = {}
    rows = [
        (kinds.setdefault(_KIND(exchange), len(kinds)), *_numbers(exchange, report.time))
        for exchange in report.exchanges
    ]
    columns = [[row[index] for row in rows] for index in range(_COLUMN_COUNT)]
    while len(columns) > _MIN_COLUMN_COUNT and not any(columns[-1]):
        columns.pop()
    header = EXCHANGES, report.time, report.requests, report.thread_names
    return [*header, list(kinds), columns, *interval_columns(report.intervals)]


def _numbers(exchange: ObservedExchange, time: float) -> tuple[int, ...]:
    began = _microseconds(exchange.began)
    connecting = _microseconds(exchange.connecting or exchange.began)
    connected = _microseconds(exchange.connected or exchange.began)
    return (
        exchange.id,
        exchange.parent,
        exchange.previous,
        _microseconds(time) - began,
        _microseconds(exchange.read) - began,
        _microseconds(exchange.responded) - began,
        _microseconds(exchange.ended) - began,
        began - connecting,
        began - connected,
        exchange.messages,
        exchange.response_parts,
        exchange.response_bytes,
        _microseconds(exchange.client_seconds),
        _microseconds(exchange.stalled_seconds),
        _microseconds(exchange.held_seconds),
    )


def _microseconds(seconds: float) -> int:
    return round(seconds * 1e6)


def decode_requests(line: Line, decoder: Decoder) -> RequestObservations:
    """Decode a line of the type `EXCHANGES`. Raises DecodeError."""
    intervals = decode_intervals(line[_FIRST_INTERVAL_ITEM:], decoder)
    _, raw_time, requests, names, raw_kinds, raw_columns = line[:_FIRST_INTERVAL_ITEM]
    time = decode_float(raw_time)
    check_observations(ThreadObservations(time, intervals))
    kinds: list[_Kind] = decoder.recurring_rows(_Kind, raw_kinds)
    if not isinstance(raw_columns, list):
        raise DecodeError("expected a list of columns")
    count = min(max(len(raw_columns), _MIN_COLUMN_COUNT), _COLUMN_COUNT)
    columns = decode_columns(raw_columns, count)
    columns = [*columns, *[[0] * len(columns[0])] * (_COLUMN_COUNT - count)]
    if len(set(map(len, columns))) != 1:
        raise DecodeError("the columns have different lengths")
    if not all(0 <= kind < len(kinds) for kind in columns[0]):
        raise DecodeError("an exchange refers to an undefined kind")
    numbers = _Columns(*columns)
    _check_exchanges(kinds, numbers)
    return RequestObservations(
        time,
        decoder.value(tuple[int, ...], requests),
        _exchanges(kinds, numbers, time),
        intervals,
        tuple(map(NamedThread._make, decoder.recurring_rows(tuple[int, str], names))),
    )


def _check_exchanges(kinds: list[_Kind], columns: _Columns) -> None:
    times = columns.read, columns.responded, columns.connecting, columns.connected, columns.client
    if min(chain(*times, columns.messages, columns.parts, columns.response_bytes), default=0) < 0:
        raise DecodeError("an exchange has a negative number")
    if any(min(pid, first, last) < 0 for _, pid, first, last, *_ in kinds):
        raise DecodeError("a thread ID is negative")
    spans = map(abs, columns.age), columns.read, columns.ended, columns.connecting, columns.client
    if max(chain(*spans), default=0) > MAX_AGE_SECONDS * 1e6:
        raise DecodeError("an exchange is out of range")
    if (
        any(map(gt, columns.responded, columns.ended, strict=False))
        or any(map(gt, columns.connected, columns.connecting, strict=False))
        or max(columns.messages, default=0) > _MAX_MESSAGES
    ):
        raise DecodeError("an exchange is inconsistent")
    for delays in (columns.stalled, columns.held):
        if min(delays, default=0) < 0 or any(map(gt, delays, columns.ended, strict=False)):
            raise DecodeError("an exchange has stalled for longer than it lasted")


def _exchanges(kinds: list[_Kind], columns: _Columns, time: float) -> tuple[ObservedExchange, ...]:
    """Build the exchanges a column at a time, which is three times as fast as row by row."""
    if not columns.kind:
        return ()
    of_kinds = zip(*[kinds[kind] for kind in columns.kind], strict=True)
    fields: dict[str, Sequence[object]] = dict(zip(_KIND_FIELDS, of_kinds, strict=True))
    now = _microseconds(time)
    began = [now - age for age in columns.age]

    def after_start(offsets: list[int]) -> list[float]:
        return [microseconds / 1e6 for microseconds in map(add, began, offsets, strict=False)]

    def while_connecting(offsets: list[int]) -> list[float | None]:
        rows = zip(began, offsets, columns.connecting, strict=True)
        return [(start - offset) / 1e6 if connects else None for start, offset, connects in rows]

    fields |= {
        "id": columns.id,
        "parent": columns.parent,
        "previous": columns.previous,
        "began": _seconds(began),
        "read": after_start(columns.read),
        "responded": after_start(columns.responded),
        "ended": after_start(columns.ended),
        "connecting": while_connecting(columns.connecting),
        "connected": while_connecting(columns.connected),
        "messages": columns.messages,
        "response_parts": columns.parts,
        "response_bytes": columns.response_bytes,
        "client_seconds": _seconds(columns.client),
        "stalled_seconds": _seconds(columns.stalled),
        "held_seconds": _seconds(columns.held),
    }
    rows = zip(*(fields[name] for name in ObservedExchange._fields), strict=True)
    return tuple(map(ObservedExchange._make, rows))


def _seconds(microseconds: list[int]) -> list[float]:
    return [value / 1e6 for value in microseconds]
