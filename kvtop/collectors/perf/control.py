"""Sends commands to a running ``perf record`` through its standard input (``--control``).

perf acknowledges commands only from its main loop, so the first acknowledgment means that it is
recording.

This module also works around a bug in perf 5.9 to 7.2. Once a profiled thread has exited, poll(2)
keeps returning POLLHUP at once, and perf spins. Such a perf is stopped with SIGSTOP between
commands. It is stopped only after it has acknowledged, so a perf that is merely slow is left alone.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec import Struct

from kvtop.linux.procfs import proc_bytes
from kvtop.linux.subprocesses import Child
from kvtop.util.async_tasks import set_within
from kvtop.util.scheduler import STARTUP_SECONDS, seconds_until_tick

_PING_INTERVAL, _LATER_INTERVAL = 0.5, 1.0
"""Seconds between the pings that make perf flush its buffers, early in a run and later on.

On its own, perf waits until a buffer is half full. With --no-buffering it wakes up for every sample
and wakes the whole pipeline, which takes CPU time from the targets on a busy machine.
"""
_FIRST_INTERVAL = 0.05
_INTERVAL_PER_SECOND_OF_AGE = 0.15
"""The first samples get on the screen soon, and tell whether a command is a `ShortRun`."""
_MAX_STOPPED_SECONDS = 0.15
"""A stopped perf does not drain its buffers, so it must be resumed often."""
_MIN_SPIN_CPU_NS, _MIN_SPIN_CPU_SHARE = 5_000_000, 0.1
_MIN_BYTES_PER_CPU_NS = 0.25
"""A perf that does useful work writes more than one byte per four nanoseconds of CPU time."""
_MAX_RATE_OVERSHOOT = 1.5
"""Continuous recording ends when the event rate exceeds the target by this factor."""
_MIN_PAUSE_SECONDS = 0.2
_RECORDING_PING_INTERVAL = 0.2


class _Usage(Struct, frozen=True):
    """The CPU time that a process had used at ``time_ns``, and the bytes it had written."""

    time_ns: int
    cpu_ns: int
    written: int


class Control:
    """Owns the control socket of one ``perf record``, and makes it flush its buffers regularly."""

    def __init__(
        self,
        attached: asyncio.Event | None = None,
        delay: float = 0.0,
        spawned: asyncio.Event | None = None,
    ) -> None:
        """With a ``delay``, a perf that starts disabled is enabled after that many seconds."""
        self.attached = asyncio.Event() if attached is None else attached
        """Set once perf is recording.

        It also follows the children that targets start from then on.
        """
        self.spawned = asyncio.Event() if spawned is None else spawned
        self._delay = delay
        self._perf: Child | None = None
        self._socket, self._perf_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._usage_at_last_ack: _Usage | None = None
        self._stop_when_idle = False
        self._queued_commands: list[str] = []
        self._has_commands = asyncio.Event()
        self._hurried_at = 0.0

    def hurry(self) -> None:
        """Make perf flush now, and then as often as after its start."""
        self._hurried_at = time.monotonic()
        self._has_commands.set()

    def disable(self, *events: str) -> None:
        """Stop recording some events. perf skips unknown names."""
        self._queued_commands += [f"disable {event}" for event in events]
        self._has_commands.set()

    async def spawn(self, args: Sequence[str], stdout: int) -> Child:
        """Start perf with the control socket as its standard input. Raises OSError."""
        try:
            self._perf = await Child.spawn(args, stdin=self._perf_socket.fileno(), stdout=stdout)
            self.spawned.set()
        finally:
            # Close our copy, so that we see end of file when perf exits.
            self._perf_socket.close()
        return self._perf

    def close(self) -> None:
        """Close the control socket."""
        self._socket.close()
        self._perf_socket.close()

    async def run(self) -> None:
        """Send commands until perf exits."""
        try:
            with suppress(ConnectionError):
                await self._execute("ping")
                self.attached.set()
                await self._control_loop()
        finally:
            self._signal(signal.SIGCONT)

    async def _control_loop(self) -> None:
        if self._delay:
            await asyncio.sleep(self._delay)
            await self._execute("enable")
        self._hurried_at = time.monotonic()
        while True:
            interval = self._ping_interval(time.monotonic() - self._hurried_at)
            await set_within(self._has_commands, seconds_until_tick(interval))
            self._has_commands.clear()
            commands, self._queued_commands = self._queued_commands, []
            await self._execute(*commands, "ping")

    def _ping_interval(self, age: float) -> float:
        longest = _PING_INTERVAL if age < STARTUP_SECONDS else _LATER_INTERVAL
        if self._stop_when_idle:
            longest = _MAX_STOPPED_SECONDS
        return min(longest, max(_FIRST_INTERVAL, _INTERVAL_PER_SECOND_OF_AGE * age))

    async def _execute(self, *commands: str) -> None:
        """Send commands and wait for each acknowledgment. Raises ConnectionError if perf exits."""
        self._stop_when_idle = self._stop_when_idle or self._is_spinning()
        if self._stop_when_idle:
            self._signal(signal.SIGCONT)
        for command in commands:
            await self._send_command(command)
        if self._stop_when_idle:
            # perf may acknowledge before it drains its buffers. By the second ack, it has.
            await self._send_command("ping")
            self._signal(signal.SIGSTOP)
        else:
            self._usage_at_last_ack = self._read_usage()

    async def _send_command(self, command: str) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self._socket, f"{command}\n".encode())
        if not await loop.sock_recv(self._socket, 4096):
            raise ConnectionResetError("perf has closed its control socket")

    def _is_spinning(self) -> bool:
        """Return whether perf has used CPU time since the last command without writing much."""
        last, current = self._usage_at_last_ack, self._read_usage()
        if last is None or current is None:
            return False
        cpu_ns, elapsed_ns = current.cpu_ns - last.cpu_ns, current.time_ns - last.time_ns
        if cpu_ns <= max(_MIN_SPIN_CPU_NS, _MIN_SPIN_CPU_SHARE * elapsed_ns):
            return False
        return current.written - last.written < _MIN_BYTES_PER_CPU_NS * cpu_ns

    def _read_usage(self) -> _Usage | None:
        """Return perf's usage, or None if perf has exited or the kernel has no schedstat."""
        assert self._perf is not None
        # Only the main thread matters, because the others write no records.
        schedstat = proc_bytes(f"{self._perf.pid}/schedstat").split()
        if not schedstat:
            return None
        # If the perf binary has file capabilities, only root can read this.
        io = proc_bytes(f"{self._perf.pid}/io").split()
        return _Usage(time.monotonic_ns(), int(schedstat[0]), int(io[3]) if io else 0)

    def _signal(self, number: signal.Signals) -> None:
        if self._perf is not None:
            self._perf.send(number)


