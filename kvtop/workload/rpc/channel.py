"""The RPC client: a `Channel` to one address, which reconnects whenever its connection breaks.

Calls of the same method that start in the same event-loop iteration are batched into one request.
Any number of calls can be in flight, and their replies may arrive in any order.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import random
import socket
from ipaddress import ip_address

from google.protobuf.message import DecodeError
from msgspec import Struct, field

from kvtop.util.async_tasks import set_within
from kvtop.workload.rpc.envelope_pb2 import NONE, Failure, Reply, Request
from kvtop.workload.rpc.frames import (
    MAX_BATCH_BYTES,
    MAX_CALLS,
    ONE_WAY_ID,
    VERSION_PREFIX,
    FrameConnection,
)
from kvtop.workload.rpc.owner import is_trusted, listener_user, peer_user
from kvtop.workload.rpc.secret import (
    HELLO,
    NONCE_SIZE,
    PROVE,
    SECRET_VARIABLE,
    client_proof,
    server_proof,
    shared_secret,
)

_DEADLINE_CHECK_SECONDS = 0.02
"""The period of the timer that checks all call deadlines. One timer is cheaper than one per
call."""
_CONNECT_TIMEOUT_SECONDS = 2.0
_MAX_KERNEL_UNSENT_BYTES = 128 << 10
"""The limit on a socket's unsent bytes in the kernel (TCP_NOTSENT_LOWAT). The rest stays in this
process, where `Channel.unsent` can count it."""
_TCP_NOTSENT_LOWAT = 25  # <linux/tcp.h>. Pythons that were built for old systems lack the name.


class RpcError(Exception):
    """A call did not return a result."""


class NotConnected(RpcError):
    """The request was not sent because there is no connection."""


class ConnectionLost(RpcError):
    """The connection broke after the request was sent. The server may have executed it."""


class DeadlineExceeded(RpcError):
    """No reply arrived in time. The server may have executed the request."""


class CallFailed(RpcError):
    """The server replied with an error, whose code is ``failure``."""

    def __init__(self, failure: Failure, message: str) -> None:
        super().__init__(message)
        self.failure = failure


class Channel:
    """A client for the `Provider` at ``host:port``.

    After `start` or `wait_connected`, it keeps reconnecting until it is closed. It must be created
    inside a running event loop.
    """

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
        """Create a channel without connecting yet.

        The delay between connection attempts doubles from ``min_backoff`` to ``max_backoff``
        seconds. ``greeting`` is the name and body of a one-way message that is sent first on every
        connection. ``secret`` defaults to the one in the environment.
        """
        self.host = host
        self.port = port
        self.problem = "does not accept connections: is it running?"
        """Why the last connection attempt failed, as a phrase to print after the server's name."""
        self.connect_count = 0
        self.last_number = 0
        """The number of the most recent call. Tracing uses it to find the call on the server."""
        self._secret = shared_secret() if secret is None else secret
        self._min_backoff = min_backoff
        self._max_backoff = max_backoff
        self._greeting = greeting
        self._connection: _ClientConnection | None = None
        self._pending: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        """The future and the deadline of each call in flight, keyed by call number."""
        self._next_number = 1
        self._connect_task: asyncio.Task[None] | None = None
        self._connected = asyncio.Event()
        self._disconnected = asyncio.Event()
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._loop = asyncio.get_running_loop()

    @property
    def connected(self) -> bool:
        """Whether there is an authenticated connection."""
        return self._connection is not None

    @property
    def local_port(self) -> int:
        """The local port of the connection, or 0 if there is none."""
        return 0 if self._connection is None else self._connection.port

    @property
    def is_congested(self) -> bool:
        """Whether the write buffer is above asyncio's high-water mark (64 KiB)."""
        return self._connection is not None and self._connection.congested

    @property
    def unsent(self) -> int:
        """The number of bytes in the write buffer."""
        return 0 if self._connection is None else self._connection.unsent

    def start(self) -> None:
        """Start connecting in the background, unless that is already under way."""
        if self._connect_task is None and not self._closed:
            self._connect_task = asyncio.create_task(self._keep_connected())

    async def wait_connected(self, within: float) -> bool:
        """Wait up to ``within`` seconds for a connection, and return whether there is one."""
        self.start()
        return self._connection is not None or await set_within(self._connected, within)

    def send(self, name: bytes, body: bytes) -> bool:
        """Send a one-way message. Return False if there is no connection."""
        if self._connection is None:
            return False
        self._connection.send_frame(ONE_WAY_ID, name + b"\0", body)
        return True

    def call(self, method: str, body: bytes, timeout: float) -> asyncio.Future[bytes]:
        """Call a method and return a future for the body of its reply.

        The future fails with an `RpcError`, at the latest after ``timeout`` seconds. Cancelling it
        discards the reply, but does not stop the server from executing the request.
        """
        if self._connection is None:
            future: asyncio.Future[bytes] = self._loop.create_future()
            future.set_exception(NotConnected(f"no connection to {self.host}:{self.port}"))
            return future
        return self._call_on(self._connection, VERSION_PREFIX + method, body, timeout)

    def close(self) -> None:
        """Close the connection for good. Calls in flight fail with `ConnectionLost`."""
        self._closed = True
        if self._connect_task is not None:
            self._connect_task.cancel()
        if self._connection is not None:
            self._connection.close()
            self._on_connection_lost(self._connection)
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()

    def _call_on(
        self, connection: _ClientConnection, method: str, body: bytes, timeout: float
    ) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = self._loop.create_future()
        self.last_number = number = connection.queue_call(method, body, timeout)
        self._pending[number] = (future, self._loop.time() + timeout)
        if self._deadline_timer is None:
            self._schedule_deadline_check()
        return future

    def _reserve_call_numbers(self) -> int:
        first = self._next_number
        self._next_number += MAX_CALLS
        return first

    def _on_reply(self, first_number: int, payload: bytes) -> None:
        try:
            reply = Reply.FromString(payload)
        except DecodeError:
            raise ValueError("malformed reply") from None
        pending = self._pending
        if reply.failure != NONE:
            future, _ = pending.pop(first_number, (None, 0.0))
            if future is not None and not future.done():
                future.set_exception(CallFailed(reply.failure, reply.message))
            return
        if not reply.bodies:
            raise ValueError("empty reply")
        for number, body in enumerate(reply.bodies, first_number):
            future, _ = pending.pop(number, (None, 0.0))
            if future is not None and not future.done():
                future.set_result(body)

    def _on_connection_lost(self, connection: _ClientConnection) -> None:
        if self._connection is not connection:
            return
        self._connection = None
        self._connected.clear()
        self._disconnected.set()
        message = f"connection to {self.host}:{self.port} lost"
        if connection.error:
            message += f": {connection.error}"
        pending, self._pending = self._pending, {}
        for future, _ in pending.values():
            if not future.done():
                future.set_exception(ConnectionLost(message))

    def _schedule_deadline_check(self) -> None:
        self._deadline_timer = self._loop.call_later(_DEADLINE_CHECK_SECONDS, self._expire_calls)

    def _expire_calls(self) -> None:
        self._deadline_timer = None
        now = self._loop.time()
        expired = [number for number, (_, deadline) in self._pending.items() if deadline <= now]
        for number in expired:
            future, _ = self._pending.pop(number)
            if not future.done():
                future.set_exception(DeadlineExceeded(f"no reply from {self.host}:{self.port}"))
        if self._pending:
            self._schedule_deadline_check()

    async def _keep_connected(self) -> None:
        backoff = self._min_backoff
        while not self._closed:
            connection = await self._connect()
            if connection is not None:
                connected_at = self._loop.time()
                await self._use_until_lost(connection)
                # Only a connection that lasted resets the backoff. A proxy without a server behind
                # it accepts and closes immediately, which would otherwise cause a busy loop.
                if self._loop.time() - connected_at > self._max_backoff:
                    backoff = self._min_backoff
                    continue
            # Jitter keeps all clients of a restarted node from arriving at the same moment.
            await asyncio.sleep(backoff * random.uniform(0.5, 1.0))
            backoff = min(self._max_backoff, backoff * 2)

    async def _connect(self) -> _ClientConnection | None:
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_SECONDS):
                _, connection = await self._loop.create_connection(
                    lambda: _ClientConnection(self), self.host, self.port
                )
            if self._secret:
                await self._authenticate(connection)
            else:
                self._check_owner(connection)
        except RpcError as error:
            self.problem = str(error)
            return None
        except OSError:  # includes TimeoutError
            return None
        return connection

    def _check_owner(self, connection: _ClientConnection) -> None:
        """Abort the connection and raise RpcError if another local user is at its other end.

        Any user can listen on the port of a node that is down, and would get the data.
        """
        if self._greeting is None and os.geteuid() == 0:
            return  # Root's clients, unlike root's nodes, may use any user's store.
        transport = connection.transport
        if transport is None or (peer := transport.get_extra_info("peername")) is None:
            return
        user = peer_user(transport.get_extra_info("sockname"), peer)
        if user is None and ip_address(peer[0]).is_loopback:
            user = listener_user(peer)  # The server has not accepted the connection yet.
        if user is not None and not is_trusted(user):
            connection.abort()
            raise NotConnected(
                f"belongs to another user (UID {user}): to share a store, set {SECRET_VARIABLE}"
            )

    async def _use_until_lost(self, connection: _ClientConnection) -> None:
        self._disconnected.clear()
        self._connection = connection
        self.connect_count += 1
        self._connected.set()
        if self._greeting is not None:
            self.send(*self._greeting)
        await self._disconnected.wait()

    async def _authenticate(self, connection: _ClientConnection) -> None:
        """Run the shared-secret handshake. On failure, abort the connection and raise RpcError."""
        client_nonce = os.urandom(NONCE_SIZE)
        try:
            reply = await self._call_on(connection, HELLO, client_nonce, _CONNECT_TIMEOUT_SECONDS)
            server_nonce, received_proof = reply[:NONCE_SIZE], reply[NONCE_SIZE:]
            nonces = client_nonce + server_nonce
            if not hmac.compare_digest(received_proof, server_proof(self._secret, nonces)):
                raise NotConnected(f"uses a different {SECRET_VARIABLE} than this process")
            proof = client_proof(self._secret, nonces)
            await self._call_on(connection, PROVE, proof, _CONNECT_TIMEOUT_SECONDS)
        except CallFailed:
            connection.abort()
            raise NotConnected(f"has no secret, but {SECRET_VARIABLE} is set here") from None
        except BaseException:
            connection.abort()
            raise


