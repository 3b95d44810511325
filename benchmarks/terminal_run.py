"""Runs kvtop on a pseudo-terminal, for the benchmarks of its screen."""

from __future__ import annotations

import compileall
import os
import pty
import re
import select
import signal
import struct
import sys
import termios
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from fcntl import ioctl
from pathlib import Path
from typing import NamedTuple, Self

import psutil
import pyte

COLUMNS, ROWS = 120, 40
SAMPLES_SHOWN = r"[1-9][0-9.,]*k? samples|of (active|non-idle) time"
"""Matches perf top's footer once the pane has data, also in earlier versions of kvtop.

If the target mostly waits, the pane switches to its list of waits, which has no sample count.
"""
_CONTROL_SEQUENCE = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*|.)|[\x00-\x1f]")
_SECONDS_TO_EXIT = 10.0
_SECONDS_BETWEEN_SCREENS = 0.1


class CpuSeconds(NamedTuple):
    """The CPU time that kvtop and its helper processes have used, without the targets'."""

    kvtop: float
    perf: float
    helpers: float
    """The runtime sampler, the gateway, and every child that has exited."""


class TerminalRun:
    """A running kvtop. Its output is only stored: emulating a terminal would compete for the CPU.

    Args:
        options: kvtop's command line.
        checkout: The source tree to run, with its own ``.venv`` if it has one.
    """

    def __init__(self, options: Sequence[str], checkout: str = ".") -> None:
        compileall.compile_dir(Path(checkout) / "kvtop", quiet=1)  # as an installation does
        own_python = Path(checkout).absolute() / ".venv" / "bin" / "python"
        python = str(own_python) if own_python.exists() else sys.executable
        self._output = bytearray()
        self._screen = pyte.Screen(COLUMNS, ROWS)
        self._emulator = pyte.ByteStream(self._screen)
        self._emulated_bytes = 0
        self._started = time.monotonic()
        self.pid, self._terminal = pty.fork()
        if self.pid == 0:
            os.chdir(checkout)
            for name in ("COLUMNS", "LINES"):
                os.environ.pop(name, None)
            os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor"}
            os.execv(python, [python, "-m", "kvtop", *options])
        ioctl(self._terminal, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        os.kill(self.pid, signal.SIGTERM)
        with suppress(OSError):  # Reading fails once kvtop has closed the terminal.
            self.read(_SECONDS_TO_EXIT)
        os.waitpid(self.pid, 0)
        os.close(self._terminal)

    @property
    def age(self) -> float:
        """The seconds since kvtop was started."""
        return time.monotonic() - self._started

    def read(self, seconds: float) -> None:
        """Read kvtop's output for a while. kvtop blocks if nobody does."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._read_once(remaining)

    def _read_once(self, timeout: float) -> None:
        if select.select([self._terminal], [], [], timeout)[0]:
            self._output += os.read(self._terminal, 1 << 16)

    def wait_for(self, pattern: str, since: int = 0, timeout: float = 60.0) -> float:
        """Return kvtop's age when its output from byte ``since`` on matches a pattern."""
        deadline = time.monotonic() + timeout
        while not re.search(pattern.encode(), _CONTROL_SEQUENCE.sub(b"", self._output[since:])):
            if time.monotonic() > deadline:
                raise SystemExit(f"{pattern!r} did not appear:\n" + "\n".join(self.screen()))
            self._read_once(0.1)
        return self.age

    def wait_for_screen(self, is_ready: Callable[[list[str]], bool], timeout: float = 60) -> float:
        """Return kvtop's age when its screen is ready. It costs more CPU than `wait_for`."""
        deadline, age = self.age + timeout, self.age
        while not is_ready(screen := self.screen()):
            if age > deadline:
                raise SystemExit(f"{is_ready.__name__} stayed false:\n" + "\n".join(screen))
            self.read(_SECONDS_BETWEEN_SCREENS)
            age = self.age
        return age

    def press(self, key: bytes, response: str) -> float:
        """Press a key, and return the seconds until the output matches ``response``."""
        pressed_at, since = self.age, len(self._output)
        os.write(self._terminal, key)
        return self.wait_for(response, since) - pressed_at

    def screen(self) -> list[str]:
        """Return the lines that a terminal would show now."""
        self._emulator.feed(bytes(self._output[self._emulated_bytes :]))
        self._emulated_bytes = len(self._output)
        return list(self._screen.display)

    def cpu_seconds(self) -> CpuSeconds:
        """Return the CPU time used so far."""
        process = psutil.Process(self.pid)
        times = process.cpu_times()
        perf, helpers = 0.0, times.children_user + times.children_system
        for child in process.children():
            with suppress(psutil.Error):
                if child.name() in ("perf", "stdbuf"):
                    perf += sum(child.cpu_times()[:2])
                elif "kvtop.workload" not in " ".join(child.cmdline()):
                    helpers += sum(child.cpu_times()[:4])
        return CpuSeconds(times.user + times.system, perf, helpers)

    def resident_bytes(self) -> int:
        """Return the RSS of kvtop's own process."""
        return int(psutil.Process(self.pid).memory_info().rss)


def cpu_usage_text(before: CpuSeconds, after: CpuSeconds, seconds: float) -> str:
    """Format the CPU usage between two readings, in percent of one core."""
    shares = [(end - start) / seconds for start, end in zip(before, after, strict=True)]
    named = zip((*CpuSeconds._fields, "total"), (*shares, sum(shares)), strict=True)
    return "   ".join(f"{name} {share:6.2%}" for name, share in named)
