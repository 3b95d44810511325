"""Runs kvtop on a pseudo-terminal, for the benchmarks that measure its screen."""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import struct
import sys
import termios
import time
from collections.abc import Iterable
from contextlib import suppress
from fcntl import ioctl

import psutil
import pyte

COLUMNS, ROWS = 120, 40
FIRST_SAMPLES = "[1-9][0-9.,]*k? samples|% +━"
"""The sample count of the perf top pane or, if the pane lists waits, one of its rows."""
_STOP_SECONDS = 20.0
_CONTROL_SEQUENCE = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*|.)|[\x00-\x1f]")


def total_cpu_seconds(processes: Iterable[psutil.Process]) -> float:
    """Return the user and system time that the processes have used so far."""
    all_times = (process.cpu_times() for process in processes)
    return sum(times.user + times.system for times in all_times)


class KvtopTerminal:
    """A running kvtop and its raw output. As a context manager, it stops kvtop on exit."""

    def __init__(self, options: list[str], checkout: str = ".") -> None:
        self.started_at = time.monotonic()
        self._output = bytearray()
        """Kept raw, because emulating a terminal in Python would take CPU time from kvtop."""
        pid, self._fd = pty.fork()
        if pid == 0:
            os.chdir(checkout)
            for name in ("COLUMNS", "LINES"):
                os.environ.pop(name, None)
            os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor"}
            os.execv(sys.executable, [sys.executable, "-m", "kvtop", *options])
        ioctl(self._fd, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))
        self.process = psutil.Process(pid)

    def __enter__(self) -> KvtopTerminal:
        return self

    def __exit__(self, *exception: object) -> None:
        self.process.send_signal(signal.SIGTERM)
        with suppress(OSError):  # Reading fails once kvtop has exited.
            self.read(_STOP_SECONDS)
        os.close(self._fd)
        os.waitpid(self.process.pid, 0)

    def read(self, seconds: float) -> None:
        """Consume kvtop's output for the given time, so that it never blocks on the terminal."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._read_once(remaining)

    def wait_for(self, pattern: str) -> float:
        """Wait until the pattern has been drawn, and return the seconds since kvtop started."""
        self._wait(pattern, offset=0)
        return time.monotonic() - self.started_at

    def press(self, key: bytes, pattern: str) -> float:
        """Press a key, and return the seconds until the pattern is drawn in response."""
        offset, pressed_at = len(self._output), time.monotonic()
        os.write(self._fd, key)
        self._wait(pattern, offset)
        return time.monotonic() - pressed_at

    def screen(self) -> list[str]:
        """Return the current lines of the screen."""
        screen = pyte.Screen(COLUMNS, ROWS)
        pyte.ByteStream(screen).feed(bytes(self._output))
        return list(screen.display)

    def perf_processes(self) -> list[psutil.Process]:
        return [child for child in self.process.children() if child.name() in ("perf", "stdbuf")]

    def _read_once(self, timeout: float) -> None:
        readable, _, _ = select.select([self._fd], [], [], timeout)
        if readable:
            self._output += os.read(self._fd, 1 << 16)

    def _wait(self, pattern: str, offset: int, timeout: float = 60.0) -> None:
        deadline = time.monotonic() + timeout
        while not re.search(pattern.encode(), _CONTROL_SEQUENCE.sub(b"", self._output[offset:])):
            if time.monotonic() > deadline:
                raise SystemExit(f"{pattern!r} did not appear:\n" + "\n".join(self.screen()))
            self._read_once(0.1)
