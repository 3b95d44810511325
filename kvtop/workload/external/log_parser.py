"""Turns the output of an external store and its clients into supervisor events."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

from kvtop.workload.external.monitor import ExternalStore, RoleTracker, decode_line
from kvtop.workload.supervisor.child_output import INTERVAL
from kvtop.workload.supervisor.plan import LAUNCHER
from kvtop.workload.supervisor.protocol import Event, Log, Serving, Stress

_ERROR_WORDS = re.compile(r"\b(error|fatal|panic|assert\w*|abort\w*|exception)\b", re.IGNORECASE)
_MAX_ERROR_LINES_PER_SECOND = 5
"""Further error lines are dropped, so that a noisy store cannot flood the log pane."""


class ExternalStoreLines:
    """Handles the output of an external store, with the same interface as `ChildOutputParser`."""

    def __init__(
        self, store: ExternalStore, directory: Path, emit: Callable[[Event], None]
    ) -> None:
        self._emit = emit
        self._roles = RoleTracker(store, directory)
        self._running: set[str] = set()
        self._last_lines: dict[str, str] = {}
        self._recent_error_times: list[float] = []
        self._reported_leader: tuple[str, int | None] | None = None
        """The name and the term in the last `Serving` event."""
        self._last_commit_sample: tuple[float, int] | None = None
        """The time and the commit index at the start of the current interval."""
        self._total_commits = 0

    def started(self, name: str, kind: str) -> None:
        """Record that a child process has started."""
        self._running.add(name)
        if kind == "node":
            self._roles.started(name)

    def ended(self, name: str) -> str:
        """Record that a child has exited, and return its last line, which may say why."""
        self._running.discard(name)
        self._roles.ended(name)
        if not self._running:
            self._reported_leader = None
            self._last_commit_sample = None
        return self._last_lines.pop(name, "")

    def poll(self, now: float) -> None:
        """Read the log files and status pages, then emit the nodes' status and the throughput."""
        for name, text in self._roles.lines():
            self._handle_line(name, text, now)
        self._emit_statuses(now)
        self._emit_throughput(now)

    def output(self, name: str, line: bytes) -> None:
        """Handle a line from a child's standard output."""
        text = decode_line(line)
        if text:
            self._last_lines[name] = text
        self._handle_line(name, text, time.monotonic())

    def log(self, name: str, line: bytes) -> None:
        """Handle a line from a child's standard error, in the same way."""
        self.output(name, line)

    def _handle_line(self, source: str, text: str, now: float) -> None:
        changed_node = "" if _is_client(source) else self._roles.read(source, text)
        if changed_node:
            self._emit_statuses(now)
            self._emit(Log(now, changed_node, "info", text))
        elif _ERROR_WORDS.search(text):
            self._emit_error_line(source or LAUNCHER, text, now)

    def _emit_error_line(self, source: str, text: str, now: float) -> None:
        self._recent_error_times = [at for at in self._recent_error_times if now - at < 1.0]
        if len(self._recent_error_times) < _MAX_ERROR_LINES_PER_SECOND:
            self._recent_error_times.append(now)
            self._emit(Log(now, source, "error", text))

    def _emit_statuses(self, now: float) -> None:
        for status in self._roles.statuses(now):
            if status.name not in self._running:
                continue
            self._emit(status)
            if status.role == "leader" and self._reported_leader != (status.name, status.term):
                self._reported_leader = (status.name, status.term)
                self._emit(Serving(now, status.name, status.term or 0))

    def _emit_throughput(self, now: float) -> None:
        """Report commits as operations. Few stores count operations, but all have this index."""
        if self._last_commit_sample is None:
            if self._roles.commit is not None:
                self._last_commit_sample = (now, self._roles.commit)
            return
        interval_start, previous_commit = self._last_commit_sample
        if now - interval_start < INTERVAL:
            return
        # The index appears to fall when the node that is furthest ahead goes down.
        commit = max(self._roles.commit or 0, previous_commit)
        self._last_commit_sample = (now, commit)
        operations = commit - previous_commit
        self._total_commits += operations
        self._emit(
            Stress(
                time=now,
                interval=now - interval_start,
                operations=operations,
                errors=0,
                reads=0,
                writes=operations,
                clients=len([name for name in self._running if _is_client(name)]),
                total_operations=self._total_commits,
                total_errors=0,
            )
        )


def _is_client(name: str) -> bool:
    return name.startswith("client")
