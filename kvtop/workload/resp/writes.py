"""Translates Redis write commands into commands for the Raft log.

Validation and error messages follow Redis.
"""

from __future__ import annotations

import re

from msgspec import Struct

from kvtop.workload.resp.types import (
    NIL,
    OK,
    SYNTAX_ERROR,
    CommandError,
    CommandStep,
    Planner,
    integer,
)
from kvtop.workload.rpc import kv_pb2 as kv

_INT64_MIN = -(2**63)
_INT64_MAX = 2**63 - 1
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


class WriteCommand(Struct, frozen=True):
    """A write command's argument count limits, and the function that translates it for Raft."""

    min_args: int
    max_args: int | None
    plan: Planner


def _parse_integer(arg: bytes) -> int:
    """Parse a signed 64-bit integer as Redis does, without a plus sign or leading zeros."""
    if not _INTEGER.fullmatch(arg) or not _INT64_MIN <= int(arg) <= _INT64_MAX:
        raise CommandError("ERR value is not an integer or out of range")
    return int(arg)


def _set(args: list[bytes]) -> CommandStep:
    key, value, *options = args
    if not options:
        return CommandStep(key, kv.Command(operation=kv.PUT, key=key, value=value), _encode_set)
    command = kv.Command(operation=kv.SET, key=key, value=value)
    for option in map(bytes.upper, options):
        if option == b"NX" and command.condition != kv.IF_PRESENT:
            command.condition = kv.IF_ABSENT
        elif option == b"XX" and command.condition != kv.IF_ABSENT:
            command.condition = kv.IF_PRESENT
        elif option in (b"EX", b"PX", b"EXAT", b"PXAT"):
            raise CommandError("ERR key expiry is not supported")
        else:
            raise CommandError(SYNTAX_ERROR)
    return CommandStep(key, command, _encode_set)


def _append(args: list[bytes]) -> CommandStep:
    key, value = args
    return CommandStep(key, kv.Command(operation=kv.APPEND, key=key, value=value), _encode_number)


def _increment(key: bytes, delta: int) -> CommandStep:
    command = kv.Command(operation=kv.INCREMENT, key=key, delta=delta)
    return CommandStep(key, command, _encode_number)


def _delete(args: list[bytes]) -> CommandStep:
    (key,) = args
    return CommandStep(key, kv.Command(operation=kv.DELETE, key=key), _encode_number)


def _encode_set(result: kv.Result) -> bytes:
    return NIL if result.status == kv.MISMATCH else OK


def _encode_number(result: kv.Result) -> bytes:
    return integer(result.number)


WRITE_COMMANDS = {
    b"SET": WriteCommand(2, None, _set),
    b"DEL": WriteCommand(1, 1, _delete),
    b"APPEND": WriteCommand(2, 2, _append),
    b"INCR": WriteCommand(1, 1, lambda args: _increment(args[0], 1)),
    # redis-py sends this for incr().
    b"INCRBY": WriteCommand(2, 2, lambda args: _increment(args[0], _parse_integer(args[1]))),
}
