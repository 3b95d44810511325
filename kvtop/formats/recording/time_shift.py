"""Moves an event in time, to put recordings from different boots on one monotonic clock."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

TIMESTAMP_FIELDS = frozenset(
    (
        *("time", "start", "end", "since", "began", "ended"),
        *("read", "responded", "connecting", "connected"),
        *("started_at", "sent_at", "received_at", "quorum_at", "answered_at"),
    )
)
"""The names of the fields of events and their parts that hold a point in time."""


def shifted[T](value: T, seconds: float) -> T:
    """Return a copy of an event, or of a part of one, in which every timestamp is later."""
    result: Any = value
    if isinstance(value, Struct):
        result = replace(value, **_shifted_fields(value, value.__struct_fields__, seconds))
    elif hasattr(result, "_fields"):
        result = result._replace(**_shifted_fields(value, result._fields, seconds))
    elif isinstance(value, tuple):
        result = tuple(shifted(item, seconds) for item in value)
    copy: T = result
    return copy


def _shifted_fields(record: object, names: tuple[str, ...], seconds: float) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name in names:
        value = getattr(record, name)
        if isinstance(value, Struct | tuple):
            fields[name] = shifted(value, seconds)
        elif name in TIMESTAMP_FIELDS and isinstance(value, float):
            fields[name] = value + seconds
    return fields
