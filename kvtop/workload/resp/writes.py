"""Translates Redis write commands into commands for the Raft log.

Relative expiry times are converted to absolute ones here, with the leader's clock, so that every
node applies the same value. Validation and error messages follow Redis.
"""

from __future__ import annotations

import re

from msgspec import Struct
from msgspec.structs import replace

from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.resp.types import (
    NIL,
    OK,
    SYNTAX_ERROR,
    CommandError,
    CommandStep,
    Planner,
    bulk,
    integer,
)
from kvtop.workload.rpc import kv_pb2 as kv

_INT64_MIN = -(2**63)
_INT64_MAX = 2**63 - 1
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_ALREADY_EXPIRED = 1
"""A time that has passed on every node, whatever its clock says. 0 would mean "never"."""


class WriteCommand(Struct, frozen=True):
    """The number of arguments that a write command takes, and its translation."""

    min_args: int
    max_args: int | None
    plan: Planner


class _TimeFormat(Struct, frozen=True):
    unit_ms: int
    is_relative: bool


_TIME_OPTIONS = {
    b"EX": _TimeFormat(1000, is_relative=True),
    b"PX": _TimeFormat(1, is_relative=True),
    b"EXAT": _TimeFormat(1000, is_relative=False),
    b"PXAT": _TimeFormat(1, is_relative=False),
}


def parse_integer(arg: bytes, message: str = "ERR value is not an integer or out of range") -> int:
    """Parse a signed 64-bit integer as Redis does, without a plus sign or leading zeros.

    Raises CommandError with ``message`` for anything else.
    """
    if not _INTEGER.fullmatch(arg):
        raise CommandError(message)
    value = int(arg)
    if not _INT64_MIN <= value <= _INT64_MAX:
        raise CommandError(message)
    return value


def returns_old_value(name: bytes, request: list[bytes]) -> bool:
    """Return whether a write replies with the key's previous value.

    ``request`` includes the command, and ``name`` is that command in upper case.
    """
    if name == b"SET":
        options = request[3:]
        return b"GET" in map(bytes.upper, options)
    return name in (b"GETSET", b"GETDEL")


def _absolute_expiry_ms(name: bytes, amount: int, time_format: _TimeFormat) -> int:
    """Convert the time argument of the command ``name`` to Unix time in milliseconds."""
    now = unix_ms()
    milliseconds = amount * time_format.unit_ms
    expires = now + milliseconds if time_format.is_relative else milliseconds
    if milliseconds < _INT64_MIN or expires > _INT64_MAX:
        raise _invalid_expiry(name)
    return expires if expires > now else _ALREADY_EXPIRED


def _invalid_expiry(name: bytes) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name.decode().lower()}' command")


def _set(args: list[bytes], name: bytes = b"SET") -> CommandStep:
    """Plan ``SET key value [option ...]``. ``name`` is the command to name in errors."""
    key, value, *options = args
    if not options:
        return CommandStep(key, kv.Command(operation=kv.PUT, key=key, value=value), _encode_set)
    command = kv.Command(operation=kv.SET, key=key, value=value)
    _apply_set_options(command, options, name)
    return CommandStep(key, command, _encode_old_value if command.return_old else _encode_set)


def _apply_set_options(command: kv.Command, options: list[bytes], name: bytes) -> None:
    """Apply ``[NX | XX] [GET] [KEEPTTL | EX s | PX ms | EXAT s | PXAT ms]``, in any order."""
    remaining = iter(options)
    time_option, time_arg = b"", None
    for option in map(bytes.upper, remaining):
        if option in _TIME_OPTIONS and time_arg is None and not command.keep_expiry:
            time_option, time_arg = option, next(remaining, None)
            if time_arg is None:
                raise CommandError(SYNTAX_ERROR)
        elif option == b"NX" and command.condition != kv.IF_PRESENT:
            command.condition = kv.IF_ABSENT
        elif option == b"XX" and command.condition != kv.IF_ABSENT:
            command.condition = kv.IF_PRESENT
        elif option == b"KEEPTTL" and time_arg is None:
            command.keep_expiry = True
        elif option == b"GET":
            command.return_old = True
        else:
            raise CommandError(SYNTAX_ERROR)
    # As in Redis, a syntax error anywhere takes precedence over an invalid time.
    if time_arg is not None:
        amount = parse_integer(time_arg)
        if amount <= 0:
            raise _invalid_expiry(name)
        command.expires = _absolute_expiry_ms(name, amount, _TIME_OPTIONS[time_option])


def _set_if_absent(args: list[bytes]) -> CommandStep:
    return replace(_set([*args, b"NX"]), encode=_encode_was_set)


def _get_and_set(args: list[bytes]) -> CommandStep:
    return _set([*args, b"GET"])


