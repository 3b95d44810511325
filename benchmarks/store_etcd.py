"""A three-node etcd on loopback, and the worker that loads it as ``stress_worker`` loads ours.

As a program it is that worker: ``python -m benchmarks.store_etcd JSON``; see ``stress_worker``.
Its clients do the same work in the same loop, with as many connections to the leader. Where clients
and servers share the CPUs, theirs must cost no more than ours: grpcio's take eight times the CPU,
so these speak just enough HTTP/2 for unary calls.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import struct
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, cast

import uvloop

from kvtop.util.http_client import HttpConnection, HttpError
from kvtop.workload.clerk.clerk import ClerkError
from kvtop.workload.clerk.load import Load, Mix
from kvtop.workload.clerk.stress_worker import run_on_cue
from kvtop.workload.etcd.api import fetch_status
from kvtop.workload.etcd.cluster import load_ports, member_command
from kvtop.workload.supervisor.protocol import Start


class EtcdCluster:
    """``with EtcdCluster() as etcd``: ``etcd.leader`` is "host:port" of the leader."""

    def __init__(self, nodes: int = 3) -> None:
        self._nodes = nodes
        self._directory = Path(tempfile.mkdtemp(prefix="kvtop-etcd-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        self.leader = ""

    def __enter__(self) -> EtcdCluster:
        try:
            self._start()
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self._close()

    def _start(self) -> None:
        book = load_ports(self._directory, Start(cluster="etcd", nodes=self._nodes))
        for node in range(self._nodes):
            self._processes.append(
                subprocess.Popen(
                    member_command(book, node, self._directory),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    process_group=0,
                )
            )
        self.leader = asyncio.run(self._find_leader(book.clients))

    def _close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        shutil.rmtree(self._directory, ignore_errors=True)

    @staticmethod
    async def _find_leader(ports: tuple[int, ...]) -> str:
        members = [HttpConnection("127.0.0.1", port) for port in ports]
        for _ in range(200):
            for member in members:
                try:
                    status = await fetch_status(member, 2.0)
                except HttpError:
                    continue
                if status.leader == status.member:
                    return str(member)
            await asyncio.sleep(0.1)
        raise TimeoutError("etcd elected no leader")


def _field(number: int, value: bytes) -> bytes:
    """A length-delimited protobuf field."""
    length = len(value)
    size = bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7])
    return bytes([number << 3 | 2]) + size + value


_DATA, _HEADERS, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 4, 6, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_HEADER = struct.Struct(">HBBBI")
"""Length (16 and 8 bits), kind, flags, stream."""


def _frame(kind: int, payload: bytes = b"", flags: int = 0, stream: int = 0) -> bytes:
    size = len(payload)
    return _HEADER.pack(size >> 8, size & 255, kind, flags, stream) + payload


def _headers(path: str, authority: str) -> bytes:
    """As HPACK literals, so that they are the same bytes each time."""
    texts = path.encode(), authority.encode(), b"application/grpc", b"te", b"trailers"
    names = b"\x83\x86\x04", b"\x01", b"\x0f\x10", b"\0", b""
    return b"".join(
        name + bytes([len(text)]) + text for name, text in zip(names, texts, strict=True)
    )


class _Connection(asyncio.Protocol):
    def __init__(self, authority: str) -> None:
        self._headers = {
            method: _headers(f"/etcdserverpb.KV/{method}", authority) for method in ("Put", "Range")
        }
        self._answers: dict[int, asyncio.Future[None]] = {}
        self._stream = 1
        self._received = b""
        self._outgoing: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        window = struct.pack(">I", (1 << 31) - (1 << 16))
        greeting = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        self._transport.write(greeting + _frame(_SETTINGS) + _frame(_WINDOW_UPDATE, window))

    def connection_lost(self, exc: Exception | None) -> None:
        for answer in self._answers.values():
            answer.set_exception(ClerkError("etcd closed the connection"))

    def call(self, method: str, message: bytes) -> asyncio.Future[None]:
        stream = self._stream
        self._stream += 2
        if not self._outgoing:
            self._loop.call_soon(self._flush)
        data = b"\0" + len(message).to_bytes(4, "big") + message
        self._outgoing.append(_frame(_HEADERS, self._headers[method], _END_HEADERS, stream))
        self._outgoing.append(_frame(_DATA, data, _END_STREAM, stream))
        answer = self._answers[stream] = self._loop.create_future()
        return answer

    def _flush(self) -> None:
        self._transport.write(b"".join(self._outgoing))
        self._outgoing.clear()

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        at, end = 0, len(data)
        while at + _HEADER.size <= end:
            high, low, kind, flags, stream = _HEADER.unpack_from(data, at)
            following = at + _HEADER.size + (high << 8 | low)
            if following > end:
                break
            if kind == _DATA:
                self._answers.pop(stream).set_result(None)
            elif kind == _HEADERS and flags & _END_STREAM and stream in self._answers:
                # The end of a call that brought no message.
                self._answers.pop(stream).set_exception(ClerkError("etcd refused a request"))
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                payload = data[at + _HEADER.size : following] if kind == _PING else b""
                self._transport.write(_frame(kind, payload, _ACK))
            at = following
        self._received = data[at:]


class _Client:
    def __init__(self, connection: _Connection) -> None:
        self._connection = connection

    async def get(self, key: bytes) -> None:
        await self._connection.call("Range", _field(1, key))

    async def put(self, key: bytes, value: bytes) -> None:
        await self._connection.call("Put", _field(1, key) + _field(2, value))


async def _run(task: dict[str, Any]) -> None:
    host, _, port = task["target"].rpartition(":")
    mix = Mix(**task["mix"])
    connections = []
    for _ in range(mix.clients if task.get("connection_per_client") else 1):
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: _Connection(task["target"]), host, int(port)
        )
        await _Client(connection).get(b"warm")
        connections.append(connection)
    load = Load(
        mix,
        lambda client: _Client(connections[client % len(connections)]),
        lambda error: print(error, file=sys.stderr),
    )
    await run_on_cue(load)


if __name__ == "__main__":
    uvloop.run(_run(json.loads(sys.argv[1])))
