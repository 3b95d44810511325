"""Minimal clients of each protocol. Each reads whole responses, and says whether they failed."""

from __future__ import annotations

import http.client
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from tests.collectors.requests.protocols import wire


class Client:
    """A connection that is opened with `open`. `ask` returns whether a request succeeded."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self.open()

    def open(self) -> None:
        self.socket = self._connect()
        self.file = self.socket.makefile("rb")
        self.log_in()

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def reopen(self) -> None:
        self.close()
        self.open()

    def log_in(self) -> None:
        pass

    def ask(self, request: str) -> bool:
        raise NotImplementedError


class Http(Client):
    def ask(self, request: str) -> bool:
        self.socket.sendall(wire.http(request))
        with http.client.HTTPResponse(self.socket) as response:
            try:
                response.begin()
                response.read()
            except http.client.IncompleteRead, http.client.RemoteDisconnected:
                self.reopen()
                return False
            return response.status == 200


class FastCgi(Client):
    def ask(self, request: str) -> bool:
        script, _, uri = request.partition("?")
        ends = b"".join(struct.pack(">BBHHBx", 1, kind, 1, 0, 0) for kind in (4, 5))
        self.socket.sendall(wire.fastcgi(uri, SCRIPT_FILENAME=script) + ends)
        kind, output = 0, b""
        with suppress(ConnectionResetError):
            while header := self.file.read(8):
                kind, length, padding = struct.unpack(">xB2xHBx", header)
                content = self.file.read(length + padding)
                output += content if kind == 6 else b""
        self.reopen()
        return kind == 3 and not output.startswith(b"Status: 500")


class Redis(Client):
    def ask(self, request: str) -> bool:
        commands = [wire.redis(*command.split(",")) for command in request.split(";")]
        self.socket.sendall(b"".join(commands))
        return all([self._read_value() for _ in commands])  # noqa: C419 (all must be read)

    def _read_value(self) -> bool:
        line = self.file.readline()
        if line.startswith(b"*"):
            return all([self._read_value() for _ in range(int(line[1:]))])  # noqa: C419
        if line.startswith(b"$") and int(line[1:]) >= 0:
            self.file.readline()
        return not line.startswith(b"-")


class Postgres(Client):
    def log_in(self) -> None:
        self.socket.sendall(wire.postgres(b"", b"\0\x03\0\0user\0postgres\0\0"))
        if not self._read_response():
            self.close()
            raise ConnectionRefusedError

    def ask(self, request: str) -> bool:
        self.socket.sendall(wire.postgres_query(request))
        return self._read_response()

    def _read_response(self) -> bool:
        kinds = b""
        while not kinds.endswith(b"Z") and (header := self.file.read(5)):
            kinds += header[:1]
            self.file.read(int.from_bytes(header[1:], "big") - 4)
        return b"E" not in kinds


class MySql(Client):
    def log_in(self) -> None:
        self._read_packet()
        protocol_41_and_secure_connection = 0x8200
        login = struct.pack("<IIB23x", protocol_41_and_secure_connection, 1 << 24, 33)
        self.socket.sendall(wire.mysql(login + b"root\0\0", 1))
        assert self._read_packet().startswith(b"\0")

    def ask(self, request: str) -> bool:
        self.socket.sendall(wire.mysql_query(request))
        eof_packets = 0
        while eof_packets < 2:  # One follows the columns, and one the rows.
            packet = self._read_packet()
            if packet.startswith(b"\xff"):
                return False
            eof_packets += packet.startswith(b"\xfe")
        return True

    def _read_packet(self) -> bytes:
        return self.file.read(int.from_bytes(self.file.read(4)[:3], "little"))
