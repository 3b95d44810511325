"""Turns what kvtop's own store, its stress clients and etcd write into the supervisor's events."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import Any

from kvtop.workload.etcd.traces import parse_log_line, parse_trace
from kvtop.workload.histogram import Histogram
from kvtop.workload.supervisor.protocol import Error, Event, Log, Serving, Stress, Trace

INTERVAL = 0.5
"""Seconds between two stress events."""
_LEVELS = {"DEBUG": "debug", "INFO": "info", "WARNING": "warning", "ERROR": "error"}


class ChildOutputParser:
    """Of kvtop's store and of etcd; `ExternalStoreLines` has the same methods for other stores."""

    def __init__(self, emit: Callable[[Event], None]) -> None:
        self._emit = emit
        self._clients: set[str] = set()
        """The processes of clients that run."""
        self._parts: list[Mapping[str, Any]] = []
        """What they have reported for the present interval."""
        self._present = self._told = 0
        """The numbers of the present interval and of the last one that was emitted."""
        self._total_operations = 0
        self._total_errors = 0

    def started(self, name: str, kind: str) -> None:
        if kind == "client":
            self._clients.add(name)

    def ended(self, name: str) -> str:
        """Return the child's last words if no event has them: here one always has."""
        self._clients.discard(name)
        return ""

    def poll(self, now: float) -> None:
        """Go on without the clients that are late; call it several times a second."""
        if self._parts and now >= self._parts[0]["time"] + 0.2 * INTERVAL:
            self._emit_sums()

    def output(self, name: str, line: bytes) -> None:
        now = time.monotonic()
        try:
            data = json.loads(line)
            event = data["event"]
            if event == "interval":
                self._add_part(data)
            elif event == "trace":
                rows: dict[str, Any] = {
                    "requests" if name.startswith("client") else "turns": tuple(data["rows"])
                }
                self._emit(Trace(now, name, holds=tuple(data["holds"]), **rows))
            elif event == "serving":
                self._emit(Serving(now, name, int(data["term"])))
            elif event == "failure":
                self._emit(Error(now, f"{name}: {data['text']}"))
        except (ValueError, KeyError, TypeError) as error:
            self._emit(Error(now, f"{name} wrote a bad line: {error}"))

    def log(self, name: str, line: bytes) -> None:
        now = time.monotonic()
        text = line.decode("utf-8", "replace").rstrip()
        level, colon, rest = text.partition(": ")
        logged = parse_log_line(text) if text.startswith("{") else None
        if (request := parse_trace(text)) is not None:
            self._emit(Trace(now, name, timed=(request,)))
        elif logged is not None:
            if logged[0] != "info":
                self._emit(Log(now, name, *logged))
        elif colon and level in _LEVELS:
            self._emit(Log(now, name, _LEVELS[level], rest))
        elif text:
            self._emit(Log(now, name, "error", text))

    def _add_part(self, part: Mapping[str, Any]) -> None:
        Histogram.from_json(part["latency"])  # a bad one is refused here
        number = int((float(part["time"]) + 0.01) / INTERVAL)  # timers may be early
        if number > self._told:  # else the interval was emitted without this process
            self._present = number
            self._parts.append(part)
            if len(self._parts) >= len(self._clients):
                self._emit_sums()

    def _emit_sums(self) -> None:
        parts, self._parts, self._told = self._parts, [], self._present
        latency = Histogram()
        for part in parts:
            latency.merge(Histogram.from_json(part["latency"]))
        names = "operations", "errors", "reads", "writes", "clients"
        sums = {name: sum(int(part[name]) for part in parts) for name in names}
        self._total_operations += sums["operations"]
        self._total_errors += sums["errors"]
        self._emit(
            Stress(
                time=max(float(part["time"]) for part in parts),
                interval=max(float(part["interval"]) for part in parts),
                p50=latency.quantile(0.5),
                p99=latency.quantile(0.99),
                p999=latency.quantile(0.999),
                target_rate=parts[-1].get("target_rate"),
                total_operations=self._total_operations,
                total_errors=self._total_errors,
                **sums,
            )
        )