def _set_with_expiry(name: bytes, time_option: bytes) -> Planner:
    def plan(args: list[bytes]) -> CommandStep:
        key, amount, value = args
        return _set([key, value, time_option, amount], name)

    return plan


def _set_many(args: list[bytes]) -> CommandStep:
    if len(args) % 2 != 0:
        raise CommandError("ERR wrong number of arguments for 'mset' command")
    command = kv.Command(operation=kv.PUT_MANY, keys=args[::2], values=args[1::2])
    return CommandStep(args[0], command, _encode_ok)


def _append(args: list[bytes]) -> CommandStep:
    key, value = args
    return CommandStep(key, kv.Command(operation=kv.APPEND, key=key, value=value), _encode_number)


def _increment(key: bytes, delta: int) -> CommandStep:
    if delta > _INT64_MAX:  # DECRBY with the smallest 64-bit integer
        raise CommandError("ERR decrement would overflow")
    command = kv.Command(operation=kv.INCREMENT, key=key, delta=delta)
    return CommandStep(key, command, _encode_number)


def _expire(name: bytes, time_option: bytes) -> Planner:
    def plan(args: list[bytes]) -> CommandStep:
        key, amount, *options = args
        if options:
            raise CommandError(f"ERR Unsupported option {options[0].decode('ascii', 'replace')}")
        expires = _absolute_expiry_ms(name, parse_integer(amount), _TIME_OPTIONS[time_option])
        command = kv.Command(operation=kv.EXPIRE, key=key, expires=expires)
        return CommandStep(key, command, _encode_number)

    return plan


def _persist(args: list[bytes]) -> CommandStep:
    (key,) = args
    return CommandStep(key, kv.Command(operation=kv.EXPIRE, key=key), _encode_number)


def _delete(keys: list[bytes]) -> CommandStep:
    return CommandStep(keys[0], kv.Command(operation=kv.DELETE_MANY, keys=keys), _encode_number)


def _get_and_delete(args: list[bytes]) -> CommandStep:
    (key,) = args
    command = kv.Command(operation=kv.DELETE, key=key, return_old=True)
    return CommandStep(key, command, _encode_old_value)


def _flush(args: list[bytes]) -> CommandStep:
    if args and args[0].upper() not in (b"ASYNC", b"SYNC"):
        raise CommandError(SYNTAX_ERROR)
    return CommandStep(b"", kv.Command(operation=kv.CLEAR), _encode_ok)


def _encode_ok(result: kv.Result) -> bytes:
    return OK


def _encode_set(result: kv.Result) -> bytes:
    return NIL if result.status == kv.MISMATCH else OK


def _encode_was_set(result: kv.Result) -> bytes:
    return integer(0 if result.status == kv.MISMATCH else 1)


def _encode_old_value(result: kv.Result) -> bytes:
    return bulk(result.value if result.present else None)


def _encode_number(result: kv.Result) -> bytes:
    return integer(result.number)


WRITE_COMMANDS = {
    b"SET": WriteCommand(2, None, _set),
    b"SETNX": WriteCommand(2, 2, _set_if_absent),
    b"SETEX": WriteCommand(3, 3, _set_with_expiry(b"SETEX", b"EX")),
    b"PSETEX": WriteCommand(3, 3, _set_with_expiry(b"PSETEX", b"PX")),
    b"GETSET": WriteCommand(2, 2, _get_and_set),
    b"GETDEL": WriteCommand(1, 1, _get_and_delete),
    b"EXPIRE": WriteCommand(2, None, _expire(b"EXPIRE", b"EX")),
    b"PEXPIRE": WriteCommand(2, None, _expire(b"PEXPIRE", b"PX")),
    b"EXPIREAT": WriteCommand(2, None, _expire(b"EXPIREAT", b"EXAT")),
    b"PEXPIREAT": WriteCommand(2, None, _expire(b"PEXPIREAT", b"PXAT")),
    b"PERSIST": WriteCommand(1, 1, _persist),
    b"MSET": WriteCommand(2, None, _set_many),
    b"DEL": WriteCommand(1, None, _delete),
    b"UNLINK": WriteCommand(1, None, _delete),
    b"FLUSHDB": WriteCommand(0, 1, _flush),
    b"FLUSHALL": WriteCommand(0, 1, _flush),
    b"APPEND": WriteCommand(2, 2, _append),
    b"INCR": WriteCommand(1, 1, lambda args: _increment(args[0], 1)),
    b"DECR": WriteCommand(1, 1, lambda args: _increment(args[0], -1)),
    b"INCRBY": WriteCommand(2, 2, lambda args: _increment(args[0], parse_integer(args[1]))),
    b"DECRBY": WriteCommand(2, 2, lambda args: _increment(args[0], -parse_integer(args[1]))),
}
