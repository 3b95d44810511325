"""The serving side: a registry of methods, and a connection per caller.

The handler of a method is called in the event loop, and must not block. It answers through
``Call.reply``, now or later: a batch of writes needs no task for each.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from kvtop.workload.rpc.envelope_pb2 import (
    BAD_REQUEST,
    INTERNAL,
    UNKNOWN_METHOD,
    Failure,
    Reply,
    Request,
)
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.frames import MAX_CALLS, MAX_FRAME, FrameConnection
from kvtop.workload.rpc.parsing import BadRequest, parse
from kvtop.workload.rpc.secret import (
    HELLO,
    NONCE_SIZE,
    PROVE,
    SECRET_VARIABLE,
    caller_proof,
    server_proof,
    shared_secret,
)

logger = logging.getLogger("node")


MAX_CONNECTIONS = 10_000
"""Each port has so many, or fewer if the process may not have as many open files."""


class Listener:
    """Listens on one port; its connections enter themselves in ``connections`` and leave it."""

    def __init__(self, accept: Callable[[], FlowControlled]) -> None:
        self.connections: dict[FlowControlled, None] = {}
        self.max_connections = MAX_CONNECTIONS
        self.backlog = 1024
        self._accept = accept
        self._server: asyncio.Server | None = None

    @property
    def port(self) -> int:
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def start(self, host: str, port: int, unset_variable: str = "") -> None:
        """Listen. Raises OSError, also if other machines can connect without a secret."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            self._accept, host, port, backlog=self.backlog, start_serving=False
        )
        names = [server.getsockname()[0] for server in self._server.sockets]
        if unset_variable and not all(ip_address(name).is_loopback for name in names):
            self._server.close()
            remedy = f"set {unset_variable}, or listen on 127.0.0.1"
            raise OSError(f"other machines can reach {host}: {remedy}")
        await self._server.start_serving()

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            # A connection that was just accepted registers itself in the next loop iteration.
            await asyncio.sleep(0)
        for connection in list(self.connections):
            connection.close()


class Provider(Listener):
    def __init__(self, max_frame: int = MAX_FRAME, secret: bytes | None = None) -> None:
        """``secret`` None: the one of the environment."""
        super().__init__(lambda: _ServingConnection(self))
        self.max_frame = max_frame
        self.secret = shared_secret() if secret is None else secret
        self._methods: dict[str, Handler] = {}
        self._joint: set[str] = set()
        self.one_way: dict[bytes, Callable[[bytes], None]] = {}
        """What takes the messages of other nodes, by name."""
        self._warned = False

    def register(self, method: str, handler: Handler, *, batched: bool = False) -> None:
        """``batched``: the handler takes all calls of one request together."""
        self._methods[method] = handler
        if batched:
            self._joint.add(method)

    def warn_of_stranger(self, transport: asyncio.Transport | None) -> None:
        """Log the first caller that does not know the secret: it may be a node that lacks it."""
        if transport is not None and not self._warned:
            self._warned = True
            host = transport.get_extra_info("peername")[0]
            logger.warning("refused a caller from %s that does not know %s", host, SECRET_VARIABLE)

    def dispatch(self, method: str, call: Call) -> None:
        """Hand a request to its handler; failures of the handler answer this call alone."""
        handler = self._methods.get(method)
        if handler is None:
            call.fail(UNKNOWN_METHOD, f"no method {method[:100]!r}")
            return
        if len(call.bodies) > 1 and method not in self._joint:
            for single_call in call.split():
                self.dispatch(method, single_call)
            return
        try:
            handler(call)
        except BadRequest as error:
            call.fail(BAD_REQUEST, str(error))
        except Exception as error:
            call.fail(INTERNAL, f"{type(error).__name__}: {error}")
            asyncio.get_running_loop().call_exception_handler(
                {"message": f"the handler of {method} failed", "exception": error}
            )


MAX_UNSENT = 64 << 20
"""A caller that sends requests but does not read this many bytes of replies is cut off."""

_MAX_REPLY = MAX_FRAME - 1024


