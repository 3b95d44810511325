"""Picks the lines that matter from the output of somebody's own store and its clients."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence

from kvtop.util.user_regex import UserPattern
from kvtop.workload.supervisor.commands import decode_line
from kvtop.workload.supervisor.plan import LAUNCHER
from kvtop.workload.supervisor.protocol import Event, Log, Output

_ERROR_WORDS = re.compile(r"\b(error|fatal|panic|assert\w*|abort\w*|exception)\b", re.IGNORECASE)
_MAX_ERROR_LINES_PER_SECOND = 5
"""Further error lines are dropped, so that a noisy store cannot flood the log pane."""


class ExternalOutput:
    """The `OutputParser` that passes on error messages, and the lines that match a pattern."""

    def __init__(self, patterns: Sequence[str], emit: Callable[[Event], None]) -> None:
        self._patterns = list(map(UserPattern, patterns))
        self._emit = emit
        self._last_lines: dict[str, str] = {}
        self._recent_error_times: list[float] = []

    def started(self, name: str, kind: str) -> None:
        """Do nothing."""

    def ended(self, name: str) -> str:
        """Return the last line of a child that has exited, which may say why."""
        return self._last_lines.pop(name, "")

    def poll(self, now: float) -> None:
        """Do nothing."""

    def output(self, name: str, line: bytes) -> None:
        """Handle a line from a child's standard output."""
        now, text = time.monotonic(), decode_line(line)
        if text:
            self._last_lines[name] = text
        is_client = name.startswith("client")
        if not is_client and any(pattern.search(text) for pattern in self._patterns):
            self._emit(Output(now, name, text))
        elif _ERROR_WORDS.search(text):
            self._emit_error_line(name or LAUNCHER, text, now)

    def log(self, name: str, line: bytes) -> None:
        """Handle a line from a child's standard error, in the same way."""
        self.output(name, line)

    def _emit_error_line(self, source: str, text: str, now: float) -> None:
        self._recent_error_times = [at for at in self._recent_error_times if now - at < 1.0]
        if len(self._recent_error_times) < _MAX_ERROR_LINES_PER_SECOND:
            self._recent_error_times.append(now)
            self._emit(Log(now, source, "error", text))
