"""Sends commands to a running ``perf record`` through its standard input (``--control``).

perf answers from its main loop alone: the first answer says that it records.

Once a thread that it is attached to has ended, poll(2) returns at once and for ever (POLLHUP), and
perf 5.9 to 7.2 does nothing but ask again. Such a perf is halted between its orders. It is never
halted before it has answered, so a slow one is left alone.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from kvtop.linux.procfs import proc_bytes
from kvtop.linux.subprocesses import Child
from kvtop.util.async_tasks import aligned_delay, poll_delay

_PING_INTERVAL, _LATER_INTERVAL = 0.5, 1.0
"""Seconds between two orders to pass on what the buffers hold, at first and later.

perf would wait until one is half full, or (--no-buffering) wake up for every sample, and with it
all processes that read its output: on a busy machine this takes CPU time from the targets.
"""
_FIRST_INTERVAL, _FIRST_SECONDS = 0.05, 2.0


class _Usage(NamedTuple):
    """What a process had used at a time, and the bytes that it had written."""

    time_ns: int
    cpu_ns: int
    written: int


class Control:
    """The other end of perf record's standard input; ``run`` has it pass on what it has."""

    def __init__(
        self,
        attached: asyncio.Event | None = None,
        delay: float = 0.0,
        spawned: asyncio.Event | None = None,
    ) -> None:
        """A perf that is off at first is switched on ``delay`` seconds after it has begun."""
        self.attached = asyncio.Event() if attached is None else attached
        """Set once perf records: what its targets start from then on is followed too."""
        self.spawned = asyncio.Event() if spawned is None else spawned
        self._delay = delay
        self._perf: Child | None = None
        self._socket, self._perf_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._usage_at_last_answer: _Usage | None = None
        self._spins = False

    async def spawn(self, args: Sequence[str], stdout: int) -> Child:
        try:
            self._perf = await Child.spawn(args, stdin=self._perf_socket.fileno(), stdout=stdout)
            self.spawned.set()
        finally:
            # So that its end shows here.
            self._perf_socket.close()
        return self._perf

    def close(self) -> None:
        self._socket.close()
        self._perf_socket.close()

    async def run(self) -> None:
        try:
            with suppress(ConnectionError):
                await self._order("ping")
                self.attached.set()
                await self._give_orders()
        finally:
            self._send(signal.SIGCONT)

    async def _give_orders(self) -> None:
        if self._delay:
            await asyncio.sleep(self._delay)
            await self._order("enable")
        began_at = time.monotonic()
        while True:
            is_new = time.monotonic() - began_at < _FIRST_SECONDS
            interval = _FIRST_INTERVAL if is_new else _PING_INTERVAL
            await asyncio.sleep(
                aligned_delay(min(interval, 0.15))
                if self._spins
                else poll_delay(began_at, interval, _LATER_INTERVAL)
            )
            await self._order("ping")

    async def _order(self, *commands: str) -> None:
        """Give perf commands, and wait until it has obeyed each; ConnectionError if perf ends."""
        self._spins = self._spins or self._is_spinning()
        if self._spins:
            self._send(signal.SIGCONT)
        for command in commands:
            await self._send_command(command)
        if self._spins:
            # It may have answered without a look at its buffers; before this answer it has looked.
            await self._send_command("ping")
            self._send(signal.SIGSTOP)
        else:
            self._usage_at_last_answer = self._read_usage()

    async def _send_command(self, command: str) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self._socket, f"{command}\n".encode())
        if not await loop.sock_recv(self._socket, 4096):
            raise ConnectionResetError("perf has closed its control socket")

    def _is_spinning(self) -> bool:
        """Whether perf has computed since its last answer without writing much."""
        last, current = self._usage_at_last_answer, self._read_usage()
        if last is None or current is None:
            return False
        ran_ns = current.cpu_ns - last.cpu_ns
        if ran_ns <= max(5_000_000, 0.1 * (current.time_ns - last.time_ns)):
            return False
        # A perf that has something to do writes more than a byte in four nanoseconds.
        return current.written - last.written < 0.25 * ran_ns

    def _read_usage(self) -> _Usage | None:
        """Return None if the kernel does not say, or perf has ended."""
        assert self._perf is not None
        # Of its first thread: the others pass nothing on.
        ran = proc_bytes(f"{self._perf.pid}/schedstat").split()
        if not ran:
            return None
        # Only root may know of a perf that has capabilities of its own.
        io = proc_bytes(f"{self._perf.pid}/io").split()
        return _Usage(time.monotonic_ns(), int(ran[0]), int(io[3]) if io else 0)

    def _send(self, number: signal.Signals) -> None:
        if self._perf is not None:
            self._perf.send(number)


class EventCounts(Protocol):
    """How many events came so far, and how many were lost."""

    seen: int
    lost: int


class DutyCycleControl(Control):
    """Switches perf record on and off, so that it never records too much.

    It begins with a short time. Then it records without a pause if there are few events; if there
    are many, it records the part of each second that brings about ``wanted`` of them.

    ``on`` and ``off`` are the commands that begin and end a recording; ``begin`` are those before
    the first. ``stopped`` is called with the time (ns) at the end of each.
    """

    def __init__(
        self,
        counts: EventCounts,
        wanted: float,
        *,
        shortest: float = 0.1,
        begin: tuple[str, ...] = (),
        on: tuple[str, ...] = ("enable",),
        off: tuple[str, ...] = ("disable",),
        stopped: Callable[[int], None] | None = None,
    ) -> None:
        super().__init__()
        self.counts = counts
        self.recorded = 0.0
        """Seconds."""
        self._wanted = wanted
        self._shortest = shortest
        self._begin, self._on, self._off = begin, on, off
        self._stopped = stopped

    async def _give_orders(self) -> None:
        await self._order(*self._begin)
        seconds = self._shortest
        while True:
            rate = await self._record(seconds)
            seconds = max(self._shortest, min(1.0, self._wanted / max(rate, 1.0)))

    async def _record(self, seconds: float) -> float:
        """Record for this part of a second, then pause; return how many events a second came.

        Without a pause, it records until there are too many.
        """
        await self._order(*self._on)
        while True:
            began_at, seen_before = time.monotonic(), self.counts.seen
            await self._keep_recording(began_at, seconds)
            seen = self.counts.seen - seen_before
            if seconds < 1.0 or seen > 1.5 * self._wanted * (time.monotonic() - began_at):
                break
        off_at = time.monotonic()
        await self._order(*self._off)
        ended_at = time.monotonic()
        self.recorded += ended_at - off_at
        if self._stopped is not None:
            self._stopped(time.monotonic_ns())
        await asyncio.sleep(max(1.0 - seconds, 0.2))
        # What perf still had counts, too.
        await self._order("ping")
        return (self.counts.seen - seen_before) / (ended_at - began_at)

    async def _keep_recording(self, began_at: float, seconds: float) -> None:
        counted_until = began_at
        while (seconds_left := began_at + seconds - counted_until) > 0:
            await asyncio.sleep(min(0.2, seconds / 4, seconds_left))
            # perf record passes on what it has: it would wait until its buffer is half full.
            await self._order("ping")
            now = time.monotonic()
            self.recorded += now - counted_until
            counted_until = now
