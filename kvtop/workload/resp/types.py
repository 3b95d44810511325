"""The types that describe Redis commands, and the encoding of replies.

Among the replies of this store, RESP2 and RESP3 differ only in nulls and maps.

The protocol is specified at https://redis.io/docs/latest/develop/reference/protocol-spec/.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum

from msgspec import Struct

from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.kv_pb2 import Command, Result

OK = b"+OK\r\n"
NIL = b"$-1\r\n"
_RESP3_NULL = b"_\r\n"
SYNTAX_ERROR = "ERR syntax error"


class Reply(Struct, eq=False):
    """The slot for the reply to one command. Call it with the encoded reply.

    The connection sends a reply only after the replies to all earlier commands.
    """

    client: FlowControlled
    flush: Callable[[], None]
    protocol: int
    """The RESP version of this reply. HELLO changes it, also for the later replies."""
    encoded: bytes | None = None

    def __call__(self, encoded: bytes) -> None:
        """Store the reply and ask the connection to send what is ready."""
        self.encoded = _RESP3_NULL if self.protocol == 3 and encoded == NIL else encoded
        self.flush()


class CommandKind(Enum):
    """How a command accesses the data. Pipelined commands of one kind may run concurrently."""

    LOCAL = "local"
    """Does not access the data, so it can run alongside any other command."""
    READ = "read"
    WRITE = "write"


class CommandError(Exception):
    """A command was rejected. The message starts with a Redis error code, such as ERR."""


class CommandStep(Struct, frozen=True):
    """A Redis command, translated into a command for the Raft log."""

    key: bytes
    """The command's key, whose hash slot is reported in a MOVED redirection."""
    command: Command
    encode: Callable[[Result], bytes]


Handler = Callable[[list[bytes], Reply], None]
"""Executes a command, given its arguments without the command name."""
Planner = Callable[[list[bytes]], CommandStep]
"""A function that translates a Redis command's arguments into a `CommandStep`, without executing
it."""


class CommandSpec(Struct, frozen=True):
    """An entry of the command table."""

    kind: CommandKind
    min_args: int
    max_args: int | None
    run: Handler


def bulk(value: bytes | None) -> bytes:
    """Encode a bulk string, or the null reply for None."""
    return NIL if value is None else b"$%d\r\n%b\r\n" % (len(value), value)


def integer(value: int) -> bytes:
    """Encode an integer."""
    return b":%d\r\n" % value


def array(items: list[bytes]) -> bytes:
    """Encode an array of items that are already encoded."""
    return b"*%d\r\n%b" % (len(items), b"".join(items))


def mapping(encoded_values: Mapping[bytes, bytes], protocol: int) -> bytes:
    """Encode a map. RESP2 has none, and uses a flat array of names and values."""
    items = [item for name, value in encoded_values.items() for item in (bulk(name), value)]
    if protocol == 2:
        return array(items)
    return b"%%%d\r\n%b" % (len(encoded_values), b"".join(items))


def error(message: str) -> bytes:
    """Encode an error. Line breaks would end it early, so they are replaced with spaces."""
    return b"-%b\r\n" % message.replace("\r", " ").replace("\n", " ").encode()
