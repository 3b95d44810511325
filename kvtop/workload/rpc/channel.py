"""The calling side: a `Channel` to one address, whose connection is made again when it breaks.

Calls that begin in one turn of the event loop share a request; many may wait for their replies.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import random
import socket
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from kvtop.util.async_tasks import set_within
from kvtop.workload.rpc.envelope_pb2 import NONE, Failure, Reply, Request
from kvtop.workload.rpc.frames import MAX_CALLS, FrameConnection
from kvtop.workload.rpc.secret import (
    HELLO,
    NONCE_SIZE,
    PROVE,
    SECRET_VARIABLE,
    caller_proof,
    server_proof,
    shared_secret,
)

_SWEEP_SECONDS = 0.02
"""So often one timer looks for calls past their deadline."""
_CONNECT_SECONDS = 2.0
_MAX_BYTES_OF_SHARED_REQUEST = 64 << 10


class RpcError(Exception):
    """A call that brought no result."""


class NotConnected(RpcError):
    """There is no connection; the request was not sent."""


class ConnectionLost(RpcError):
    """The connection broke after the request was sent: it may have been carried out."""


class DeadlineExceeded(RpcError):
    """No reply in time: the request may have been carried out."""


class CallFailed(RpcError):
    def __init__(self, failure: Failure, message: str) -> None:
        super().__init__(message)
        self.failure = failure


class Channel:
    """Calls to ``host:port``. Connects by itself, and again after a loss, until closed."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        min_backoff: float = 0.02,
        max_backoff: float = 0.5,
        greeting: tuple[bytes, bytes] | None = None,
        secret: bytes | None = None,
    ) -> None:
        """Pauses between attempts to connect are seconds; each is twice as long as the last.

        ``greeting``: name and body of a one-way request that opens every connection.
        ``secret`` None: the one of the environment.
        """
        self.host, self.port = host, port
        self.problem = "does not accept connections: is it running?"
        """Why the last attempt to connect failed."""
        self.connections = 0
        """How often it has connected."""
        self._secret = shared_secret() if secret is None else secret
        self._first_pause, self._max_pause = min_backoff, max_backoff
        self._greeting = greeting
        self._connection: _CallingConnection | None = None
        self._pending: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """By the number of a call: its reply to come, and its deadline."""
        self._next_number = 1
        self.last_number = 0
        self._keeper: asyncio.Task[None] | None = None
        self._lost = asyncio.Event()
        self._connected = asyncio.Event()
        self._sweeping: asyncio.TimerHandle | None = None
        self._closed = False
        self._loop = asyncio.get_running_loop()

    @property
    def connected(self) -> bool:
        return self._connection is not None

    @property
    def local_port(self) -> int:
        """The local port of the connection; 0 without one."""
        return 0 if self._connection is None else self._connection.port

    @property
    def is_congested(self) -> bool:
        """Whether more than 64 KiB wait that the operating system has not taken yet."""
        return self._connection is not None and self._connection.congested

    @property
    def unsent(self) -> int:
        """Bytes queued that the operating system has not taken yet."""
        return 0 if self._connection is None else self._connection.unsent

    def start(self) -> None:
        if self._keeper is None and not self._closed:
            self._keeper = asyncio.create_task(self._keep_connected())

    async def wait_connected(self, within: float) -> bool:
        self.start()
        return self._connection is not None or await set_within(self._connected, within)

    def send(self, name: bytes, body: bytes) -> bool:
        """Send a one-way request; return False if there is no connection."""
        if self._connection is None:
            return False
        self._connection.send_frame(0, name + b"\0", body)
        return True

    def call(self, method: str, body: bytes, timeout: float) -> asyncio.Future[bytes]:
        """Return a future of the reply's body, or of an RpcError. Cancel it to forget the call."""
        if self._connection is None:
            future: asyncio.Future[bytes] = self._loop.create_future()
            future.set_exception(NotConnected(f"no connection to {self.host}:{self.port}"))
            return future
        return self._call_on(self._connection, method, body, timeout)

    def _call_on(
        self, connection: _CallingConnection, method: str, body: bytes, timeout: float
    ) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = self._loop.create_future()
        self.last_number = number = connection.call(method, body, timeout)
        self._pending[number] = (future, self._loop.time() + timeout)
        if self._sweeping is None:
            self._sweeping = self._loop.call_later(_SWEEP_SECONDS, self._sweep_deadlines)
        return future

    def take_numbers(self, count: int) -> int:
        """Reserve numbers for calls, and return the first."""
        self._next_number += count
        return self._next_number - count

    def close(self) -> None:
        self._closed = True
        if self._keeper is not None:
            self._keeper.cancel()
        if self._connection is not None:
            self._connection.close()
            self.lost(self._connection)
        if self._sweeping is not None:
            self._sweeping.cancel()

    def lost(self, connection: _CallingConnection) -> None:
        if self._connection is not connection:
            return
        self._connection = None
        self._connected.clear()
        self._lost.set()
        pending, self._pending = self._pending, {}
        reason = f": {connection.error}" if connection.error else ""
        for future, _ in pending.values():
            if not future.done():
                text = f"connection to {self.host}:{self.port} lost{reason}"
                future.set_exception(ConnectionLost(text))

    def reply_received(self, number: int, payload: bytes) -> None:
        """Hand replies to their calls; late ones, of forgotten calls, are dropped."""
        try:
            reply = Reply.FromString(payload)
        except DecodeError:
            raise ValueError("a frame that is no reply") from None
        pending = self._pending
        if reply.failure != NONE:
            future, _ = pending.pop(number, (None, 0.0))
            if future is not None and not future.done():
                future.set_exception(CallFailed(reply.failure, reply.message))
        for call_number, body in enumerate(reply.bodies, number):
            future, _ = pending.pop(call_number, (None, 0.0))
            if future is not None and not future.done():
                future.set_result(body)

    def _sweep_deadlines(self) -> None:
        self._sweeping = None
        now = self._loop.time()
        late = [number for number, (_, deadline) in self._pending.items() if deadline <= now]
        for number in late:
            future, _ = self._pending.pop(number)
            if not future.done():
                future.set_exception(DeadlineExceeded(f"no reply from {self.host}:{self.port}"))
        if self._pending:
            self._sweeping = self._loop.call_later(_SWEEP_SECONDS, self._sweep_deadlines)

    async def _keep_connected(self) -> None:
        pause = self._first_pause
        while not self._closed:
            try:
                # Not ``wait_for``: in Python 3.11 it returns so late that a loss may come before.
                async with asyncio.timeout(_CONNECT_SECONDS):
                    _, connection = await self._loop.create_connection(
                        lambda: _CallingConnection(self), self.host, self.port
                    )
                if self._secret:
                    await self._prove_secret(connection)
            except (OSError, TimeoutError, RpcError) as error:
                if isinstance(error, RpcError):
                    self.problem = str(error)
            else:
                self._lost.clear()
                self._connection = connection
                self.connections += 1
                self._connected.set()
                if self._greeting is not None:
                    self.send(*self._greeting)
                connected_at = self._loop.time()
                await self._lost.wait()
                # A proxy without a server behind it accepts, and closes at once.
                if self._loop.time() - connected_at > self._max_pause:
                    pause = self._first_pause
                    continue
            # Jitter keeps the callers of a node that comes back from arriving together.
            await asyncio.sleep(pause * random.uniform(0.5, 1.0))
            pause = min(self._max_pause, pause * 2)

    async def _prove_secret(self, connection: _CallingConnection) -> None:
        """Let both ends show that they know the secret. An RpcError ends the connection."""
        own_nonce = os.urandom(NONCE_SIZE)
        try:
            answer = await self._call_on(connection, HELLO, own_nonce, _CONNECT_SECONDS)
            nonces = own_nonce + answer[:NONCE_SIZE]
            if not hmac.compare_digest(answer[NONCE_SIZE:], server_proof(self._secret, nonces)):
                raise NotConnected(f"has another {SECRET_VARIABLE} than this process")
            proof = caller_proof(self._secret, nonces)
            await self._call_on(connection, PROVE, proof, _CONNECT_SECONDS)
        except CallFailed:
            connection.abort()
            raise NotConnected(f"has no secret, but {SECRET_VARIABLE} is set here") from None
        except BaseException:
            connection.abort()
            raise


