"""A connection of a torture run to the RESP ports. It repeats only what was certainly refused."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from kvtop.workload.clerk.clerk import OutcomeUnknown, Refused
from kvtop.workload.resp.types import array, bulk
from kvtop.workload.rpc.peers import NodeAddress, parse_address

_TIMEOUT = 3.0

Reply = bytes | int | None | list["Reply"]


class RedisConnection:
    def __init__(self, addresses: Sequence[NodeAddress]) -> None:
        self._addresses = list(addresses)
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def ask(self, *commands: list[str]) -> Reply:
        """Send commands at once; the reply to the last one.

        Raises Refused, OutcomeUnknown; ValueError for an error that no fault explains.
        """
        until = time.monotonic() + _TIMEOUT
        while True:
            try:
                return await self._ask_once(commands)
            except Refused:
                if time.monotonic() > until:
                    raise
                await asyncio.sleep(0.02)

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None

    async def _ask_once(self, commands: Sequence[list[str]]) -> Reply:
        reader, writer = await self._connect()
        reply: Reply = None
        try:
            async with asyncio.timeout(_TIMEOUT):
                for words in commands:
                    writer.write(array([bulk(word.encode()) for word in words]))
                for _ in commands:
                    reply = await _read(reader)
        except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
            self._leave()
            raise OutcomeUnknown(str(error)) from None
        except asyncio.CancelledError:
            self._leave()
            raise
        if isinstance(reply, _Error):
            self._raise(reply.decode())
        return reply

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self._streams is None:
            address = self._addresses[0]
            try:
                async with asyncio.timeout(_TIMEOUT):
                    self._streams = await asyncio.open_connection(address.host, address.port)
            except (OSError, TimeoutError) as error:
                self._leave()
                raise Refused(str(error)) from None
        return self._streams

    def _leave(self) -> None:
        """Try the next node."""
        self.close()
        self._addresses.append(self._addresses.pop(0))

    def _raise(self, text: str) -> None:
        code, *rest = text.split(" ")
        if code == "UNKNOWN":
            raise OutcomeUnknown(text)
        if code == "MOVED":
            self.close()
            leader = parse_address(rest[1])
            self._addresses.remove(leader)
            self._addresses.insert(0, leader)
        elif code in ("CLUSTERDOWN", "UNAVAILABLE", "BUSY"):
            self._leave()
        else:
            raise ValueError(text)
        raise Refused(text)


class _Error(bytes):
    """The text of an error reply."""


async def _read(reader: asyncio.StreamReader) -> Reply:
    line = (await reader.readuntil(b"\r\n"))[:-2]
    kind, rest = line[:1], line[1:]
    if kind == b"-":
        return _Error(rest)
    if kind == b"+":
        return rest
    if kind == b":":
        return int(rest)
    if kind == b"*":
        return [await _read(reader) for _ in range(int(rest))]
    return None if rest == b"-1" else (await reader.readexactly(int(rest) + 2))[:-2]
