"""Serves backups: copies of the state, which clients fetch piece by piece."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass

from kvtop.workload.node.kvserver import KvServer
from kvtop.workload.rpc.kv_pb2 import INVALID, OK, Result
from kvtop.workload.rpc.provider import Call

CHUNK_BYTES = 1 << 20
MAX_OPEN_BACKUPS = 4
MAX_IDLE_SECONDS = 60.0
"""Then a copy that nobody fetches is forgotten: it keeps old values in memory."""


@dataclass(slots=True)
class _Copy:
    pieces: Iterator[bytes]
    timer: asyncio.TimerHandle
    rest: memoryview
    """The part of the last piece that is not fetched yet."""

    def take(self, size: int) -> bytes:
        """Return the next bytes; fewer at the end."""
        parts: list[memoryview] = []
        while size:
            if not self.rest:
                piece = next(self.pieces, None)
                if piece is None:
                    break
                self.rest = memoryview(piece)
            parts.append(self.rest[:size])
            self.rest = self.rest[size:]
            size -= len(parts[-1])
        return b"".join(parts)


class Backups:
    def __init__(self, server: KvServer) -> None:
        self._server = server
        self._copies: dict[bytes, _Copy] = {}

    def serve(self, call: Call) -> None:
        """Answer a call: an empty body begins a backup, the key of its answer fetches the next."""
        if call.body:
            call.reply(self._next_piece(call.body))
        else:
            self._server.read(self._begin, call.connection, call.reply, call.reply)

    def _begin(self, max_bytes: int) -> bytes:
        key = os.urandom(8)
        if len(self._copies) >= MAX_OPEN_BACKUPS:
            self._copies.pop(next(iter(self._copies))).timer.cancel()
        pieces = self._server.machine.snapshot_chunks()
        self._copies[key] = _Copy(pieces, self._forget_later(key), memoryview(b""))
        return self._next_piece(key)

    def _forget_later(self, key: bytes) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(MAX_IDLE_SECONDS, self._copies.pop, key, None)

    def _next_piece(self, key: bytes) -> bytes:
        copy = self._copies.pop(key, None)
        if copy is None:
            return Result(status=INVALID, message="begin the backup again").SerializeToString()
        copy.timer.cancel()
        value = copy.take(CHUNK_BYTES)
        more = len(value) == CHUNK_BYTES
        if more:
            copy.timer = self._forget_later(key)
            self._copies[key] = copy
        result = Result(status=OK, value=value, more=more)
        result.pairs.add(key=key)
        return result.SerializeToString()
