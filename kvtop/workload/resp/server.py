"""A RESP2 and RESP3 server for Redis clients such as redis-cli and redis-py.

`RespServer` creates a `_Connection` for each client, which runs the handlers in `commands`.

The commands of a connection take effect in the order in which they were sent. Pipelined reads run
concurrently and so do pipelined writes, but a read never overlaps a write. Writes are as durable as
a `Clerk`'s, but they have no session: a client that retries after a lost reply may write twice.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from collections import deque

from kvtop.workload.resp.parser import RequestParser, RespError
from kvtop.workload.resp.types import (
    CommandError,
    CommandKind,
    CommandSpec,
    Reply,
    error,
)
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.provider import Listener

# A connection is not read while it exceeds one of these two limits.
MAX_PENDING_COMMANDS = 4096
MAX_PENDING_BYTES = 32 << 20

_MAX_COMMAND_ARGS = 40_000
"""The argument limit of one command. It bounds the time that SET and HELLO spend on their
options."""
_PARSE_CHUNK_BYTES = 16 << 10
"""Input is parsed in chunks of this size, which bounds the queue of parsed commands."""
_TIME_SLICE_SECONDS = 0.02
"""How long all connections together may run commands in one event-loop iteration."""
_LINGER_SECONDS = 5.0
"""How long input is discarded after a fatal error. Closing at once would reset the connection, and
a client that is still sending would never see the error."""
_MAX_QUOTED_ARGS = 8
_MAX_QUOTED_ARG_BYTES = 128


class RespServer(Listener):
    """Accepts Redis clients, and shares the event loop fairly among them and the Raft node."""

    def __init__(self, commands: dict[bytes, CommandSpec], password: bytes = b"") -> None:
        """Serve ``commands``, keyed by upper-case name. An empty ``password`` disables AUTH."""
        super().__init__(lambda: _Connection(self))
        self.commands = commands
        self.password = password
        self.deferred: dict[_Connection, None] = {}
        """Connections that ran out of time and continue in the next time slice, in order."""
        self._slice_ends_at: float | None = None
        """When the current time slice ends, or None if no command has run yet in this event-loop
        iteration."""

    def is_slice_used_up(self) -> bool:
        """Return whether commands must yield to the event loop. Starts a time slice if needed.

        Without this limit, many pipelining clients could delay Raft's heartbeats for seconds.
        """
        now = time.monotonic()
        if self._slice_ends_at is None:
            self._slice_ends_at = now + _TIME_SLICE_SECONDS
            asyncio.get_running_loop().call_soon(self._resume_deferred)
        return now > self._slice_ends_at

    def _resume_deferred(self) -> None:
        self._slice_ends_at = None
        for connection in list(self.deferred):
            del self.deferred[connection]
            connection.advance()
            if self._slice_ends_at is not None and self.is_slice_used_up():
                break


class _Connection(FlowControlled):
    """One client. Its data passes through three queues: input, commands and replies.

    `advance` moves as much as it can through them. It stops when a command must wait for earlier
    replies, when the client does not read its replies, or when the time slice is used up. It is
    called again when that condition ends.
    """

    def __init__(self, server: RespServer) -> None:
        super().__init__()
        self._server = server
        self._parser = RequestParser(authenticated=not server.password)
        self._unparsed: deque[bytes] = deque()
        self._requests: deque[list[bytes]] = deque()
        self._replies: deque[Reply] = deque()
        """The unsent replies, in command order. A reply is empty until its command finishes."""
        self._running_kind = CommandKind.LOCAL
        self._protocol = 2
        self._fatal_error = ""
        """The error reply for a protocol violation or a refused user. It is sent after all earlier
        replies, and then the connection is closed."""
        self._pending_bytes = 0
        """Bytes received since the input, command and reply queues were last all empty."""
        self._is_reading_paused = False
        self._is_closing = False
        self._is_flush_scheduled = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.transport and len(self._server.connections) >= self._server.max_connections:
            self.transport.write(error("ERR max number of clients reached"))
            self.close()
            return
        self._server.connections[self] = None
        if reason := self._server.refusal(transport):
            self._fatal_error = f"DENIED {reason}"
            self.advance()

    def connection_lost(self, exc: Exception | None) -> None:
        self._unparsed.clear()
        self._requests.clear()
        self._replies.clear()
        self._server.connections.pop(self, None)
        super().connection_lost(exc)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._schedule_flush()

    def data_received(self, data: bytes) -> None:
        if self._fatal_error:
            return
        self._pending_bytes += len(data)
        if len(data) <= _PARSE_CHUNK_BYTES:
            self._unparsed.append(data)
        else:
            starts = range(0, len(data), _PARSE_CHUNK_BYTES)
            self._unparsed.extend(data[start : start + _PARSE_CHUNK_BYTES] for start in starts)
        self.advance()
        # Input that has not been parsed yet may turn out to be an incomplete request.
        if self._unparsed or self._parser.is_mid_request:
            self.add_partial_bytes(len(data))
        elif self._partial_bytes:
            self.clear_partial_bytes()

    def advance(self) -> None:
        while self._run_requests():
            if self._fatal_error:
                self._unparsed.clear()
                self.clear_partial_bytes()
                reply = Reply(self, self._schedule_flush, self._protocol)
                self._replies.append(reply)
                reply(error(self._fatal_error))
                self._is_closing = True
                break
            if not self._unparsed:
                break
            self._parse(self._unparsed.popleft())
        self._apply_backpressure()

    def _parse(self, data: bytes) -> None:
        try:
            for request in self._parser.feed(data):
                self._requests.append(request)
                if not self._parser.authenticated:
                    # This may be AUTH, which raises the parser's limits for the next request.
                    self._run_requests(ignore_time_slice=True)
        except RespError as violation:
            self._fatal_error = f"ERR Protocol error: {violation}"
        except ValueError:
            self._fatal_error = "ERR Protocol error: invalid length"

    def _run_requests(self, ignore_time_slice: bool = False) -> bool:
        """Start parsed commands in order, until one has to wait.

        Return True if all have started and the connection can take more.
        """
        requests, commands = self._requests, self._server.commands
        while not self._is_closing and not self.congested:
            if not ignore_time_slice and self._server.is_slice_used_up():
                self._server.deferred[self] = None
                break
            if not requests:
                return True
            request = requests[0]
            name = request[0].upper()
            spec = commands.get(name)
            kind = CommandKind.LOCAL if spec is None else spec.kind
            if kind is not CommandKind.LOCAL:
                if self._replies and kind is not self._running_kind:
                    break
                self._running_kind = kind
            requests.popleft()
            self._run(name, request, spec)
            if self._partial_bytes:
                self.clear_partial_bytes()
        return False

    def _run(self, name: bytes, request: list[bytes], spec: CommandSpec | None) -> None:
        reply = Reply(self, self._schedule_flush, self._protocol)
        self._replies.append(reply)
        try:
            spec = self._validate(name, request, spec)
            spec.run(request[1:], reply)
            self._protocol = reply.protocol
        except CommandError as rejection:
            reply(error(str(rejection)))
        except Exception as bug:
            reply(error(f"ERR internal error: {type(bug).__name__}: {bug}"))
            context = {"message": "a command failed", "exception": bug}
            asyncio.get_running_loop().call_exception_handler(context)
        # Clients send a whole transaction at once. Its commands must not run one by one.
        if name in (b"QUIT", b"MULTI"):
            self._is_closing = True

    def _validate(self, name: bytes, request: list[bytes], spec: CommandSpec | None) -> CommandSpec:
        arg_count = len(request) - 1
        if arg_count > _MAX_COMMAND_ARGS:
            raise CommandError(f"ERR a command may have at most {_MAX_COMMAND_ARGS} arguments")
        if name == b"AUTH":
            self._authenticate(request[1:])
        elif name == b"HELLO":
            self._authenticate_hello(request[1:])
        if not self._parser.authenticated and name != b"QUIT":
            raise CommandError("NOAUTH Authentication required.")
        if spec is None:
            raise _unknown_command(request)
        if arg_count < spec.min_args or (spec.max_args is not None and arg_count > spec.max_args):
            raise CommandError(
                f"ERR wrong number of arguments for '{name.decode().lower()}' command"
            )
        return spec

    def _authenticate_hello(self, args: list[bytes]) -> None:
        options = [arg.upper() for arg in args]
        if b"AUTH" in options:
            start = options.index(b"AUTH") + 1
            self._authenticate(args[start : start + 2])

    def _authenticate(self, credentials: list[bytes]) -> None:
        """Handle AUTH, whose arguments are ``[username] password``. The username is ignored."""
        if not self._server.password:
            raise CommandError("ERR AUTH called without any password configured")
        if not credentials or not hmac.compare_digest(credentials[-1], self._server.password):
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self._parser.authenticated = True

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush_replies)

    def _flush_replies(self) -> None:
        self._is_flush_scheduled = False
        ready = []
        replies = self._replies
        while replies and (encoded := replies[0].encoded) is not None:
            replies.popleft()
            ready.append(encoded)
        if ready and self.transport is not None:
            self.transport.write(b"".join(ready))
        if not (replies or self._requests or self._unparsed):
            self._pending_bytes = 0
        if not self._is_closing or replies:
            self.advance()
        elif self._fatal_error and self.transport is not None and not self.transport.is_closing():
            self.transport.write_eof()
            self._apply_backpressure()
            asyncio.get_running_loop().call_later(_LINGER_SECONDS, self.close)
        else:
            self.close()

    def _apply_backpressure(self) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        must_pause = (
            bool(self._unparsed)
            or len(self._requests) + len(self._replies) > MAX_PENDING_COMMANDS
            or self._pending_bytes > MAX_PENDING_BYTES
        )
        if must_pause == self._is_reading_paused:
            return
        self._is_reading_paused = must_pause
        if must_pause:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()


def _unknown_command(request: list[bytes]) -> CommandError:
    name, *args = (
        arg[:_MAX_QUOTED_ARG_BYTES].decode("ascii", "replace")
        for arg in request[: 1 + _MAX_QUOTED_ARGS]
    )
    quoted_args = "".join(f"'{arg}' " for arg in args)
    return CommandError(f"ERR unknown command '{name}', with args beginning with: {quoted_args}")
