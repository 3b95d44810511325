"""A Redis client that follows the leader, and retries only commands that certainly did not run.

redis-py cannot be used here, because it also retries commands whose outcome is unknown.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Sequence
from typing import NoReturn

from kvtop.workload.clerk.clerk import OutcomeUnknown, Refused
from kvtop.workload.resp.types import array, bulk
from kvtop.workload.rpc.addresses import NodeAddress, parse_address

_TIMEOUT_SECONDS = 3.0
_RETRY_SECONDS = 0.02

Reply = bytes | int | None


class _ErrorReply(bytes):
    """The message of an error reply."""


class RedisConnection:
    """A connection to one node at a time. It moves to another node after a failure."""

    def __init__(self, addresses: Sequence[NodeAddress]) -> None:
        self._addresses = deque(addresses)
        """The addresses of all nodes, with the current node first."""
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def execute(self, command: list[str]) -> Reply:
        """Send a command and return its reply.

        Raises Refused if it did not run, OutcomeUnknown if it may have run, and ValueError for an
        error that no injected fault explains.
        """
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            try:
                return await self._execute_once(command)
            except Refused:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(_RETRY_SECONDS)

    def close(self) -> None:
        if self._streams is not None:
            _, writer = self._streams
            writer.transport.abort()
            self._streams = None

    async def _execute_once(self, command: list[str]) -> Reply:
        reader, writer = await self._connect()
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                writer.write(array([bulk(arg.encode()) for arg in command]))
                reply = await _read_reply(reader)
        except (OSError, asyncio.IncompleteReadError) as error:
            self._switch_node()
            raise OutcomeUnknown(str(error)) from None
        except asyncio.CancelledError:
            self._switch_node()
            raise
        if isinstance(reply, _ErrorReply):
            self._handle_error(reply.decode())
        return reply

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._streams is None:
            address = self._addresses[0]
            try:
                async with asyncio.timeout(_TIMEOUT_SECONDS):
                    self._streams = await asyncio.open_connection(address.host, address.port)
            except OSError as error:
                self._switch_node()
                raise Refused(str(error)) from None
        return self._streams

    def _switch_node(self) -> None:
        self.close()
        self._addresses.rotate(-1)

    def _handle_error(self, message: str) -> NoReturn:
        code, *details = message.split(" ")
        if code == "UNKNOWN":
            raise OutcomeUnknown(message)
        if code == "MOVED":
            _slot, leader = details
            self.close()
            self._addresses.rotate(-self._addresses.index(parse_address(leader)))
            raise Refused(message)
        if code in ("CLUSTERDOWN", "UNAVAILABLE", "BUSY"):
            self._switch_node()
            raise Refused(message)
        raise ValueError(message)


async def _read_reply(reader: asyncio.StreamReader) -> Reply:
    line = (await reader.readuntil(b"\r\n")).removesuffix(b"\r\n")
    marker, text = line[:1], line[1:]
    if marker == b"-":
        return _ErrorReply(text)
    if marker == b"+":
        return text
    if marker == b":":
        return int(text)
    if text == b"-1":
        return None
    return (await reader.readexactly(int(text) + 2)).removesuffix(b"\r\n")
