"""Converts Structs to JSON values and back, guided by the types of their fields.

``Marker(12.5, MarkerKind.KILL, "n1 was killed", "n1")`` becomes ``["Marker", 12.5, "kill",
"n1 was killed", "n1"]``: the class name, then the fields in the order given by the file's schema.

Decoding treats its input as untrusted. Every value is checked against the type of its field,
numbers are bounded, and control characters are removed from strings. msgspec's own decoder does
neither of the last two, refuses our unions of enums, and needs a fixed order of fields.
"""

from __future__ import annotations

import json
import marshal
import operator
import reprlib
from collections.abc import Callable, Mapping
from enum import Enum, EnumType
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from msgspec import Struct

from kvtop.util.sanitize import safe_text

Decode = Callable[[object], Any]
Schema = Mapping[str, list[str]]
"""The field names of every Struct, in the order in which the values are stored."""

MAX_INT = (1 << 63) - 1
MAX_LINE_NUMBER = 1 << 20
"""The highest line at which recorded source code may start, because views allocate a row per line.
SQLite's amalgamation has 260,000 lines.
"""
_MAX_FLOAT = 1e18
"""The largest magnitude of a decoded float. It exceeds any real measurement, but keeps sums and
products finite."""
_MAX_STRING_LENGTH = 16_384
_MAX_BUCKET_EXPONENT = 64
"""The highest power-of-two histogram bucket accepted, because readers compute ``2 ** exponent``."""
_MAX_LATENCY_BUCKET = 1400
"""The highest `Histogram` bucket accepted from a recording. It stands for about 30 years."""
_MAX_REMEMBERED_ROWS = 20_000
"""The maximum number of decoded rows in each cache. A full cache takes a few megabytes. Each
recorded thread adds a few dozen rows.
"""
_MAX_BYTES_OF_REMEMBERED_ROW = 512
_MARSHAL_WITHOUT_REFERENCES = 2
"""The marshal format version that has no back-references, so equal values give equal bytes."""

_field_types = cache(get_type_hints)


class DecodeError(ValueError):
    """A value does not match the type or range of its field."""


@cache
def field_names(cls: type[Struct]) -> list[str]:
    """Return the names of a Struct's fields, in declaration order."""
    return list(cls.__struct_fields__)


def pack(value: object) -> list[object]:
    """Return a Struct as ``[class name, *field values]``. Nested Structs are left as they are."""
    cls: Any = type(value)
    return [cls.__name__, *[getattr(value, name) for name in field_names(cls)]]


def dump_line(value: object) -> bytes:
    """Return a value as one line of JSON, with Structs packed at any depth."""
    text = json.dumps(value, default=pack, separators=(",", ":"), ensure_ascii=False)
    # UTF-8 cannot hold a lone surrogate. Python's backslash escape for it is also valid JSON.
    return text.encode(errors="backslashreplace") + b"\n"


