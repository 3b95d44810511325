"""One ssh connection to an agent: starting it, making calls, and noticing when it is lost."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from kvtop.config.values import Address
from kvtop.linux.subprocesses import Child, big_pipe, wait_readable
from kvtop.recording.codec import DecodeError, Decoder, decode_float, decode_int, decode_str
from kvtop.remote.clock import RemoteClock
from kvtop.remote.messages import (
    HELLO,
    MAX_SECONDS_OF_SILENCE,
    PING_INTERVAL,
    AgentMethod,
    ErrorKind,
    MessageParser,
    Outbox,
)
from kvtop.remote.ssh import explain_ssh, make_bundle, ssh_command
from kvtop.util.async_tasks import CpuThrottle, cancel, first_completed, result_within
from kvtop.util.sanitize import safe_text

_log = logging.getLogger("kvtop.remote")

_START_TIMEOUT = 30.0
_INITIAL_PINGS = 5
"""The fastest of these determines the initial error of the clock offset."""
_EXIT_STATUS_TIMEOUT = 2.0
"""How long to wait for ssh to exit after its pipes have closed."""
_DRAIN_SECONDS = 0.2
"""How long to keep reading the agent's last messages after ssh has exited."""
_MAX_LOGIN_OUTPUT_BYTES = 1 << 16
_READ_SIZE = 1 << 20


class ConnectionFailed(Exception):
    """The connection could not be made, or has been lost. The message is meant for the user."""


