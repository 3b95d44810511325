"""Limits on a single command, checked before it enters the log.

Every replica must apply every log entry, and again at each restart. A command that blocked the
event loop for longer than an election timeout would depose one leader after another.
"""

from __future__ import annotations

from google.protobuf.unknown_fields import UnknownFieldSet

from kvtop.workload.rpc import kv_pb2 as kv

MAX_KEY_BYTES = 64 << 10
MAX_VALUE_BYTES = 8 << 20
MAX_COMMAND_BYTES = MAX_VALUE_BYTES + MAX_KEY_BYTES + 1024
"""The maximum size of a command: the largest key and value, plus room for the other fields."""
SIZE_LIMITS = (
    f"too large: a key may have at most {MAX_KEY_BYTES} bytes, and a value at most "
    f"{MAX_VALUE_BYTES} bytes"
)
"""The error message for a key, a value or a whole command that exceeds its limit."""
MAX_READ_BYTES = 12 << 20
"""The maximum total size of the values that one read returns. The response must fit in an RPC
frame."""
MAX_SHARED_WRITE_BYTES = MAX_KEY_BYTES
"""The maximum size of a write that may share a log entry with others. Such a write is too small to
hold an oversized key, so it needs no size check.
"""

_WRITES = {kv.PUT, kv.SET, kv.APPEND, kv.INCREMENT, kv.DELETE}
_CLIENT_OPERATIONS = _WRITES | {kv.OPEN_SESSION}


def rejection_reason(command: kv.Command, size: int) -> str:
    """Return why a client's command of ``size`` bytes must not enter the log, or "" if it may."""
    return _operation_error(command) or _size_error(command, size)


def may_share_entry(command: kv.Command) -> bool:
    """Return whether a command is valid and cheap enough to be put in one log entry with others.

    The caller must check the command's size.
    """
    # The cost of an APPEND depends on the stored value.
    return command.operation != kv.APPEND and not _operation_error(command)


def is_supported(command: kv.Command) -> bool:
    """Return whether this version of kvtop supports the command's operation and all its fields."""
    if command.operation == kv.LEGACY_CLOCK:
        return True
    if command.operation == kv.LEGACY_DELETE:
        return len(command.legacy_keys) == 1
    if command.operation == kv.DELETE and command.HasField("expected"):
        return False
    return command.operation in _CLIENT_OPERATIONS and len(UnknownFieldSet(command)) == 0


def _operation_error(command: kv.Command) -> str:
    if not command.HasField("operation"):
        return "the command has no operation"
    if command.operation not in _CLIENT_OPERATIONS or not is_supported(command):
        return "clients may not use this operation"
    if not command.client:
        return ""
    if command.operation not in _WRITES:
        return "this operation cannot be part of a session: set client to 0"
    if not command.sequence:
        return "sequence numbers in a session start at 1"
    return ""


def _size_error(command: kv.Command, size: int) -> str:
    is_too_large = (
        size > MAX_COMMAND_BYTES
        or len(command.key) > MAX_KEY_BYTES
        or (size > MAX_VALUE_BYTES and len(command.value) > MAX_VALUE_BYTES)
    )
    return SIZE_LIMITS if is_too_large else ""
