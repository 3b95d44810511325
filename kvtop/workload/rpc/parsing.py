"""Parses protobuf messages from clients at a bounded cost.

The size of a message does not bound the cost of parsing it. An empty sub-message takes two bytes
on the wire and about 140 in memory, so one 16 MiB frame can take a second and a gigabyte to parse.
Large messages therefore have their fields counted first.

The wire format is described at https://protobuf.dev/programming-guides/encoding/.
"""

from __future__ import annotations

from functools import cache

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

MAX_FIELDS = 20_000
"""The maximum number of fields, including nested ones, in a protobuf message larger than
`MAX_UNCOUNTED_BYTES`. Counting this many takes a few milliseconds.
"""
MAX_NESTED_MESSAGES = 2_500
"""The maximum number of sub-messages in a protobuf message larger than `MAX_UNCOUNTED_BYTES`. They
cost more to count and parse than other fields.
"""
MAX_UNCOUNTED_BYTES = 72 << 10
"""The size up to which a message is parsed without counting its fields first. A message of this
size takes only a few milliseconds to parse, and any batch of small RPC calls stays within it.
"""
_CONTINUATION_BIT = 0x80
_WIRE_TYPE_BITS = 3
_WIRE_TYPE_MASK = 0b111
_MAX_VARINT_BITS = 70

# Wire types
_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_SIZES = {1: 8, 5: 4}


class BadRequest(ValueError):
    """A request is malformed or too large. The message is sent back to the client."""


def parse[M: Message](message_type: type[M], data: bytes, required: tuple[str, ...] = ()) -> M:
    """Parse an untrusted message.

    Raises BadRequest if it is malformed, has too many fields or lacks a ``required`` one.
    """
    descriptor = message_type.DESCRIPTOR
    try:
        if len(data) > MAX_UNCOUNTED_BYTES:
            _check_field_count(descriptor, data)  # type: ignore[arg-type]
        message = message_type.FromString(data)
    except DecodeError, IndexError:
        raise BadRequest(f"malformed {descriptor.name} message") from None
    for name in required:
        if not message.HasField(name):
            raise BadRequest(f"incomplete {descriptor.name} message: it has no {name}")
    return message


def _check_field_count(descriptor: Descriptor, data: bytes) -> None:
    """Raise BadRequest if a message has too many fields. The fields are counted, not decoded.

    Malformed data raises DecodeError or IndexError. Counting blocks the event loop, so one-byte
    varints are read inline for speed.
    """
    nested_types, message_end = _nested_types(descriptor), len(data)
    enclosing_messages: list[tuple[dict[int, Descriptor], int]] = []
    position = messages = 0
    for _ in range(MAX_FIELDS + 1):
        while position >= message_end:
            if position > message_end:
                raise DecodeError("a field extends past the end of its message")
            if not enclosing_messages:
                return
            nested_types, message_end = enclosing_messages.pop()
        tag = data[position]
        position += 1
        if tag & _CONTINUATION_BIT:
            tag, position = _read_varint(data, position - 1)
        wire_type = tag & _WIRE_TYPE_MASK
        if wire_type not in (_VARINT, _LENGTH_DELIMITED):
            position += _fixed_size(wire_type)
            continue
        value = data[position]
        position += 1
        if value & _CONTINUATION_BIT:
            value, position = _read_varint(data, position - 1)
        if tag in nested_types:
            messages += 1
            if messages > MAX_NESTED_MESSAGES:
                break
            enclosing_messages.append((nested_types, message_end))
            nested_types, message_end = _nested_types(nested_types[tag]), position + value
        elif wire_type == _LENGTH_DELIMITED:
            position += value
    raise BadRequest(
        f"a request may have at most {MAX_FIELDS} fields and {MAX_NESTED_MESSAGES} commands: "
        "split it up"
    )


@cache
def _nested_types(descriptor: Descriptor) -> dict[int, Descriptor]:
    return {
        field.number << _WIRE_TYPE_BITS | _LENGTH_DELIMITED: field.message_type
        for field in descriptor.fields
        if field.message_type is not None
    }


def _fixed_size(wire_type: int) -> int:
    if wire_type not in _FIXED_SIZES:
        raise DecodeError(f"unsupported wire type {wire_type}")
    return _FIXED_SIZES[wire_type]


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    while shift < _MAX_VARINT_BITS:
        byte = data[position]
        position += 1
        value |= (byte & ~_CONTINUATION_BIT) << shift
        if not byte & _CONTINUATION_BIT:
            return value, position
        shift += 7
    raise DecodeError("overlong varint")
