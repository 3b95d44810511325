"""Parses the part of Python's ``marshal`` format that cProfile's files use.

``marshal.loads`` must not see untrusted data: it builds code objects, and malformed input can crash
the interpreter. This parser knows only numbers, strings, tuples and dictionaries. The format is
defined by Python/marshal.c in CPython.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial

_FLAG_REF = 0x80
"""Set in a type code if a later reference may point to the value."""
_END_OF_DICT = b"0"
_MAX_DEPTH = 5
"""A profile is a dictionary of tuples that hold a dictionary of tuples of numbers."""
_MAX_TUPLE_LENGTH = 5
"""A function's statistics are the longest tuple."""
_LONG_DIGIT_BITS = 15
_MAX_LONG_DIGITS = 5  # enough for 64 bits

_BYTE = struct.Struct("<B")
_INT16 = struct.Struct("<H")
_INT32 = struct.Struct("<i")
_DOUBLE = struct.Struct("<d")


class MarshalError(ValueError):
    """The data is damaged, or holds something that a profile does not."""


def parse_marshal(data: bytes) -> object:
    """Return the first value in the data. Raises MarshalError."""
    return _Parser(data).value()


def _is_flat(value: object) -> bool:
    """Return whether a value is a number, a string, or a tuple of those.

    Only these can be keys or be referred to. Otherwise a few references could describe a value
    that takes exponential time to hash or to walk through.
    """
    items = value if isinstance(value, tuple) else (value,)
    return all(isinstance(item, int | float | str) for item in items)


class _Parser:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0
        self._depth = 0
        self._referable: list[object] = []
        long_string, short_string = partial(self._string, _INT32), partial(self._string, _BYTE)
        self._readers: dict[str, Callable[[], object]] = {
            "i": partial(self._integer, _INT32),
            "l": self._long,
            "g": self._float,
            "r": self._reference,
            "(": partial(self._tuple, _INT32),
            ")": partial(self._tuple, _BYTE),
            "{": self._dict,
            **dict.fromkeys("utaA", long_string),  # UTF-8 or ASCII, interned or not
            **dict.fromkeys("zZ", short_string),
        }

    def value(self) -> object:
        code = self._integer(_BYTE)
        read = self._readers.get(chr(code & ~_FLAG_REF))
        if read is None:
            raise MarshalError("unsupported type")
        if self._depth >= _MAX_DEPTH:
            raise MarshalError("nested too deeply")
        # A container is numbered before its items are.
        index = len(self._referable)
        if code & _FLAG_REF:
            self._referable.append(None)
        self._depth += 1
        value = read()
        self._depth -= 1
        if code & _FLAG_REF and _is_flat(value):
            self._referable[index] = value
        return value

    def _take(self, size: int) -> bytes:
        if not 0 <= size <= len(self._data) - self._position:
            raise MarshalError("truncated")
        self._position += size
        return self._data[self._position - size : self._position]

    def _integer(self, layout: struct.Struct) -> int:
        return int(layout.unpack(self._take(layout.size))[0])

    def _long(self) -> int:
        signed_length = self._integer(_INT32)
        if abs(signed_length) > _MAX_LONG_DIGITS:
            raise MarshalError("number too large")
        digits = [self._integer(_INT16) for _ in range(abs(signed_length))]
        magnitude = sum(digit << (_LONG_DIGIT_BITS * place) for place, digit in enumerate(digits))
        return -magnitude if signed_length < 0 else magnitude

    def _float(self) -> float:
        return float(_DOUBLE.unpack(self._take(_DOUBLE.size))[0])

    def _string(self, length_layout: struct.Struct) -> str:
        return self._take(self._integer(length_layout)).decode(errors="replace")

    def _reference(self) -> object:
        index = self._integer(_INT32)
        value = self._referable[index] if 0 <= index < len(self._referable) else None
        if value is None:
            raise MarshalError("invalid reference")
        return value

    def _tuple(self, length_layout: struct.Struct) -> tuple[object, ...]:
        length = self._integer(length_layout)
        if not 0 <= length <= _MAX_TUPLE_LENGTH:
            raise MarshalError("tuple too long")
        return tuple(self.value() for _ in range(length))

    def _dict(self) -> dict[object, object]:
        items = {}
        while not self._data.startswith(_END_OF_DICT, self._position):
            key = self.value()
            if not _is_flat(key):
                raise MarshalError("invalid key")
            items[key] = self.value()
        self._take(len(_END_OF_DICT))
        return items
