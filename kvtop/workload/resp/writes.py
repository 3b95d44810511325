"""Turns Redis commands that write into commands of the log, with times of the leader's clock."""

from __future__ import annotations

import re

from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.resp.types import NIL, OK, CommandError, CommandStep, Plan, bulk, integer
from kvtop.workload.rpc import kv_pb2 as kv


def parse_integer(word: bytes, refusal: str = "ERR value is not an integer or out of range") -> int:
    """As Redis: no sign of plus, no leading zeros, 64 bits. Raises CommandError."""
    if not _INTEGER.fullmatch(word) or not -(2**63) <= (value := int(word)) < 2**63:
        raise CommandError(refusal)
    return value


_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_SYNTAX = "ERR syntax error"
_TIME_OPTIONS = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
"""The unit in milliseconds, and whether the time counts from now."""


def _expiry_ms(name: bytes, number: int, unit_ms: int, from_now: bool) -> int:
    """Return milliseconds since 1970; 1 for a past time, which has passed on every node."""
    now = unix_ms()
    expires = number * unit_ms + (now if from_now else 0)
    if not -(2**63) <= number * unit_ms < 2**63 or expires >= 2**63:
        raise _invalid_time(name)
    return expires if expires > now else 1


def _invalid_time(name: bytes) -> CommandError:
    return CommandError(f"ERR invalid expire time in '{name.decode().lower()}' command")


def _set(words: list[bytes], name: bytes = b"SET") -> CommandStep:
    """Plan SET key value [NX | XX] [GET] [KEEPTTL | EX s | PX ms | EXAT s | PXAT ms]."""
    key, value = words[:2]
    command = kv.Command(operation=kv.SET if words[2:] else kv.PUT, key=key, value=value)
    options = iter(words[2:])
    time_option, time_word = b"", None
    for option in map(bytes.upper, options):
        if option in _TIME_OPTIONS and time_word is None and not command.keep_expiry:
            time_option, time_word = option, next(options, None)
            if time_word is None:
                raise CommandError(_SYNTAX)
        elif option == b"NX" and command.condition != kv.IF_PRESENT:
            command.condition = kv.IF_ABSENT
        elif option == b"XX" and command.condition != kv.IF_ABSENT:
            command.condition = kv.IF_PRESENT
        elif option == b"KEEPTTL" and time_word is None:
            command.keep_expiry = True
        elif option == b"GET":
            command.return_old = True
        else:
            raise CommandError(_SYNTAX)
    if time_word is not None:
        number = parse_integer(time_word)
        if number <= 0:
            raise _invalid_time(name)
        command.expires = _expiry_ms(name, number, *_TIME_OPTIONS[time_option])
    return CommandStep(key, command, _encode_old if command.return_old else _encode_set)


def _encode_set(result: kv.Result) -> bytes:
    return NIL if result.status == kv.MISMATCH else OK


def _set_if_absent(words: list[bytes]) -> CommandStep:
    return _set([*words, b"NX"])._replace(encode=lambda r: integer(r.status != kv.MISMATCH))


def _set_for(name: bytes, unit: bytes) -> Plan:
    return lambda words: _set([words[0], words[2], unit, words[1]], name)


def _encode_old(result: kv.Result) -> bytes:
    return bulk(result.value if result.present else None)


def _get_and_delete(words: list[bytes]) -> CommandStep:
    key = words[0]
    return CommandStep(key, kv.Command(operation=kv.DELETE, key=key, return_old=True), _encode_old)


def _expire(name: bytes, unit_ms: int, from_now: bool) -> Plan:
    def plan(words: list[bytes]) -> CommandStep:
        if len(words) > 2:
            raise CommandError(f"ERR Unsupported option {words[2].decode('ascii', 'replace')}")
        expires = _expiry_ms(name, parse_integer(words[1]), unit_ms, from_now)
        command = kv.Command(operation=kv.EXPIRE, key=words[0], expires=expires)
        return CommandStep(words[0], command, _encode_number)

    return plan


def _persist(words: list[bytes]) -> CommandStep:
    return CommandStep(words[0], kv.Command(operation=kv.EXPIRE, key=words[0]), _encode_number)


def _clear(words: list[bytes]) -> CommandStep:
    if words and words[0].upper() not in (b"ASYNC", b"SYNC"):
        raise CommandError(_SYNTAX)
    return CommandStep(b"", kv.Command(operation=kv.CLEAR), _encode_ok)


def _mset(words: list[bytes]) -> CommandStep:
    if len(words) % 2:
        raise CommandError("ERR wrong number of arguments for 'mset' command")
    command = kv.Command(operation=kv.PUT_MANY, keys=words[::2], values=words[1::2])
    return CommandStep(words[0], command, _encode_ok)


def _delete(words: list[bytes]) -> CommandStep:
    return CommandStep(words[0], kv.Command(operation=kv.DELETE_MANY, keys=words), _encode_number)


def _append(words: list[bytes]) -> CommandStep:
    command = kv.Command(operation=kv.APPEND, key=words[0], value=words[1])
    return CommandStep(words[0], command, _encode_number)


def _increment(key: bytes, delta: int) -> CommandStep:
    if delta == 2**63:
        raise CommandError("ERR decrement would overflow")
    return CommandStep(
        key, kv.Command(operation=kv.INCREMENT, key=key, delta=delta), _encode_number
    )


def _encode_ok(result: kv.Result) -> bytes:
    return OK


def _encode_number(result: kv.Result) -> bytes:
    return integer(result.number)


def _increment_by(sign: int) -> Plan:
    return lambda words: _increment(words[0], sign * parse_integer(words[1]))


def returns_old_value(name: bytes, words: list[bytes]) -> bool:
    if name == b"SET":
        return b"GET" in map(bytes.upper, words[3:])  # after SET key value
    return name in (b"GETSET", b"GETDEL")


WRITES: dict[bytes, tuple[int, int | None, Plan]] = {
    b"SET": (2, None, _set),
    b"SETNX": (2, 2, _set_if_absent),
    b"SETEX": (3, 3, _set_for(b"SETEX", b"EX")),
    b"PSETEX": (3, 3, _set_for(b"PSETEX", b"PX")),
    b"GETSET": (2, 2, lambda words: _set([*words, b"GET"])),
    b"GETDEL": (1, 1, _get_and_delete),
    b"EXPIRE": (2, None, _expire(b"EXPIRE", 1000, True)),
    b"PEXPIRE": (2, None, _expire(b"PEXPIRE", 1, True)),
    b"EXPIREAT": (2, None, _expire(b"EXPIREAT", 1000, False)),
    b"PEXPIREAT": (2, None, _expire(b"PEXPIREAT", 1, False)),
    b"PERSIST": (1, 1, _persist),
    b"MSET": (2, None, _mset),
    b"DEL": (1, None, _delete),
    b"UNLINK": (1, None, _delete),
    b"FLUSHDB": (0, 1, _clear),
    b"FLUSHALL": (0, 1, _clear),
    b"APPEND": (2, 2, _append),
    b"INCR": (1, 1, lambda words: _increment(words[0], 1)),
    b"DECR": (1, 1, lambda words: _increment(words[0], -1)),
    b"INCRBY": (2, 2, _increment_by(1)),
    b"DECRBY": (2, 2, _increment_by(-1)),
}
"""By command: the minimum and maximum number of arguments (None: any), and its `Plan`."""
