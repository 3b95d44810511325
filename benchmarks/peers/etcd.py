"""A local etcd cluster and a load generator for it.

``python -m benchmarks.peers.etcd JSON`` runs the load generator, with the same interface, load loop
and number of connections as our own ``stress_worker``.

Clients and servers share the CPUs, so the comparison is fair only if etcd's client is as cheap as
ours. grpcio needs eight times the CPU, so this module implements just enough of HTTP/2 (RFC 9113)
for unary gRPC calls.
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
from kvtop.workload.etcd.cluster import load_ports, member_command
from kvtop.workload.supervisor.protocol import Start


def etcd_version() -> str:
    """Return the name and version of the etcd in PATH, such as "etcd 3.5.16"."""
    first_line = subprocess.check_output(["etcd", "--version"], text=True).splitlines()[0]
    return f"etcd {first_line.split()[-1]}"


class EtcdCluster:
    """A context manager that runs etcd. Inside it, ``leader`` is the leader's host:port."""

    def __init__(self, nodes: int = 3) -> None:
        self._nodes = nodes
        self._directory = Path(tempfile.mkdtemp(prefix="kvtop-etcd-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        self.leader = ""
        self.endpoints: list[str] = []

    def __enter__(self) -> EtcdCluster:
        try:
            self._start()
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self._close()

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def _start(self) -> None:
        ports = load_ports(self._directory, Start(cluster="etcd", nodes=self._nodes))
        for node in range(self._nodes):
            self._processes.append(
                subprocess.Popen(
                    member_command(ports, node, self._directory),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    process_group=0,
                )
            )
        self.endpoints = [f"127.0.0.1:{port}" for port in ports.clients]
        self.leader = asyncio.run(self._find_leader(ports.clients))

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
                    status = (await member.post("/v3/maintenance/status", b"{}", 2.0)).json()
                except HttpError:
                    continue
                if "leader" in status and status["leader"] == status["header"]["member_id"]:
                    return str(member)
            await asyncio.sleep(0.1)
        raise TimeoutError("etcd elected no leader")


def _field(number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field of less than 16 KiB."""
    length = len(value)
    size = bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7])
    return bytes([number << 3 | 2]) + size + value


_DATA, _HEADERS, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 4, 6, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_HEADER = struct.Struct(">HBBBI")
"""An HTTP/2 frame header: the length (split into 16 and 8 bits), type, flags and stream."""


def _frame(frame_type: int, payload: bytes = b"", flags: int = 0, stream: int = 0) -> bytes:
    size = len(payload)
    return _HEADER.pack(size >> 8, size & 255, frame_type, flags, stream) + payload


def _headers(path: str, authority: str) -> bytes:
    """Encode the request headers with HPACK (RFC 7541), without using its dynamic table."""

    def literal(text: str) -> bytes:
        return bytes([len(text)]) + text.encode()

    return b"".join(
        (
            b"\x83",  # :method POST
            b"\x86",  # :scheme http
            b"\x04" + literal(path),  # :path
            b"\x01" + literal(authority),  # :authority
            b"\x0f\x10" + literal("application/grpc"),  # content-type
            b"\x00" + literal("te") + literal("trailers"),
        )
    )


class _Connection(asyncio.Protocol):
    def __init__(self, authority: str) -> None:
        self._headers = {
            method: _headers(f"/etcdserverpb.KV/{method}", authority) for method in ("Put", "Range")
        }
        self._responses: dict[int, asyncio.Future[None]] = {}
        self._stream = 1
        self._received = b""
        self._outgoing: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        window = struct.pack(">I", (1 << 31) - (1 << 16))
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        self._transport.write(preface + _frame(_SETTINGS) + _frame(_WINDOW_UPDATE, window))

    def connection_lost(self, exc: Exception | None) -> None:
        for response in self._responses.values():
            response.set_exception(ClerkError("etcd closed the connection"))

    def call(self, method: str, message: bytes) -> asyncio.Future[None]:
        stream = self._stream
        self._stream += 2
        if not self._outgoing:
            self._loop.call_soon(self._flush)
        data = b"\0" + len(message).to_bytes(4, "big") + message
        self._outgoing.append(_frame(_HEADERS, self._headers[method], _END_HEADERS, stream))
        self._outgoing.append(_frame(_DATA, data, _END_STREAM, stream))
        response = self._responses[stream] = self._loop.create_future()
        return response

    def _flush(self) -> None:
        self._transport.write(b"".join(self._outgoing))
        self._outgoing.clear()

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        offset, end = 0, len(data)
        while offset + _HEADER.size <= end:
            high, low, frame_type, flags, stream = _HEADER.unpack_from(data, offset)
            frame_end = offset + _HEADER.size + (high << 8 | low)
            if frame_end > end:
                break
            if frame_type == _DATA:
                self._responses.pop(stream).set_result(None)
            elif frame_type == _HEADERS and flags & _END_STREAM and stream in self._responses:
                # Trailers without a preceding message mean that the call failed.
                self._responses.pop(stream).set_exception(ClerkError("etcd refused a request"))
            elif frame_type in (_SETTINGS, _PING) and not flags & _ACK:
                payload = data[offset + _HEADER.size : frame_end] if frame_type == _PING else b""
                self._transport.write(_frame(frame_type, payload, _ACK))
            offset = frame_end
        self._received = data[offset:]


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