@dataclass(slots=True, eq=False)
class Call:
    """One call, or several of a method that takes them together, and the way to reply."""

    connection: FrameConnection
    number: int
    """The number of the first call."""
    bodies: Sequence[bytes]
    timeout: float
    """For so many seconds from now the caller waits; 0 means for ever."""
    is_part: bool = False
    """Whether the request has other calls, so that their replies leave together."""

    @property
    def body(self) -> bytes:
        return self.bodies[0]

    def split(self) -> Iterator[Call]:
        for number, body in enumerate(self.bodies, self.number):
            yield Call(self.connection, number, (body,), self.timeout, is_part=True)

    @property
    def port(self) -> int:
        return self.connection.port

    def reply(self, *bodies: bytes) -> None:
        """Answer each call; nothing happens if the caller has gone."""
        size = sum(map(len, bodies))
        if size > _MAX_REPLY:
            # The caller would cut the connection, and ask again.
            self.fail(INTERNAL, f"the reply has {size} bytes; {_MAX_REPLY} are possible")
        else:
            send = self.connection.gather_frame if self.is_part else self.connection.send_frame
            send(self.number, Reply(bodies=bodies).SerializeToString())

    def fail(self, failure: Failure, message: str) -> None:
        reply = Reply(failure=failure, message=message).SerializeToString()
        for offset in range(len(self.bodies)):
            self.connection.gather_frame(self.number + offset, reply)


Handler = Callable[[Call], None]


_MAX_FRAME_OF_STRANGER = 4096
"""Bytes of a frame from a caller that has not proved to know the secret."""
_MAX_SURPLUS = 32
"""So many connections above the limit are accepted for a moment: other nodes must get through."""
_TRIAL_SECONDS = 5.0


class _ServingConnection(FrameConnection):
    """One caller. It is cut off after a trial, unless it proves to know the secret, if one is set.

    Above the limit of connections, only those of other nodes survive the trial.
    """

    def __init__(self, provider: Provider) -> None:
        self._trusted = not provider.secret
        super().__init__(provider.max_frame if self._trusted else _MAX_FRAME_OF_STRANGER)
        self._provider = provider
        self._nonces = b""
        self._is_surplus = False
        """Whether there were too many connections already."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.port = (transport.get_extra_info("peername") or ("", 0))[1]
        surplus = len(self._provider.connections) - self._provider.max_connections
        self._is_surplus = surplus >= 0
        if surplus >= _MAX_SURPLUS:
            self.abort()
            return
        self._provider.connections[self] = None
        if self._is_surplus or not self._trusted:
            self._loop.call_later(_TRIAL_SECONDS, self._end_trial)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._provider.connections.pop(self, None)

    def frame_received(self, request_id: int, payload: bytes) -> None:
        if not request_id:
            self._take_message(payload)
            return
        method, call = self._parse_request(request_id, payload)
        if not self._trusted:
            self._authenticate(method, call)
        elif self._is_surplus:
            limit = self._provider.max_connections
            call.fail(BAD_REQUEST, f"the node has {limit} connections and takes no more")
        else:
            self._provider.dispatch(method, call)

    def _take_message(self, payload: bytes) -> None:
        """Take a one-way request: a name, a zero byte, and the body."""
        name, _, body = payload.partition(b"\0")
        take = self._provider.one_way.get(name)
        if not self._trusted:
            self._provider.warn_of_stranger(self.transport)
        elif take is not None:
            self._is_surplus = False
            take(body)

    def _parse_request(self, number: int, payload: bytes) -> tuple[str, Call]:
        request = parse(Request, payload)
        if not 0 < len(request.bodies) <= MAX_CALLS:
            raise ValueError(f"a request has up to {MAX_CALLS} bodies")
        if self.congested and self.unsent > MAX_UNSENT:
            raise ValueError("the caller does not read its replies")
        return request.method, Call(self, number, request.bodies, request.timeout_ms / 1000)

    def _authenticate(self, method: str, call: Call) -> None:
        secret = self._provider.secret
        if method == HELLO and len(call.body) == NONCE_SIZE and not self._nonces:
            own_nonce = os.urandom(NONCE_SIZE)
            self._nonces = call.body + own_nonce
            call.reply(own_nonce + server_proof(secret, self._nonces))
        elif (
            method == PROVE
            and self._nonces
            and hmac.compare_digest(call.body, caller_proof(secret, self._nonces))
        ):
            self._trusted = True
            self.reader.max_frame = self._provider.max_frame
            call.reply(b"")
        else:
            call.fail(BAD_REQUEST, f"the cluster has a secret: set {SECRET_VARIABLE} to it")
            self._provider.warn_of_stranger(self.transport)

    def _end_trial(self) -> None:
        if self._is_surplus or not self._trusted:
            self.abort()
