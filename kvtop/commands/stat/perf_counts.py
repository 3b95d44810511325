"""Counts the events of running processes with one ``perf stat``."""

from __future__ import annotations

import select
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from kvtop.collectors.perf.errors import (
    NO_EVENT,
    PROBE_SECONDS,
    FailureKind,
    PerfFailure,
    explain,
    perf_missing,
)
from kvtop.collectors.perf.stat_output import parse_totals, stat_command
from kvtop.commands.stat.model import Count
from kvtop.linux.procfs import EVERY_PID
from kvtop.linux.subprocesses import child_options

_NO_ANSWER = PerfFailure(f"perf did not answer within {PROBE_SECONDS:g} s.")


class PerfError(Exception):
    """perf does not count."""

    def __init__(self, failure: PerfFailure) -> None:
        super().__init__(failure.message)
        self.failure = failure


class PerfCounter:
    """A ``perf stat`` that is attached, and counts from `start` to `stop`."""

    def __init__(self, events: Sequence[str], pids: Sequence[int]) -> None:
        """Start perf, and wait until it has opened its events. Raises PerfError."""
        self._is_system_wide = EVERY_PID in pids
        # "-D -1" leaves the events disabled. perf reads commands from its standard input.
        args = stat_command([*events, f"{NO_EVENT}:u"], pids)
        args += ["-D", "-1", "--control", "fd:0,1"]
        pipe = subprocess.PIPE
        try:
            self._perf = subprocess.Popen(
                args, 0, stdin=pipe, stdout=pipe, stderr=pipe, **child_options(args, graceful=True)
            )
        # A directory in PATH that this user cannot search turns ENOENT into EACCES.
        except FileNotFoundError, PermissionError:
            raise PerfError(PerfFailure(perf_missing(), FailureKind.NOT_INSTALLED)) from None
        try:
            self._tell("ping")
        except BaseException:
            self.__exit__()
            raise

    def start(self) -> None:
        """Start counting. Raises PerfError."""
        self._tell("enable")

    def stop(self) -> dict[str, Count]:
        """Stop counting, and return the counts by event name. Raises PerfError."""
        self._perf.send_signal(signal.SIGINT)
        output, errors = self._read_to_end()
        if not (readings := parse_totals(output, self._is_system_wide)):
            raise self._error(errors)
        return {
            reading.event: Count(reading.value, reading.unit, reading.supported, reading.running)
            for reading in readings
        }

    def _tell(self, command: str) -> None:
        """Send a control command, and wait for perf to acknowledge it."""
        assert self._perf.stdin is not None and self._perf.stdout is not None
        with suppress(BrokenPipeError):
            self._perf.stdin.write(f"{command}\n".encode())
        if not select.select([self._perf.stdout], [], [], PROBE_SECONDS)[0]:
            raise PerfError(_NO_ANSWER)
        answer = self._perf.stdout.read(select.PIPE_BUF)
        if not answer.startswith(b"ack"):
            output, errors = self._read_to_end()
            raise self._error(errors + answer + output)

    def _read_to_end(self) -> tuple[bytes, bytes]:
        try:
            return self._perf.communicate(timeout=PROBE_SECONDS)
        except subprocess.TimeoutExpired:
            raise PerfError(_NO_ANSWER) from None

    def _error(self, output: bytes) -> PerfError:
        return PerfError(explain(output.decode(errors="replace"), self._perf.returncode))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        with self._perf:
            self._perf.kill()
