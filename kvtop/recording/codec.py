"""Turns events into JSON values and back, by the types of their fields.

``Marker(12.5, MarkerKind.KILL, "n1 was killed", "n1")`` becomes ``["Marker", 12.5, "kill",
"n1 was killed", "n1"]``: the class, then its fields in the order that the file's schema gives. What
comes back is checked: a text cannot reach the terminal with control characters, a number fits where
it belongs.
"""

from __future__ import annotations

import dataclasses
import json
import reprlib
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cache
from math import isfinite
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from kvtop.util.sanitize import safe_text

Decode = Callable[[object], Any]
Schema = Mapping[str, list[str]]
"""Names of the fields of every dataclass, in the order of the file."""
_MAX_TEXT = 16_384
MAX_INT = (1 << 63) - 1
MAX_LINE_NUMBER = 1 << 20
"""Views allocate a row for each line before a function. SQLite's amalgamation has 260,000."""
_types_of_fields = cache(get_type_hints)


class DecodeError(ValueError):
    """A value that is not what its field wants."""


@cache
def field_names(cls: type) -> list[str]:
    return [field.name for field in dataclasses.fields(cls)]


def pack(value: object) -> list[object]:
    """A dataclass as a list; json.dumps calls it for those inside too."""
    cls: Any = type(value)
    return [cls.__name__, *[getattr(value, name) for name in field_names(cls)]]


def dump_line(value: object) -> bytes:
    return json.dumps(value, default=pack, separators=(",", ":")).encode() + b"\n"


class Decoder:
    """Turns JSON values into objects; ``schema`` is None if this version of kvtop wrote them.

    For each type a function that decodes it is made once, from those for the types of its fields.
    """

    def __init__(self, schema: Schema | None = None) -> None:
        self._schema = schema
        self._decoders: dict[Any, Decode] = {}

    def value(self, tp: Any, raw: object) -> Any:
        return self._decoder(tp)(raw)

    def _decoder(self, tp: Any) -> Decode:
        known = self._decoders.get(tp)
        if known is None:
            known = self._decoders[tp] = self._make(tp)
        return known

    def _make(self, tp: Any) -> Decode:
        origin, arguments = get_origin(tp), get_args(tp)
        if origin in (Union, UnionType):
            return self._make_union([a for a in arguments if a is not NoneType])
        if origin is tuple:
            return self._make_tuple(arguments)
        if tp == Mapping[int, int]:
            return _counts
        if isinstance(tp, type):
            if dataclasses.is_dataclass(tp):
                return self._make_dataclass(tp)
            if issubclass(tp, Enum):
                return _enum(tp)
        return _PLAIN[tp]

    def _make_union(self, choices: list[Any]) -> Decode:
        """Decode one of several dataclasses, or one type or None."""
        if len(choices) == 1:
            decode_one = self._decoder(choices[0])
            return lambda raw: None if raw is None else decode_one(raw)
        named = {c.__name__: c for c in choices}

        def decode(raw: object) -> Any:
            name = raw[0] if isinstance(raw, list) and raw else None
            if not isinstance(name, str) or name not in named:
                raise DecodeError(f"{reprlib.repr(name)} is none of {', '.join(named)}")
            return self.value(named[name], raw)

        return decode

    def _make_tuple(self, arguments: tuple[Any, ...]) -> Decode:
        """Decode ``tuple[X, ...]`` (any number of X) or ``tuple[X, Y]`` (one of each)."""
        decoders = [self._decoder(tp) for tp in arguments if tp is not Ellipsis]

        def decode_all(raw: object) -> Any:
            return tuple(map(decoders[0], _list(raw)))

        def decode_each(raw: object) -> Any:
            items = _list(raw)
            if len(items) != len(decoders):
                raise DecodeError(f"{len(decoders)} values belong here, not {len(items)}")
            return tuple([decode(item) for decode, item in zip(decoders, items, strict=True)])

        return decode_all if arguments[-1] is Ellipsis else decode_each

    def _make_dataclass(self, cls: type) -> Decode:
        decoders = {name: self._decoder(tp) for name, tp in _types_of_fields(cls).items()}
        known = field_names(cls) if self._schema is None else self._schema.get(cls.__name__, [])
        # Their items are (exponent, count) of a histogram by powers of 2.
        buckets = [name for name in decoders if name.endswith("buckets")]

        def decode(raw: object) -> Any:
            if isinstance(raw, list) and raw[:1] == [cls.__name__] and len(raw) == len(known) + 1:
                raw = dict(zip(known, raw[1:], strict=True))
            elif not isinstance(raw, dict):
                raise DecodeError(f"this is no {cls.__name__}")
            values = {name: decoders[name](raw[name]) for name in decoders if name in raw}
            for name in buckets:
                if any(not 0 <= number <= 64 for number, _ in values.get(name, ())):
                    raise DecodeError("there is no such bucket")
            if not 0 <= values.get("first", 0) <= MAX_LINE_NUMBER:
                raise DecodeError("the line number is out of range")
            try:
                return cls(**values)
            except TypeError as error:
                raise DecodeError(f"{cls.__name__}: {error}") from None

        return decode


def _list(raw: object) -> list[Any]:
    if not isinstance(raw, list):
        raise DecodeError("this is no list")
    return raw


def _counts(raw: object) -> dict[int, int]:
    if not isinstance(raw, dict):
        raise DecodeError("these are no counts")
    try:
        # JSON has no numbers as keys.
        return {integer(int(key)): integer(count) for key, count in raw.items()}
    except ValueError as error:
        raise DecodeError(str(error)) from None


def _enum(tp: type[Enum]) -> Decode:
    members: dict[object, Enum] = {member.value: member for member in tp}

    def decode(raw: object) -> Enum:
        if not isinstance(raw, str | int) or raw not in members:
            raise DecodeError(f"there is no such {tp.__name__}")
        return members[raw]

    return decode


def integer(raw: object) -> int:
    if type(raw) is not int or not -MAX_INT <= raw <= MAX_INT:
        raise DecodeError("this is no whole number")
    return raw


def number(raw: object) -> float:
    if type(raw) not in (int, float):
        raise DecodeError("this is no number")
    assert isinstance(raw, int | float)
    if not abs(raw) <= 1e18 or not isfinite(raw):
        raise DecodeError("this number is out of range")
    return float(raw)


def text(raw: object) -> str:
    if not isinstance(raw, str):
        raise DecodeError("this is no text")
    return safe_text(raw, _MAX_TEXT)


def _boolean(raw: object) -> bool:
    if not isinstance(raw, bool):
        raise DecodeError("this is neither true nor false")
    return raw


_PLAIN: dict[Any, Decode] = {int: integer, float: number, str: text, bool: _boolean}
