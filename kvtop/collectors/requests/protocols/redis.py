"""Redis's protocol, RESP 2 and 3."""

from __future__ import annotations

import re
from functools import lru_cache

from msgspec import Struct

from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    DecodedRequest,
    DecodingBudget,
    MessageKind,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
    database_outcome,
)

_COMMAND = re.compile(rb"\*\d{1,7}\r\n\$\d{1,2}\r\n([A-Za-z][A-Za-z._]{1,23})\r\n")
_BLOCKING = re.compile(r"B(L|R)POP(LPUSH)?|BL(MOVE|MPOP)|BZ(POPM..|MPOP)|WAIT(AOF)?")
_BLOCK_OPTION = re.compile(rb"\r\nBLOCK\r\n", re.IGNORECASE)
_STREAMING = re.compile(r"[PS]?(UN)?SUBSCRIBE|MONITOR|P?SYNC|REPLCONF|QUIT")
_NO_REPLY = re.compile(rb"\$5\r\nREPLY\r\n\$[34]\r\n(?:OFF|SKIP)\r\n", re.IGNORECASE)
"""Matches the arguments of Redis's CLIENT command that turn off replies."""
_HANDSHAKES = "AUTH", "HELLO"
_REPLY = re.compile(rb"[-+][A-Za-z]|[:$*%~>=!,(]-?\d|[_#][tf]?\r\n")
_LINE = re.compile(
    rb"(?:[$=!](?P<bytes>\d{1,10})|[*~>](?P<items>\d{1,10})|%(?P<pairs>\d{1,10})|[^\r]*+)\r\n"
)


class _Values(Struct, frozen=True):
    """The values at the top level of a message, as far as they were captured."""

    types: bytes
    """The RESP type byte of each value."""
    is_complete: bool | None
    """Whether the message ends at the end of a value, or None if too little was captured to
    tell.
    """
    has_error: bool
    """Whether any value is an error, even inside an array, as in the reply to EXEC."""


class Redis(ProtocolDecoder):
    """Decodes Redis's protocol, naming each request by its first command."""

    needs_confirmation = True

    def __init__(self, budget: DecodingBudget) -> None:
        super().__init__(budget)
        self._replies_due: int | None = None
        self._is_exec = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode a command or a pipeline."""
        match = _COMMAND.match(message.head)
        self._is_exec = match is not None and match[1].upper() == b"EXEC"
        if match is None:
            self._replies_due = 1
            is_ping = message.head.upper() == b"PING\r\n"
            return DecodedRequest(_label("PING", is_pipeline=False), True) if is_ping else None
        commands = _values(message)
        count = len(commands.types)
        self._replies_due = count if commands.is_complete else None
        command = match[1].decode().upper()
        if command == "CLIENT" and _NO_REPLY.match(message.head, match.end()):
            return DecodedRequest(CONTROL)
        if command.startswith("XREAD") and _BLOCK_OPTION.search(message.head):
            command += " BLOCK"
        return DecodedRequest(_label(command, count > 1), commands.is_complete, count)

    def response(self, message: Payload) -> Outcome | None:
        """Decode a response, which counts as an error if any of its replies is one."""
        if not _REPLY.match(message.head):
            return None
        replies = _values(message)
        is_complete = replies.is_complete
        if is_complete:
            due = self._replies_due
            # On a shared connection, further replies may belong to an earlier exchange.
            is_complete = True if due is not None and len(replies.types) >= due else None
        may_hide_error = replies.is_complete is None and (self._replies_due != 1 or self._is_exec)
        return database_outcome(
            replies.has_error or (None if may_hide_error else False), is_complete
        )


@lru_cache(maxsize=256)
def _label(command: str, is_pipeline: bool) -> RequestLabel:
    if _STREAMING.fullmatch(command):
        return CONTROL
    if command.endswith(" BLOCK") or _BLOCKING.fullmatch(command):
        return RequestLabel(MessageKind.LONG_POLL, command, may_be_long_poll=False)
    kind = MessageKind.HANDSHAKE if command in _HANDSHAKES else MessageKind.REQUEST
    name = f"{command} (pipeline)" if is_pipeline else command
    return RequestLabel(kind, name, may_be_long_poll=False)


def _values(message: Payload) -> _Values:
    head, offset, nested, types = message.head, 0, 0, bytearray()
    has_error = False
    while offset < len(head):
        has_error |= head[offset] in b"-!"
        if not nested:
            types.append(head[offset])
        line = _LINE.match(head, offset)
        if line is None:
            break
        nested = max(0, nested - 1) + int(line["items"] or 0) + 2 * int(line["pairs"] or 0)
        offset = line.end() + (int(line["bytes"]) + len(b"\r\n") if line["bytes"] else 0)
    if offset < message.size and message.is_cut:
        return _Values(bytes(types), None, has_error)
    return _Values(bytes(types), offset == message.size and not nested, has_error)
