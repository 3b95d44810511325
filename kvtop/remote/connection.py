"""One ssh connection to an agent: calls, their answers, and the difference of the clocks."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from kvtop.config.values import Address
from kvtop.linux.subprocesses import Child, big_pipe, wait_readable
from kvtop.recording.codec import DecodeError, Decoder, decode_float
from kvtop.remote.messages import HELLO, MAX_SECONDS_OF_SILENCE, Lines, Outbox
from kvtop.remote.ssh import explain_ssh, make_bundle, ssh_command
from kvtop.util.async_tasks import CpuThrottle, cancel, first_completed, result_within
from kvtop.util.sanitize import safe_text

_log = logging.getLogger("kvtop.remote")
START_WITHIN = 30.0
_MAX_BYTES_OF_LOGIN_SHELL = 1 << 16
_MAX_CLOCK_DRIFT = 100e-6
"""Two quartz clocks differ by no more than this share of the time that passes (see RFC 5905)."""


class ConnectionFailed(Exception):
    """There is no connection, or no more: one sentence with the reason."""


class AgentCallFailed(Exception):
    """What the agent was asked for cannot be done: one sentence.

    ``kind`` is failed, usage, or target where only that is missing.
    """

    def __init__(self, kind: str, sentence: str) -> None:
        super().__init__(sentence)
        self.kind = kind


class AgentConnection:
    """``open`` it, make calls; ``lost`` completes with one sentence; always ``close``.

    ``handle`` gets the messages that are no answers, in the order in which they were sent.
    """

    def __init__(
        self,
        address: Address,
        program: Sequence[str],
        sudo: bool,
        handle: Callable[[list[Any]], None],
    ) -> None:
        self.clock = Clock()
        self.cpus = 1
        self.cpu = ""
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._address = address
        self._program = program
        self._sudo = sudo
        self._handle = handle
        self._child: Child | None = None
        self._outbox: Outbox | None = None
        self._source = -1
        self._fds: list[int] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._hello = asyncio.Event()
        self._got_pong = asyncio.Event()
        self.heard_at = time.monotonic()
        self._call_numbers = count(1)
        self._calls: dict[int, asyncio.Future[Any]] = {}

    async def open(self) -> None:
        """Start the agent by ssh, wait for its hello, then compare the clocks by a few pings."""
        command, head = await asyncio.to_thread(make_bundle)
        args = ssh_command(self._program, self._address, command, self._sudo)
        stdin, sink = big_pipe()
        self._source, stdout = big_pipe()
        self._fds = [sink, self._source]
        try:
            self._child = await Child.spawn(args, stdin=stdin, stdout=stdout)
        except FileNotFoundError:
            raise ConnectionFailed(
                f"{safe_text(self._program[0], 80)} is not installed: install OpenSSH's client "
                "(openssh-client or openssh-clients)."
            ) from None
        except OSError as error:
            raise ConnectionFailed(
                f"{safe_text(self._program[0], 80)} cannot be run: {error.strerror}."
            ) from None
        finally:
            os.close(stdin)
            os.close(stdout)
        os.set_blocking(sink, False)
        self._outbox = Outbox(sink)
        self._outbox.put_bytes(head)
        jobs = self._outbox.run, self._read, self._watch
        self._tasks = [asyncio.create_task(self._guard(job)) for job in jobs]
        await self._wait(self._hello)
        # Before its hello nothing may follow the bundle: the program that unpacks it would read it.
        for _ in range(5):
            self._got_pong.clear()
            self._ping()
            await self._wait(self._got_pong)
        self._tasks.append(asyncio.create_task(self._guard(self._keep_time)))

    async def call(self, method: str, *arguments: object) -> Any:
        if self._outbox is None or self.lost.done():
            raise ConnectionFailed(self.lost.result() if self.lost.done() else "not connected")
        call = next(self._call_numbers)
        answer = self._calls[call] = asyncio.get_running_loop().create_future()
        self._outbox.put(["call", call, method, *arguments])
        await asyncio.wait((answer, self.lost), return_when=asyncio.FIRST_COMPLETED)
        self._calls.pop(call, None)
        if not answer.done():
            raise ConnectionFailed(self.lost.result())
        return answer.result()

    async def close(self) -> None:
        if not self.lost.done():
            self.lost.set_result("the connection was closed.")
        await cancel(*self._tasks)
        self._tasks.clear()
        # The end of its input ends the agent, and that ends ssh.
        while self._fds:
            os.close(self._fds.pop())
        if self._child is not None:
            await self._child.stop()

    async def _wait(self, event: asyncio.Event) -> None:
        lost = asyncio.shield(self.lost)
        await first_completed(event.wait(), lost, asyncio.sleep(START_WITHIN))
        if self.lost.done():
            raise ConnectionFailed(self.lost.result())
        if not event.is_set():
            raise ConnectionFailed(f"{self._address} did not answer within {START_WITHIN:g} s.")

    async def _guard(self, work: Callable[[], Any]) -> None:
        """Run one of the connection's tasks; at its end the connection is lost, with a reason."""
        reason = ""
        try:
            with suppress(BrokenPipeError, ConnectionResetError):
                await work()
        except DecodeError as error:
            reason = f"{self._address} sent what kvtop cannot read: {error}."
        if not reason:
            assert self._child is not None
            try:
                code = await result_within(self._child.wait(), 2.0)
            except TimeoutError:
                code = None
            reason = explain_ssh(self._program, self._address, code, self._child.stderr)
        if not self.lost.done():
            self.lost.set_result(reason)

    async def _read(self) -> None:
        lines: Lines | None = None
        login_output = b""
        throttle = CpuThrottle()
        while True:
            await wait_readable(self._source)
            data = os.read(self._source, 1 << 20)
            if not data:
                return
            self.heard_at = time.monotonic()
            if lines is None:
                login_output += data
                start = login_output.find(f'\n["{HELLO}"'.encode())
                if start < 0:
                    if len(login_output) > _MAX_BYTES_OF_LOGIN_SHELL:
                        raise DecodeError("its login shell prints too much")
                    continue
                lines, data = Lines(), login_output[start + 1 :]
            messages = lines.feed(data)
            while self._receive_next(messages, throttle):
                await throttle.pause()

    def _receive_next(self, messages: Iterator[list[Any]], throttle: CpuThrottle) -> bool:
        """Parse and handle one message. Return False if there is none left."""
        with throttle:
            message = next(messages, None)
            if message is None:
                return False
            self.heard_at = time.monotonic()
            self._receive(message)
            return True

    def _receive(self, message: list[Any]) -> None:
        try:
            match message:
                case ["pong", sent_at, remote_time]:
                    self.clock.measure(
                        decode_float(sent_at), decode_float(remote_time), time.monotonic()
                    )
                    self._got_pong.set()
                case ["result", int() as call, value]:
                    self._complete_call(call, value)
                case ["error", int() as call, str() as kind, str() as sentence]:
                    self._complete_call(call, AgentCallFailed(kind, safe_text(sentence, 400)))
                case ["hello", dict() as facts]:
                    decode = Decoder().value
                    self.cpus = decode(int, facts.get("cpus"))
                    self.cpu = decode(str, facts.get("cpu"))
                    self._hello.set()
                case _:
                    self._handle(message)
        except (TypeError, ValueError, LookupError, AttributeError, ArithmeticError) as error:
            _log.warning("what came cannot be read", exc_info=True)
            raise DecodeError(safe_text(str(error), 120)) from error

    def _complete_call(self, call: int, value: Any) -> None:
        answer = self._calls.pop(call, None)
        if answer is None or answer.done():
            return
        if isinstance(value, Exception):
            answer.set_exception(value)
        else:
            answer.set_result(value)

    async def _watch(self) -> None:
        """Return when ssh ends, or the host has been silent for too long."""
        assert self._child is not None
        ended = asyncio.create_task(self._child.wait())
        try:
            while not ended.done():
                await asyncio.wait((ended,), timeout=1.0)
                if (
                    self._hello.is_set()
                    and time.monotonic() - self.heard_at > MAX_SECONDS_OF_SILENCE
                ):
                    if not self.lost.done():
                        self.lost.set_result(
                            f"{self._address} has not answered for {MAX_SECONDS_OF_SILENCE:g} s."
                        )
                    return
        finally:
            ended.cancel()
        # Its last messages are read before anybody learns that it ended.
        await asyncio.sleep(0.2)

    async def _keep_time(self) -> None:
        while True:
            await asyncio.sleep(2.0)
            self._ping()

    def _ping(self) -> None:
        assert self._outbox is not None
        self._outbox.put(["ping", time.monotonic()])


