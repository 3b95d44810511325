"""The protocol between a session and its agent: one JSON array per line, starting with a type.

The session sends:

- ``["call", id, method, argument, ...]``, where the method is an `AgentMethod`.
- ``["ping", local_time]``.

The agent sends:

- ``["hello", {"cpus": ..., "cpu": ...}]``, as its first message.
- ``["result", id, value]`` or ``["error", id, kind, message]``, in response to a call.
- ``["pong", local_time, remote_time]``, in response to a ping.
- Events, frames and stacks, in the same form as in a recording (`kvtop.recording`).
- ``["reset"]``, after which frames, stacks and origins are numbered from 1 again.

The session uploads the agent's code, so both sides always have the same version.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any

from kvtop.linux.subprocesses import write_all
from kvtop.recording.codec import DecodeError, dump_line
from kvtop.util.bounded import LimitError, LineSplitter, load_json

HELLO = "hello"
RESET = "reset"
PING_INTERVAL = 2.0
MAX_SECONDS_OF_SILENCE = 20.0
"""Either side gives up on a connection that has been silent for this long."""


class AgentMethod(StrEnum):
    """The calls that an agent accepts. Most mirror a method of `kvtop.session.base.Collectors`."""

    DOCTOR = "doctor"
    START = "start"
    FINISH = "finish"
    REDUCE_OVERHEAD = "reduce_overhead"
    BOOST_SAMPLING = "boost_sampling"
    FOLLOW_WAITS = "follow_waits"
    FOLLOW_TOOL = "follow_tool"
    ANNOTATE = "annotate"
    LIST_TASKS = "list_tasks"


class ErrorKind(StrEnum):
    """Why a call failed. For ``START``, this selects the exception that the session raises."""

    FAILED = "failed"
    USAGE = "usage"
    NO_TARGET = "target"


class MessageParser:
    """Splits a byte stream into messages."""

    def __init__(self) -> None:
        self._splitter = LineSplitter()

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Yield the messages that ``data`` completes, parsing one at a time. Raises DecodeError."""
        try:
            yield from map(_parse_message, self._splitter.feed(data))
        except LimitError as error:
            raise DecodeError(str(error)) from None


def _parse_message(line: bytes) -> list[Any]:
    try:
        message = load_json(line)
    except LimitError:
        raise
    except ValueError:
        raise DecodeError("a line is not valid JSON") from None
    if not isinstance(message, list) or not message or not isinstance(message[0], str):
        raise DecodeError("a line is not a message")
    return message


class Outbox:
    """An unbounded queue of messages for a non-blocking pipe."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.backlog = 0
        """The number of bytes that have not been written yet."""
        self._lines: deque[bytes] = deque()
        self._has_lines = asyncio.Event()

    def put(self, message: Iterable[object]) -> None:
        """Queue a message."""
        self.put_bytes(dump_line(list(message)))

    def put_bytes(self, data: bytes) -> None:
        """Queue raw bytes."""
        self._lines.append(data)
        self.backlog += len(data)
        self._has_lines.set()

    async def run(self) -> None:
        """Write queued data until cancelled. Raises OSError if the pipe breaks."""
        while True:
            await self._has_lines.wait()
            self._has_lines.clear()
            data = b"".join(self._lines)
            self._lines.clear()
            await write_all(self.fd, data)
            self.backlog -= len(data)