class EventCounts(Protocol):
    """Running totals of the events that were received and lost."""

    seen: int
    lost: int


class DutyCycleControl(Control):
    """Bounds the cost of a frequent event by recording only a part of each second.

    The first recording lasts ``shortest`` seconds. If events are rare, perf then records
    continuously. Otherwise it records long enough in each second to get about ``target_rate``
    events.

    ``on`` and ``off`` are the commands that start and pause a recording, and ``begin`` is sent once
    before the first. ``on_pause`` is called with the time in nanoseconds at the end of each
    recording.
    """

    def __init__(
        self,
        counts: EventCounts,
        target_rate: float,
        *,
        shortest: float = 0.1,
        begin: tuple[str, ...] = (),
        on: tuple[str, ...] = ("enable",),
        off: tuple[str, ...] = ("disable",),
        on_pause: Callable[[int], None] | None = None,
    ) -> None:
        super().__init__()
        self.counts = counts
        self.recorded = 0.0
        """The total seconds that perf has recorded."""
        self._target_rate = target_rate
        self._shortest = shortest
        self._begin, self._on, self._off = begin, on, off
        self._on_pause = on_pause

    async def _control_loop(self) -> None:
        await self._execute(*self._begin)
        seconds = self._shortest
        while True:
            rate = await self._record(seconds)
            seconds = max(self._shortest, min(1.0, self._target_rate / max(rate, 1.0)))

    async def _record(self, seconds: float) -> float:
        """Record for a fraction of a second, pause, and return the events per recorded second.

        If ``seconds`` is 1, keep recording until the rate gets too high.
        """
        await self._execute(*self._on)
        while True:
            began_at, seen_before = time.monotonic(), self.counts.seen
            await self._keep_recording(began_at, seconds)
            seen = self.counts.seen - seen_before
            max_seen = _MAX_RATE_OVERSHOOT * self._target_rate * (time.monotonic() - began_at)
            if seconds < 1.0 or seen > max_seen:
                break
        off_at = time.monotonic()
        await self._execute(*self._off)
        ended_at = time.monotonic()
        self.recorded += ended_at - off_at
        if self._on_pause is not None:
            self._on_pause(time.monotonic_ns())
        await asyncio.sleep(max(1.0 - seconds, _MIN_PAUSE_SECONDS))
        # Count the events that were still in perf's buffers.
        await self._execute("ping")
        return (self.counts.seen - seen_before) / (ended_at - began_at)

    async def _keep_recording(self, began_at: float, seconds: float) -> None:
        counted_until = began_at
        while (seconds_left := began_at + seconds - counted_until) > 0:
            await asyncio.sleep(min(_RECORDING_PING_INTERVAL, seconds / 4, seconds_left))
            # Flush the buffers, or perf would wait until they are half full.
            await self._execute("ping")
            now = time.monotonic()
            self.recorded += now - counted_until
            counted_until = now
