"""The messages between agent and session: one JSON array a line, whose first item is its kind.

Events, frames and stacks are written as in a recording (``kvtop.recording``). Besides them:

- session to agent: ``["call", id, method, argument, ...]`` and ``["ping", time]``,
- agent to session: ``["hello", {...}]`` at first, ``["result", id, value]``,
  ``["error", id, kind, sentence]``, ``["pong", the ping's time, time there]``, and ``["anew"]``
  where frames, stacks and origins are numbered from 1 again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from kvtop.linux.subprocesses import write_all
from kvtop.recording.codec import DecodeError, dump_line
from kvtop.util.bounded import LimitError, LineSplitter, load_json

HELLO = "hello"
ANEW = "anew"
MAX_SECONDS_OF_SILENCE = 20.0
"""After that each side gives the other up. The session pings every two seconds."""


class Lines:
    def __init__(self) -> None:
        self._splitter = LineSplitter()

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Yield the messages that ``data`` completes, parsing one at a time. Raises DecodeError."""
        try:
            yield from map(_message, self._splitter.feed(data))
        except LimitError as error:
            raise DecodeError(str(error)) from None


def _message(line: bytes) -> list[Any]:
    try:
        message = load_json(line)
    except LimitError:
        raise
    except ValueError:
        raise DecodeError("a line is no JSON") from None
    if not isinstance(message, list) or not message or not isinstance(message[0], str):
        raise DecodeError("a line is no message")
    return message


class Outbox:
    """Messages on their way into a pipe; ``backlog`` is the bytes that have not gone yet."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._lines: deque[bytes] = deque()
        self._wake = asyncio.Event()
        self.backlog = 0

    def put(self, message: Iterable[object]) -> None:
        self.put_bytes(dump_line(list(message)))

    def put_bytes(self, data: bytes) -> None:
        self._lines.append(data)
        self.backlog += len(data)
        self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            data = b"".join(self._lines)
            self._lines.clear()
            await write_all(self.fd, data)
            self.backlog -= len(data)
