"""Parses etcd's log, including the traces that it writes for requests slower than 100 ms.

A trace looks like this:

    {"msg": "trace[57] range", "end": "2026-12-19T22:13:04.411Z", "duration": "162.5ms",
     "steps": ["trace[57] 'range keys from bolt db'  (duration: 130.5ms)"]}

With ``--log-format console``, a line has tab-separated columns instead. The last two are the
message and a JSON object with the other fields.
"""

from __future__ import annotations

import json
import re
import time
from datetime import datetime
from typing import Any, NamedTuple

_TRACE_MARKER = "trace["
_TRACE_MESSAGE = re.compile(r"trace\[\d+\] (?P<name>.+)")
_TRACE_STEP = re.compile(r"trace\[\d+\] '(?P<name>.*)' .*\(duration: (?P<duration>[^)]+)\)")
_SHARED_READ_LOOP = "linearizableReadLoop"
"""This trace is not a request, but a step that all concurrent reads wait for."""
_DURATION_PART = re.compile(r"([\d.]+)(h|ms|µs|us|ns|m|s)")
_UNIT_SECONDS = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "µs": 1e-6, "us": 1e-6, "ns": 1e-9}
_LOG_LEVELS = {
    "debug": "debug",
    "info": "info",
    "warn": "warning",
    "error": "error",
    "dpanic": "error",
    "panic": "error",
    "fatal": "error",
}
"""kvtop's name for each level of zap, the logging library of etcd."""
_HIDDEN_FIELDS = ("level", "ts", "caller", "msg", "stacktrace")


class LoggedRequest(NamedTuple):
    """A slow request. Times are seconds on CLOCK_MONOTONIC."""

    name: str
    began: float
    ended: float
    steps: tuple[tuple[str, float, float], ...]
    """The name, start and end of each step. etcd omits short steps, so the times can be early."""


def parse_trace(line: str) -> LoggedRequest | None:
    """Parse a log line as a request trace. Return None for any other line."""
    if _TRACE_MARKER not in line:
        return None
    try:
        message, fields = _split_line(line)
        match = _TRACE_MESSAGE.fullmatch(message)
        if match is None or match["name"] == _SHARED_READ_LOOP:
            return None
        ended = datetime.fromisoformat(fields["end"]).timestamp() - time.time() + time.monotonic()
        began = ended - _parse_duration(fields["duration"])
        steps = _parse_steps(fields["steps"] or [], began, ended)
    except (ValueError, KeyError, TypeError, RecursionError, OverflowError):
        return None
    return LoggedRequest(match["name"], began, ended, steps)


def parse_log_line(line: str) -> tuple[str, str] | None:
    """Return the level and the text of a JSON log line, or None for any other line.

    The text is the message, followed by its fields as ``name=value``.
    """
    try:
        record = json.loads(line)
        level, message = _LOG_LEVELS[record["level"]], str(record["msg"])
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    fields = (f"{name}={value}" for name, value in record.items() if name not in _HIDDEN_FIELDS)
    return level, " ".join((message, *fields))


def _split_line(line: str) -> tuple[str, dict[str, Any]]:
    """Return the message and the fields of a line in either log format."""
    if line.startswith("{"):
        record = json.loads(line)
        return record["msg"], record
    *_, message, fields = line.split("\t")
    return message, json.loads(fields)


def _parse_steps(
    descriptions: list[str], began: float, ended: float
) -> tuple[tuple[str, float, float], ...]:
    """Lay the steps out back to back from ``began``, since etcd logs only their durations."""
    steps = []
    step_began = began
    for description in descriptions:
        if match := _TRACE_STEP.fullmatch(description):
            step_ended = min(step_began + _parse_duration(match["duration"]), ended)
            steps.append((match["name"], step_began, step_ended))
            step_began = step_ended
    return tuple(steps)


def _parse_duration(text: str) -> float:
    """Convert a Go duration, such as 1m2.5s or 109.8ms, to seconds."""
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _DURATION_PART.findall(text))