class AgentCallFailed(Exception):
    """The agent could not carry out a call. The message is meant for the user."""

    def __init__(self, kind: ErrorKind, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class AgentConnection:
    """A running agent on one host. Call `open` first, and always call `close`."""

    def __init__(
        self,
        address: Address,
        program: Sequence[str],
        sudo: bool,
        handle: Callable[[list[Any]], None],
    ) -> None:
        """Prepare a connection.

        ``program`` is the ssh command. ``handle`` receives, in order, all messages that are not
        responses; it may raise ValueError to reject one, which ends the connection.
        """
        self.clock = RemoteClock()
        self.cpus = 1
        self.cpu = ""
        """The host's CPU model."""
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Completes with the reason when the connection ends."""
        self.heard_at = time.monotonic()
        """When data last arrived."""
        self._address = address
        self._program = program
        self._sudo = sudo
        self._handle = handle
        self._ssh: Child | None = None
        self._outbox: Outbox | None = None
        self._read_fd = -1
        self._open_fds: list[int] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._got_hello = asyncio.Event()
        self._got_pong = asyncio.Event()
        self._call_ids = count(1)
        self._pending_calls: dict[int, asyncio.Future[Any]] = {}

    async def open(self) -> None:
        """Start the agent and measure its clock offset. Raises ConnectionFailed."""
        remote_command, bundle = await asyncio.to_thread(make_bundle)
        self._outbox = await self._start_ssh(remote_command)
        self._outbox.put_bytes(bundle)
        for work in (self._outbox.run, self._read, self._watch_liveness):
            self._start_task(work)
        # Send nothing else before the hello: the bootstrap code would swallow it with the bundle.
        await self._wait_for(self._got_hello)
        for _ in range(_INITIAL_PINGS):
            self._got_pong.clear()
            self._ping()
            await self._wait_for(self._got_pong)
        self._start_task(self._keep_pinging)

    async def call(self, method: AgentMethod, *arguments: object) -> Any:
        """Call the agent, and return its unvalidated JSON result.

        Raises AgentCallFailed or ConnectionFailed.
        """
        if self.lost.done():
            raise ConnectionFailed(self.lost.result())
        if self._outbox is None:
            raise ConnectionFailed("not connected")
        call_id = next(self._call_ids)
        response = self._pending_calls[call_id] = asyncio.get_running_loop().create_future()
        self._outbox.put(["call", call_id, method, *arguments])
        await asyncio.wait((response, self.lost), return_when=asyncio.FIRST_COMPLETED)
        self._pending_calls.pop(call_id, None)
        if not response.done():
            raise ConnectionFailed(self.lost.result())
        return response.result()

    async def close(self) -> None:
        """Stop the agent and ssh. It is safe to call this more than once."""
        self._mark_lost("the connection was closed.")
        await cancel(*self._tasks)
        self._tasks.clear()
        # The agent exits when its input is closed, and ssh follows.
        while self._open_fds:
            os.close(self._open_fds.pop())
        if self._ssh is not None:
            await self._ssh.stop()

    async def _start_ssh(self, remote_command: str) -> Outbox:
        """Spawn ssh, and return the outbox for its standard input."""
        arguments = ssh_command(self._program, self._address, remote_command, self._sudo)
        stdin, write_fd = big_pipe()
        self._read_fd, stdout = big_pipe()
        self._open_fds = [write_fd, self._read_fd]
        program = safe_text(self._program[0], 80)
        try:
            self._ssh = await Child.spawn(arguments, stdin=stdin, stdout=stdout)
        except FileNotFoundError:
            raise ConnectionFailed(
                f"{program} is not installed: install OpenSSH's client "
                "(openssh-client or openssh-clients)."
            ) from None
        except OSError as error:
            raise ConnectionFailed(f"cannot run {program}: {error.strerror}.") from None
        finally:
            os.close(stdin)
            os.close(stdout)
        os.set_blocking(write_fd, False)
        return Outbox(write_fd)

    async def _wait_for(self, event: asyncio.Event) -> None:
        lost = asyncio.shield(self.lost)
        await first_completed(event.wait(), lost, asyncio.sleep(_START_TIMEOUT))
        if self.lost.done():
            raise ConnectionFailed(self.lost.result())
        if not event.is_set():
            raise ConnectionFailed(f"{self._address} did not respond within {_START_TIMEOUT:g} s.")

    def _start_task(self, work: Callable[[], Awaitable[None]]) -> None:
        self._tasks.append(asyncio.create_task(self._run_until_lost(work)))

    async def _run_until_lost(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run one of the connection's tasks. When any of them ends, the connection is lost."""
        try:
            with suppress(BrokenPipeError, ConnectionResetError):
                await work()
        except DecodeError as error:
            self._mark_lost(invalid_data_message(self._address, error))
            return
        assert self._ssh is not None
        try:
            exit_code = await result_within(self._ssh.wait(), _EXIT_STATUS_TIMEOUT)
        except TimeoutError:
            exit_code = None
        self._mark_lost(explain_ssh(self._program, self._address, exit_code, self._ssh.stderr))

    def _mark_lost(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)

    async def _read(self) -> None:
        """Handle incoming messages until the end of the stream."""
        parser = MessageParser()
        throttle = CpuThrottle()
        data = await self._skip_login_output()
        while data:
            messages = parser.feed(data)
            while self._receive_next(messages, throttle):
                await throttle.pause()
            data = await self._read_chunk()

    async def _skip_login_output(self) -> bytes:
        """Discard what the login shell prints, and return the data from the agent's hello on."""
        output = b""
        while data := await self._read_chunk():
            output += data
            newline = output.find(f'\n["{HELLO}"'.encode())
            if newline >= 0:
                return output[newline + 1 :]
            if len(output) > _MAX_LOGIN_OUTPUT_BYTES:
                raise DecodeError("its login shell prints too much")
        return b""

    async def _read_chunk(self) -> bytes:
        await wait_readable(self._read_fd)
        data = os.read(self._read_fd, _READ_SIZE)
        if data:
            self.heard_at = time.monotonic()
        return data

    def _receive_next(self, messages: Iterator[list[Any]], throttle: CpuThrottle) -> bool:
        """Parse and handle one message. Return False if there is none left."""
        with throttle:
            message = next(messages, None)
            if message is None:
                return False
            self.heard_at = time.monotonic()
            try:
                self._dispatch(message)
            except (TypeError, ValueError, LookupError, AttributeError, ArithmeticError) as error:
                _log.warning("invalid message from the agent", exc_info=True)
                raise DecodeError(str(error)) from error
            return True

    def _dispatch(self, message: list[Any]) -> None:
        match message:
            case ["pong", sent_at, remote_time]:
                now = time.monotonic()
                self.clock.measure(decode_float(sent_at), decode_float(remote_time), now)
                self._got_pong.set()
            case ["result", int() as call_id, value]:
                if (response := self._pending_calls.pop(call_id, None)) is not None:
                    response.set_result(value)
            case ["error", int() as call_id, kind, str() as text]:
                error = AgentCallFailed(Decoder().value(ErrorKind, kind), safe_text(text, 400))
                if (response := self._pending_calls.pop(call_id, None)) is not None:
                    response.set_exception(error)
            case ["hello", dict() as machine]:
                self.cpus = decode_int(machine.get("cpus"))
                self.cpu = decode_str(machine.get("cpu"))
                self._got_hello.set()
            case _:
                self._handle(message)

    async def _watch_liveness(self) -> None:
        """Return when ssh exits, or when the host has been silent for too long."""
        assert self._ssh is not None
        exited = asyncio.create_task(self._ssh.wait())
        try:
            while not exited.done():
                await asyncio.wait((exited,), timeout=1.0)
                silence = time.monotonic() - self.heard_at
                if self._got_hello.is_set() and silence > MAX_SECONDS_OF_SILENCE:
                    limit = MAX_SECONDS_OF_SILENCE
                    self._mark_lost(f"{self._address} has not responded for {limit:g} s.")
                    return
        finally:
            exited.cancel()
        await asyncio.sleep(_DRAIN_SECONDS)

    async def _keep_pinging(self) -> None:
        while True:
            await asyncio.sleep(PING_INTERVAL)
            self._ping()

    def _ping(self) -> None:
        assert self._outbox is not None
        self._outbox.put(["ping", time.monotonic()])


def invalid_data_message(address: Address, error: DecodeError) -> str:
    """Return the message for a host that has violated the protocol."""
    return f"{address} sent invalid data: {safe_text(str(error), 120)}."