class Decoder:
    """Turns JSON values into typed objects. It builds and caches one function per type."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._decoders: dict[Any, Decode] = {}
        self._rows: dict[Any, dict[bytes, Any]] = {}

    def value(self, value_type: Any, raw: object) -> Any:
        """Decode ``raw`` as ``value_type``. Raises DecodeError."""
        return self._decoder_for(value_type)(raw)

    def recurring_rows(self, row_type: Any, raw: object) -> list[Any]:
        """Decode a list of rows through a cache, because the same rows recur in many lines."""
        decode, known = self._decoder_for(row_type), self._rows.setdefault(row_type, {})
        rows = []
        for item in _decode_list(raw):
            try:
                # The bytes are only a cache key, and are never loaded. Unlike ==, they distinguish
                # true from 1.
                key = marshal.dumps(item, _MARSHAL_WITHOUT_REFERENCES)
            except ValueError:
                raise DecodeError("a value is nested too deeply") from None
            if (row := known.get(key)) is None:
                row = decode(item)
                if len(known) >= _MAX_REMEMBERED_ROWS:
                    known.clear()
                if len(key) <= _MAX_BYTES_OF_REMEMBERED_ROW:
                    known[key] = row
            rows.append(row)
        return rows

    def _decoder_for(self, value_type: Any) -> Decode:
        decode = self._decoders.get(value_type)
        if decode is None:
            decode = self._decoders[value_type] = self._build(value_type)
        return decode

    def _build(self, value_type: Any) -> Decode:
        origin, arguments = get_origin(value_type), get_args(value_type)
        if origin in (Union, UnionType):
            decode = self._build_union([choice for choice in arguments if choice is not NoneType])
            if NoneType in arguments:
                return lambda raw: None if raw is None else decode(raw)
            return decode
        if origin is tuple:
            return self._build_tuple(arguments)
        if isinstance(value_type, type) and issubclass(value_type, Struct):
            return self._build_struct(value_type)
        members = _enum_members(value_type)
        return _build_enum(members) if members else _SCALAR_DECODERS[value_type]

    def _build_union(self, choices: list[Any]) -> Decode:
        if len(choices) == 1:
            return self._decoder_for(choices[0])
        if members := [member for choice in choices for member in _enum_members(choice)]:
            return _build_enum(members)
        classes = {choice.__name__: choice for choice in choices}

        def decode(raw: object) -> Any:
            name = _class_name_of(raw)
            if name not in classes:
                raise DecodeError(f"expected one of {', '.join(classes)}, got {reprlib.repr(name)}")
            return self.value(classes[name], raw)

        return decode

    def _build_tuple(self, arguments: tuple[Any, ...]) -> Decode:
        decoders = [self._decoder_for(item) for item in arguments if item is not Ellipsis]

        def decode_variable_length(raw: object) -> Any:
            return tuple(map(decoders[0], _decode_list(raw)))

        def decode_fixed_length(raw: object) -> Any:
            items = _decode_list(raw)
            if len(items) != len(decoders):
                raise DecodeError(f"expected {len(decoders)} values, got {len(items)}")
            return tuple(map(operator.call, decoders, items, strict=False))

        return decode_variable_length if arguments[-1] is Ellipsis else decode_fixed_length

    def _build_struct(self, cls: type[Struct]) -> Decode:
        """Build a decoder that accepts a packed list, or an object with field names as keys.

        Unknown fields are ignored and missing ones get their defaults.
        """
        decoders = {name: self._decoder_for(hint) for name, hint in _field_types(cls).items()}
        checks = {name: _RANGE_CHECKS[name] for name in decoders if name in _RANGE_CHECKS}
        stored = self._schema.get(cls.__name__, [])
        is_positional = stored == field_names(cls) == list(cls.__match_args__) and not checks
        in_order = [decoders[name] for name in field_names(cls)]

        def decode(raw: object) -> Any:
            if not isinstance(raw, dict):
                packed = _unpack(raw, cls.__name__, stored)
                if is_positional:  # This is the usual case, and twice as fast.
                    return cls(*map(operator.call, in_order, packed, strict=False))
                raw = dict(zip(stored, packed, strict=True))
            values = {name: decoders[name](raw[name]) for name in decoders if name in raw}
            for name, check in checks.items():
                if name in values:
                    check(values[name])
            try:
                return cls(**values)
            except TypeError as error:  # A required field is missing.
                raise DecodeError(f"{cls.__name__}: {error}") from None

        return decode


def _unpack(raw: object, class_name: str, names: list[str]) -> list[object]:
    if _class_name_of(raw) != class_name:
        raise DecodeError(f"expected a {class_name}")
    values = _decode_list(raw)[1:]
    if len(values) != len(names):
        raise DecodeError(f"expected {len(names)} fields in {class_name}, got {len(values)}")
    return values


def _class_name_of(raw: object) -> str | None:
    if isinstance(raw, list) and raw and isinstance(raw[0], str):
        return raw[0]
    return None


def _enum_members(value_type: Any) -> list[Enum]:
    if get_origin(value_type) is Literal:
        return list(get_args(value_type))
    return list(value_type) if isinstance(value_type, EnumType) else []


def _build_enum(allowed: list[Enum]) -> Decode:
    members: dict[object, Enum] = {member.value: member for member in allowed}

    def decode(raw: object) -> Enum:
        if not isinstance(raw, str | int) or raw not in members:
            raise DecodeError(f"unknown {type(allowed[0]).__name__}")
        return members[raw]

    return decode


def _decode_list(raw: object) -> list[Any]:
    if not isinstance(raw, list):
        raise DecodeError("expected a list")
    return raw


def decode_int(raw: object) -> int:
    """Return ``raw`` if it is a 64-bit integer. Raises DecodeError."""
    if type(raw) is not int or not -MAX_INT <= raw <= MAX_INT:
        raise DecodeError("expected an integer")
    return raw


def decode_float(raw: object) -> float:
    """Return ``raw`` as a finite float. Raises DecodeError."""
    if type(raw) is not float and type(raw) is not int:
        raise DecodeError("expected a number")
    if not abs(raw) <= _MAX_FLOAT:  # Written this way round to reject NaN too.
        raise DecodeError("a number is out of range")
    return float(raw)


def decode_str(raw: object) -> str:
    """Return ``raw`` as a printable string of bounded length. Raises DecodeError."""
    if not isinstance(raw, str):
        raise DecodeError("expected a string")
    return safe_text(raw, _MAX_STRING_LENGTH)


def _decode_bool(raw: object) -> bool:
    if not isinstance(raw, bool):
        raise DecodeError("expected true or false")
    return raw


def _check_histogram(buckets: tuple[tuple[int, int], ...]) -> None:
    if any(not 0 <= exponent <= _MAX_BUCKET_EXPONENT for exponent, _ in buckets):
        raise DecodeError("a histogram bucket is out of range")


def _check_latencies(buckets: tuple[tuple[int, int], ...]) -> None:
    if any(not 0 <= bucket <= _MAX_LATENCY_BUCKET or count < 0 for bucket, count in buckets):
        raise DecodeError("a histogram bucket is out of range")


def _check_line_number(number: int) -> None:
    if not 0 <= number <= MAX_LINE_NUMBER:
        raise DecodeError("the line number is out of range")


_SCALAR_DECODERS: dict[Any, Decode] = {
    int: decode_int,
    float: decode_float,
    str: decode_str,
    bool: _decode_bool,
}
_RANGE_CHECKS: dict[str, Callable[[Any], None]] = {
    "buckets": _check_histogram,
    "fdatasync_buckets": _check_histogram,
    "latencies": _check_latencies,
    "first_line": _check_line_number,
}
"""Validators by field name, for values that determine how much memory or time readers need."""
