"""Encodes `RequestObservations` as one line of a recording, in columns.

The line holds, in order: the time, the request IDs, the thread names, the distinct kinds of
exchanges (`_Kind`), a list of integer columns, and the intervals as in `recording.threads`.

The columns' times are in microseconds. An exchange's start is relative to the time of the event,
and its other times are relative to that start.
"""

from __future__ import annotations

from operator import attrgetter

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
    rows = zip(*columns, strict=True)
    return RequestObservations(
        time,
        decoder.value(tuple[int, ...], requests),
        tuple(_exchange(kinds[kind], numbers, time) for kind, *numbers in rows),
        intervals,
        tuple(map(NamedThread._make, decoder.recurring_rows(tuple[int, str], names))),
    )


def _exchange(kind: _Kind, numbers: list[int], time: float) -> ObservedExchange:
    is_call, pid, first_thread, last_thread, endpoint, name = kind[:6]
    is_handshake, status, is_unanswered, has_all_calls = kind[6:]
    number, parent, previous, age, read, responded, ended, connecting, connected = numbers[:9]
    messages, parts, response_bytes, client, stalled, held = numbers[9:]
    if min(read, responded, connecting, connected, messages, parts, response_bytes, client) < 0:
        raise DecodeError("an exchange has a negative number")
    if min(pid, first_thread, last_thread) < 0:
        raise DecodeError("a thread ID is negative")
    if max(abs(age), read, ended, connecting, client) > MAX_AGE_SECONDS * 1e6:
        raise DecodeError("an exchange is out of range")
    if responded > ended or connected > connecting or messages > _MAX_MESSAGES:
        raise DecodeError("an exchange is inconsistent")
    if not (0 <= stalled <= ended and 0 <= held <= ended):
        raise DecodeError("an exchange has stalled for longer than it lasted")
    began = _microseconds(time) - age
    return ObservedExchange(
        number,
        is_call,
        pid,
        first_thread,
        last_thread,
        began / 1e6,
        (began + read) / 1e6,
        (began + responded) / 1e6,
        (began + ended) / 1e6,
        endpoint,
        name,
        parent,
        previous,
        messages,
        (began - connecting) / 1e6 if connecting else None,
        (began - connected) / 1e6 if connecting else None,
        is_handshake,
        status,
        parts,
        response_bytes,
        client / 1e6,
        is_unanswered,
        has_all_calls,
        stalled / 1e6,
        held / 1e6,
    )