class _CallingConnection(FrameConnection):
    """Packs the calls of a channel into requests, and gives it the replies."""

    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel = channel
        self._requests: dict[str, _SharedRequest] = {}

    def call(self, method: str, body: bytes, timeout: float) -> int:
        """Queue a call for the end of this turn of the loop, and return its number."""
        request = self._requests.get(method)
        if (
            request is None
            or len(request.bodies) == MAX_CALLS
            or request.size + len(body) > _MAX_BYTES_OF_SHARED_REQUEST
        ):
            if request is not None:
                self._send_request(request)
            if not self._requests:
                self._loop.call_soon(self.flush)
            request = _SharedRequest(method, self._channel.take_numbers(MAX_CALLS))
            self._requests[method] = request
        request.bodies.append(body)
        request.size += len(body)
        request.timeout = max(request.timeout, timeout)
        return request.number + len(request.bodies) - 1

    def _send_request(self, request: _SharedRequest) -> None:
        timeout_ms = max(1, int(request.timeout * 1000))
        message = Request(method=request.method, bodies=request.bodies, timeout_ms=timeout_ms)
        self.send_frame(request.number, message.SerializeToString())

    def flush(self) -> None:
        requests, self._requests = self._requests, {}
        for request in requests.values():
            self._send_request(request)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.port = (transport.get_extra_info("sockname") or ("", 0))[1]
        # Data that has to wait waits in this process, where ``unsent`` counts it.
        tcp_socket = transport.get_extra_info("socket")
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 128 << 10)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._channel.lost(self)

    def frame_received(self, request_id: int, payload: bytes) -> None:
        self._channel.reply_received(request_id, payload)


@dataclass(slots=True)
class _SharedRequest:
    """Calls of one method that began in one turn of the loop."""

    method: str
    number: int
    """The number of the first call; the others follow."""
    size: int = 0
    """Bytes of all bodies."""
    timeout: float = 0.0
    bodies: list[bytes] = field(default_factory=list)
