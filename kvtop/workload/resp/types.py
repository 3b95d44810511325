"""What commands of the RESP server are made of, and the encoding of their replies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.kv_pb2 import Command, Result

OK = b"+OK\r\n"
NIL = b"$-1\r\n"


@dataclass(slots=True, eq=False)
class Reply:
    """Takes the answer to one command, and sends it after those to earlier commands."""

    client: FlowControlled
    flush: Callable[[], None]
    encoded: bytes | None = None

    def __call__(self, encoded: bytes) -> None:
        self.encoded = encoded
        self.flush()


class CommandKind(Enum):
    """What a command does to the data: commands of one kind may overlap."""

    LOCAL = "local"
    READ = "read"
    WRITE = "write"
    LARGE_WRITE = "large write"
    """Overlaps with nothing: its reply has old values, and has to be made at once."""


class CommandError(Exception):
    """The command is refused; the text starts with the error's code."""


class CommandStep(NamedTuple):
    """A command as an entry of the log carries it out, and the reply that its result makes."""

    key: bytes
    command: Command
    encode: Callable[[Result], bytes]


Handler = Callable[[list[bytes], Reply], None]
Plan = Callable[[list[bytes]], CommandStep]


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """A command: its kind, its arguments (at most ``high``, None for any number), its handler.

    Without a handler it begins or ends a transaction, which is the connection's own business.
    ``plan`` makes a step of a transaction of the arguments; None: it cannot be one.
    """

    kind: CommandKind
    low: int
    high: int | None
    run: Handler | None
    plan: Plan | None = None


def bulk(value: bytes | None) -> bytes:
    return NIL if value is None else b"$%d\r\n%b\r\n" % (len(value), value)


def integer(value: int) -> bytes:
    return b":%d\r\n" % value


def array(items: list[bytes]) -> bytes:
    return b"*%d\r\n%b" % (len(items), b"".join(items))


def error(text: str) -> bytes:
    """An error; line ends in the text would end it early, so they go."""
    return b"-%b\r\n" % text.replace("\r", " ").replace("\n", " ").encode()
