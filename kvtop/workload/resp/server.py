"""Speaks RESP 2, the protocol of Redis, with clients such as redis-cli and redis-py.

`RespServer` has a `_Connection` for each client, which runs the commands of `resp_commands`.

A connection's commands take effect in the order they were sent: pipelined reads run together and
pipelined writes run together, but never a read beside a write. Writes are as durable as a clerk's.
They carry no session: a client that retries after a lost answer may write twice.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from collections import deque
from collections.abc import Callable

from kvtop.workload.node.limits import MAX_KEYS, TOO_MANY_KEYS
from kvtop.workload.resp.parser import RequestParser, RespError
from kvtop.workload.resp.types import (
    OK,
    CommandError,
    CommandKind,
    CommandSpec,
    CommandStep,
    Reply,
    array,
    error,
)
from kvtop.workload.resp.writes import returns_old_value
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.provider import Listener

MAX_QUEUED = 4096
"""Commands that may wait on one connection before it is no longer read."""
MAX_BYTES_UNANSWERED = 32 << 20
MAX_TRANSACTION_BYTES = 8 << 20
"""Includes all arguments, answers that are known already, and some bytes for each command."""
_TOO_LONG = f"a transaction may have {MAX_KEYS} commands and {MAX_TRANSACTION_BYTES} bytes"
_BYTES_OF_COMMAND_ITSELF = 64
_BYTES_PARSED_AT_ONCE = 16 << 10
_TURN_SECONDS = 0.02
"""After this time of running commands, the loop does other things first."""
Execute = Callable[[list[CommandStep | bytes], Reply], None]
"""Carries out a transaction: steps, and answers that are known already."""


class RespServer(Listener):
    def __init__(
        self, commands: dict[bytes, CommandSpec], execute: Execute, password: bytes = b""
    ) -> None:
        """``commands`` by name in capitals; an empty ``password`` asks for none."""
        super().__init__(lambda: _Connection(self))
        self.waiting: dict[_Connection, None] = {}
        """Connections that go on with their commands in the next turn, in this order."""
        self._turn_ends_at = 0.0
        """0 between two turns."""
        self.commands = commands
        self.execute = execute
        self.password = password

    def is_turn_over(self) -> bool:
        """Whether the loop must do other things now: many pipelines could hold it for seconds."""
        now = time.monotonic()
        if not self._turn_ends_at:
            self._turn_ends_at = now + _TURN_SECONDS
            asyncio.get_running_loop().call_soon(self._next_turn)
        return now > self._turn_ends_at

    def _next_turn(self) -> None:
        self._turn_ends_at = 0.0
        for connection in list(self.waiting):
            del self.waiting[connection]
            connection.go_on()
            if self._turn_ends_at and self.is_turn_over():
                break


class _Connection(FlowControlled):
    """One client: data comes in, is parsed into commands, which run, and leaves as replies.

    `go_on` does as much of this as is possible now. The rest waits for replies to earlier commands,
    for a client that has to read its replies, or for the next turn of the loop: each of these calls
    `go_on` again.
    """

    def __init__(self, server: RespServer) -> None:
        super().__init__()
        self._server = server
        self._parser = RequestParser(trusted=not server.password)
        self._received: deque[bytes] = deque()
        """Data that is not parsed yet."""
        self._problem = ""
        """A protocol error, to be answered after the queued commands."""
        self._queue: deque[list[bytes]] = deque()
        """Commands that have not run yet."""
        self._replies: deque[Reply] = deque()
        """Of the commands that have, in their order; some may still wait for the log."""
        self._kind = CommandKind.LOCAL
        """The kind of the commands that run now."""
        self._bytes_unanswered = 0
        self._paused = False
        self._closing = False
        self._flushing = False
        self._transaction: Transaction | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self.transport and len(self._server.connections) >= self._server.max_connections:
            self.transport.write(error("ERR max number of clients reached"))
            self.close()
            return
        self._server.connections[self] = None

    def connection_lost(self, exc: Exception | None) -> None:
        self._received.clear()
        self._queue.clear()
        self._replies.clear()
        self._server.connections.pop(self, None)
        super().connection_lost(exc)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._schedule_flush()

    def data_received(self, data: bytes) -> None:
        self._bytes_unanswered += len(data)
        if len(data) <= _BYTES_PARSED_AT_ONCE:
            self._received.append(data)
        else:
            self._received += (
                data[start : start + _BYTES_PARSED_AT_ONCE]
                for start in range(0, len(data), _BYTES_PARSED_AT_ONCE)
            )
        self.go_on()
        # A transaction takes memory until EXEC, as the beginning of a request does until its end.
        is_whole = self._transaction is None and (self._replies or self._queue or self._received)
        if not is_whole or self._unfinished:
            self.hold(0 if is_whole else len(data))

    def go_on(self) -> None:
        while self._run_queued() and (self._received or self._problem):
            if self._problem:
                self._replies.append(Reply(self, self._schedule_flush))
                self._replies[-1](error(self._problem))
                self._closing = True
                break
            self._parse(self._received.popleft())
        self._throttle()

    def _parse(self, data: bytes) -> None:
        try:
            for request in self._parser.feed(data):
                self._queue.append(request)
                if not self._parser.trusted:
                    self._run_queued(at_once=True)  # it may hold the password
        except ValueError as problem:
            text = str(problem) if isinstance(problem, RespError) else "invalid length"
            self._problem = f"ERR Protocol error: {text}"

    def _run_queued(self, at_once: bool = False) -> bool:
        """Run queued commands; return whether the queue is empty and more may run."""
        queue, commands = self._queue, self._server.commands
        while not self._closing and not self.congested:
            if not at_once and self._server.is_turn_over():
                self._server.waiting[self] = None  # it calls `go_on` in the next turn
                break
            if not queue:
                return True
            words = queue[0]
            name = words[0].upper()
            spec = commands.get(name)
            kind = self._kind_of(name, words, spec)
            if kind is not CommandKind.LOCAL:
                if self._replies and (kind is not self._kind or kind is CommandKind.LARGE_WRITE):
                    break  # it must wait for the replies to the commands before it
                self._kind = kind
            queue.popleft()
            self._run(name, words, spec)
        return False

    def _kind_of(self, name: bytes, words: list[bytes], spec: CommandSpec | None) -> CommandKind:
        if spec is None or (self._transaction is not None and spec.run is not None):
            return CommandKind.LOCAL  # an error, or queued until EXEC
        if spec.kind is CommandKind.WRITE and returns_old_value(name, words):
            return CommandKind.LARGE_WRITE
        return spec.kind

    def _run(self, name: bytes, words: list[bytes], spec: CommandSpec | None) -> None:
        reply = Reply(self, self._schedule_flush)
        self._replies.append(reply)
        try:
            self._check(name, words, spec)
            assert spec is not None
            if spec.run is None:
                self._change_transaction(name, reply)
            elif self._transaction is None or name == b"QUIT":
                spec.run(words[1:], reply)
            else:
                self._transaction.add(spec, words, reply)
                reply(b"+QUEUED\r\n")
        except CommandError as problem:
            text = str(problem)
            if self._transaction is not None:
                self._transaction.aborted = True
            if name == b"EXEC" and text.startswith("ERR wrong number"):
                self._transaction = None
                text = f"EXECABORT Transaction discarded because of: {text[4:]}"
            reply(error(text))
        except Exception as problem:
            reply(error(f"ERR internal error: {type(problem).__name__}: {problem}"))
            context = {"message": "a command failed", "exception": problem}
            asyncio.get_running_loop().call_exception_handler(context)
        if name == b"QUIT":
            self._closing = True

    def _change_transaction(self, name: bytes, reply: Reply) -> None:
        if name == b"MULTI":
            if self._transaction is not None:
                reply(error("ERR MULTI calls can not be nested"))
                return
            self._transaction = Transaction()
            reply(OK)
            return
        if self._transaction is None:
            raise CommandError(f"ERR {name.decode()} without MULTI")
        transaction, self._transaction = self._transaction, None
        if name == b"DISCARD":
            reply(OK)
        elif steps := transaction.finish():
            self._server.execute(steps, reply)
        else:
            reply(array([]))

    def _check(self, name: bytes, words: list[bytes], spec: CommandSpec | None) -> None:
        if name in (b"AUTH", b"HELLO"):
            self._authenticate(name, words[1:])
        if not self._parser.trusted and name != b"QUIT":
            raise CommandError("NOAUTH Authentication required.")
        if spec is None:
            command, *arguments = (word[:128].decode("ascii", "replace") for word in words[:9])
            text = "".join(f"'{argument}' " for argument in arguments)
            raise CommandError(f"ERR unknown command '{command}', with args beginning with: {text}")
        count = len(words) - 1
        if count > 2 * MAX_KEYS:
            raise CommandError(f"ERR {TOO_MANY_KEYS}")
        if count < spec.low or (spec.high is not None and count > spec.high):
            command = name.decode("ascii", "replace").lower()
            raise CommandError(f"ERR wrong number of arguments for '{command}' command")

    def _authenticate(self, name: bytes, words: list[bytes]) -> None:
        if name == b"HELLO":
            upper = [word.upper() for word in words]
            if b"AUTH" not in upper:
                return
            words = words[upper.index(b"AUTH") + 1 :][:2]
        if not self._server.password:
            raise CommandError("ERR AUTH called without any password configured")
        if not words or not hmac.compare_digest(words[-1], self._server.password):
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self._parser.trusted = True

    def _schedule_flush(self) -> None:
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush_replies)

    def _flush_replies(self) -> None:
        """Send the replies that are next in order, then go on with what had to wait."""
        self._flushing = False
        ready = []
        replies = self._replies
        while replies and (encoded := replies[0].encoded) is not None:
            replies.popleft()
            ready.append(encoded)
        if ready and self.transport is not None:
            self.transport.write(b"".join(ready))
            self.release_memory()
        if not replies and not self._queue and not self._received:
            self._bytes_unanswered = 0
        if self._closing and not replies:
            self.close()
        else:
            self.go_on()

    def _throttle(self) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        must_pause = (
            bool(self._received)
            or len(self._queue) + len(self._replies) > MAX_QUEUED
            or self._bytes_unanswered > MAX_BYTES_UNANSWERED
        )
        if must_pause and not self._paused:
            self.transport.pause_reading()
        elif self._paused and not must_pause:
            self.transport.resume_reading()
        self._paused = must_pause


class Transaction:
    """MULTI ... EXEC: what a connection queues becomes one entry of the log, or nothing."""

    def __init__(self) -> None:
        self.aborted = False
        """Whether a command could not be queued: then none may be carried out."""
        self._steps: list[CommandStep | bytes] = []
        self._size = 0

    def add(self, spec: CommandSpec, words: list[bytes], reply: Reply) -> None:
        """Queue a command; CommandError if it cannot be part of a transaction."""
        if spec.plan is None and spec.kind is not CommandKind.LOCAL:
            name = words[0].decode("ascii", "replace").lower()
            raise CommandError(f"ERR '{name}' is not supported in a transaction")
        self._size += _BYTES_OF_COMMAND_ITSELF + sum(map(len, words))
        if self._size > MAX_TRANSACTION_BYTES or len(self._steps) == MAX_KEYS:
            self._steps.clear()
            raise CommandError(f"ERR {_TOO_LONG}")
        if self.aborted:
            return
        try:
            if spec.plan is not None:
                self._steps.append(spec.plan(words[1:]))
            elif spec.run is not None:
                spec.run(words[1:], reply)
                self._steps.append(reply.encoded or b"")
                self._size += len(reply.encoded or b"")
        except CommandError as problem:
            self._steps.append(error(str(problem)))

    def finish(self) -> list[CommandStep | bytes]:
        """Return the steps for EXEC. Raises CommandError after an abort."""
        if self.aborted:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        return self._steps
