"""Turns what somebody's own store writes into events. The store's file says what a line means."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

from kvtop.workload.external.monitor import ExternalStore, RoleTracker, read_text
from kvtop.workload.supervisor.child_output import INTERVAL
from kvtop.workload.supervisor.plan import LAUNCHER
from kvtop.workload.supervisor.protocol import Error, Event, Log, Serving, Stress

_ALARMING = re.compile(r"\b(error|fatal|panic|assert\w*|abort\w*|exception)\b", re.IGNORECASE)
_MAX_ALARMS_A_SECOND = 5


class ExternalStoreLines:
    """The supervisor uses it instead of `ChildOutputParser`, and calls the same methods."""

    def __init__(
        self, store: ExternalStore, directory: Path, emit: Callable[[Event], None]
    ) -> None:
        self._emit = emit
        self._roles = RoleTracker(store, directory)
        self._running: set[str] = set()
        self._last_lines: dict[str, str] = {}
        self._alarm_times: list[float] = []
        self._serving: tuple[str, int | None] = "", None
        """The last leader that was reported, and its term."""
        self._last_count: tuple[float, int] | None = None
        """When the commit index was read last, and what it was."""
        self._total_commits = 0

    def started(self, name: str, kind: str) -> None:
        self._running.add(name)
        if kind == "node":
            self._roles.started(name)

    def ended(self, name: str) -> str:
        self._running.discard(name)
        self._roles.ended(name)
        if not self._running:
            self._serving, self._last_count = ("", None), None
        return self._last_lines.pop(name, "")

    def poll(self, now: float) -> None:
        for name, text in self._roles.lines():
            self._read_line(name, text, now)
        self._report_roles(now)
        self._count_commits(now)

    def output(self, name: str, line: bytes) -> None:
        text = read_text(line)
        if text:
            self._last_lines[name] = text
        self._read_line(name, text, time.monotonic())

    log = output

    def _read_line(self, source: str, text: str, now: float) -> None:
        changed_node = "" if source.startswith("client") else self._roles.read(source, text)
        if self._roles.problem:
            self._emit(Error(now, self._roles.problem))
            self._roles.problem = ""
        if changed_node:
            self._report_roles(now)
            self._emit(Log(now, changed_node, "info", text))
        elif _ALARMING.search(text):
            self._alarm_times = [alarm for alarm in self._alarm_times if now - alarm < 1.0]
            if len(self._alarm_times) < _MAX_ALARMS_A_SECOND:
                self._alarm_times.append(now)
                self._emit(Log(now, source or LAUNCHER, "error", text))

    def _report_roles(self, now: float) -> None:
        for status in self._roles.statuses(now):
            if status.name in self._running:
                self._emit(status)
                if status.role == "leader" and self._serving != (status.name, status.term):
                    self._serving = status.name, status.term
                    self._emit(Serving(now, status.name, status.term or 0))

    def _count_commits(self, now: float) -> None:
        """Report commits as operations: every store has a commit index, and few count more."""
        commit = self._roles.commit
        if self._last_count is not None:
            began, last_commit = self._last_count
            if now - began < INTERVAL:
                return
            commit = max(commit or 0, last_commit)  # the node with the highest may be down
            operations = commit - last_commit
            self._total_commits += operations
            self._emit(
                Stress(
                    time=now,
                    interval=now - began,
                    operations=operations,
                    errors=0,
                    reads=0,
                    writes=operations,
                    clients=sum(name.startswith("client") for name in self._running),
                    total_operations=self._total_commits,
                    total_errors=0,
                )
            )
        self._last_count = None if commit is None else (now, commit)