class Clock:
    """``offset`` is our clock minus the host's, in seconds, wrong by at most ``error``.

    Each answered ping gives an interval in which the true difference lies.
    """

    def __init__(self) -> None:
        self.offset = 0.0
        self._low = float("-inf")
        self._high = float("inf")
        self._measured_at = 0.0

    @property
    def error(self) -> float:
        return max(self._high - self.offset, self.offset - self._low)

    def measure(self, sent_at: float, remote_time: float, heard_at: float) -> None:
        """Narrow the interval by a ping: sent and heard by our clock, answered by the host's."""
        low, high = sent_at - remote_time, heard_at - remote_time
        # The clocks have drifted since, so the interval known before is a little wider now.
        max_drift = _MAX_CLOCK_DRIFT * max(0.0, heard_at - self._measured_at)
        self._measured_at = heard_at
        is_first = self._high == float("inf")
        self._low, self._high = max(low, self._low - max_drift), min(high, self._high + max_drift)
        if self._low > self._high:
            # A machine was suspended, which stops its clock: what was known is void.
            self._low, self._high, is_first = low, high, True
        if is_first:
            self.offset = (self._low + self._high) / 2
        # Later it changes only as far as it must, so that times do not jump.
        self.offset = min(max(self.offset, self._low), self._high)

    def local(self, remote_time: float) -> float:
        return remote_time + self.offset

    def remote(self, local_time: float) -> float:
        return local_time - self.offset