class _Batch(Struct):
    method: str
    first_number: int
    bodies: list[bytes] = field(default_factory=list)
    total_bytes: int = 0
    timeout: float = 0.0
    """The longest timeout of any of the calls, in seconds."""


class _ClientConnection(FrameConnection):
    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self._channel = channel
        self._batches: dict[str, _Batch] = {}

    def queue_call(self, method: str, body: bytes, timeout: float) -> int:
        batch = self._batches.get(method)
        if batch is None:
            if not self._batches:
                self._loop.call_soon(self.flush)
            batch = self._start_batch(method)
        elif len(batch.bodies) == MAX_CALLS or batch.total_bytes + len(body) > MAX_BATCH_BYTES:
            self._send_batch(batch)
            batch = self._start_batch(method)
        batch.bodies.append(body)
        batch.total_bytes += len(body)
        batch.timeout = max(batch.timeout, timeout)
        return batch.first_number + len(batch.bodies) - 1

    def _start_batch(self, method: str) -> _Batch:
        batch = self._batches[method] = _Batch(method, self._channel._reserve_call_numbers())
        return batch

    def _send_batch(self, batch: _Batch) -> None:
        timeout_ms = max(1, int(batch.timeout * 1000))  # 0 would mean no timeout
        request = Request(method=batch.method, bodies=batch.bodies, timeout_ms=timeout_ms)
        self.send_frame(batch.first_number, request.SerializeToString())

    def flush(self) -> None:
        batches, self._batches = self._batches, {}
        for batch in batches.values():
            self._send_batch(batch)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.port = (transport.get_extra_info("sockname") or ("", 0))[1]
        tcp = transport.get_extra_info("socket")
        tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_KERNEL_UNSENT_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._channel._on_connection_lost(self)

    def frame_received(self, request_id: int, payload: bytes) -> None:
        self._channel._on_reply(request_id, payload)
