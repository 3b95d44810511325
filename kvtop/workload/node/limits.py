"""Limits on a single command, checked before it enters the log.

Every replica must apply every log entry, and again at each restart. A command that blocked the
event loop for longer than an election timeout would depose one leader after another.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.workload.rpc import kv_pb2 as kv

MAX_KEY_BYTES = 64 << 10
MAX_VALUE_BYTES = 8 << 20
MAX_COMMAND_BYTES = MAX_VALUE_BYTES + MAX_KEY_BYTES + 1024
"""One key and one value of the largest size, plus room for the other fields."""
MAX_KEYS = 2_000
"""Keys per command. Each step of a transaction counts as at least one.

The costliest key, a SET with an expiry that is rolled back, takes up to 30 us. The largest command
then takes 60 ms, which is a quarter of the shortest election timeout."""
MAX_READ_BYTES = 12 << 20
"""Bytes of values that one command may read or copy. The response must fit in an RPC frame."""
MAX_SHARED_WRITE_BYTES = MAX_KEY_BYTES
"""Writes up to this size may share a log entry. They are too small to hold an oversized key."""

TOO_MANY_KEYS = f"a command may have at most {MAX_KEYS} keys or steps: split it up"
READ_TOO_LARGE = f"a command may read or copy at most {MAX_READ_BYTES} bytes: use fewer keys"

_SESSION_OPERATIONS = {
    kv.PUT,
    kv.SET,
    kv.APPEND,
    kv.INCREMENT,
    kv.PUT_MANY,
    kv.DELETE,
    kv.DELETE_MANY,
    kv.EXPIRE,
    kv.CLEAR,
}
"""Operations allowed in a session. A session caches its last result, so results must be small."""
_SESSIONLESS_OPERATIONS = _SESSION_OPERATIONS | {kv.OPEN_SESSION, kv.READ_MANY, kv.TRANSACTION}
_CONSTANT_COST_OPERATIONS = {kv.PUT, kv.SET, kv.DELETE, kv.INCREMENT, kv.EXPIRE, kv.OPEN_SESSION}
"""Operations whose cost and result size do not depend on the stored values."""
_MULTI_KEY_OPERATIONS = {kv.PUT_MANY, kv.DELETE_MANY, kv.READ_MANY}


def rejection_reason(command: kv.Command, size: int) -> str:
    """Return why a client's command of ``size`` bytes must not enter the log, or "" if it may."""
    return _session_error(command) or _size_error(command, size)


def may_share_entry(command: kv.Command) -> bool:
    """Return whether a small command is valid and cheap enough to share a log entry."""
    if command.operation not in _CONSTANT_COST_OPERATIONS or command.return_old:
        return False
    return not _session_error(command)


def keys_of(command: kv.Command) -> list[bytes]:
    """Return the keys that a command reads or writes, including those of its steps."""
    if command.operation == kv.TRANSACTION:
        return [key for step in command.steps for key in keys_of(step)]
    if command.operation in _MULTI_KEY_OPERATIONS:
        return list(command.keys)
    return [command.key]


def _session_error(command: kv.Command) -> str:
    if not command.client:
        if not command.HasField("operation"):
            return "the command has no operation"
        if command.operation not in _SESSIONLESS_OPERATIONS:
            return "clients may not use this operation"
        return ""
    if command.operation not in _SESSION_OPERATIONS or command.return_old:
        return "this operation cannot be part of a session: set client to 0"
    if not command.sequence:
        return "sequence numbers in a session start at 1"
    return ""


def _size_error(command: kv.Command, size: int) -> str:
    if size > MAX_COMMAND_BYTES:
        return f"a value, or a whole command, may have at most {MAX_VALUE_BYTES} bytes"
    steps: Sequence[kv.Command] = (command,)
    if command.operation == kv.TRANSACTION:
        steps = command.steps
        if len(steps) > MAX_KEYS:
            return TOO_MANY_KEYS
        if any(step.operation == kv.TRANSACTION for step in steps):
            return "transactions cannot be nested"
    if sum(len(step.keys) or 1 for step in steps) > MAX_KEYS:
        return TOO_MANY_KEYS
    if any(step.operation == kv.PUT_MANY and len(step.keys) != len(step.values) for step in steps):
        return "each key needs exactly one value"
    if size > MAX_KEY_BYTES and any(len(key) > MAX_KEY_BYTES for key in keys_of(command)):
        return f"a key may have at most {MAX_KEY_BYTES} bytes"
    return ""
