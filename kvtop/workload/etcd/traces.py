"""Reads etcd's log, which has requests that took over 100 ms, with their steps:

    {"msg": "trace[57] range", "end": "2026-12-19T22:13:04.411Z", "duration": "162.5ms",
     "steps": ["trace[57] 'range keys from bolt db'  (duration: 130.5ms)"]}

With ``--log-format console`` a line is text, separated by tabs, and ends with these fields.
"""

from __future__ import annotations

import json
import re
import time
from datetime import datetime
from typing import NamedTuple

MARK = "trace["
_MESSAGE = re.compile(r"trace\[\d+\] (.+)")
_STEP = re.compile(r"trace\[\d+\] '(.*)' .*\(duration: ([^)]+)\)")
_DURATION = re.compile(r"([\d.]+)(h|ms|µs|us|ns|m|s)")
_UNITS = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 1e-3, "µs": 1e-6, "us": 1e-6, "ns": 1e-9}
_LEVELS = {"debug": "debug", "info": "info", "warn": "warning"}
_LEVELS |= dict.fromkeys(("error", "dpanic", "panic", "fatal"), "error")
_FIELDS_LEFT_OUT = ("level", "ts", "caller", "msg", "stacktrace")


class LoggedRequest(NamedTuple):
    """Times are monotonic seconds; ``steps`` are (name, began, ended).

    etcd leaves out short steps: the others may have begun that much later.
    """

    name: str
    began: float
    ended: float
    steps: tuple[tuple[str, float, float], ...]


def parse_trace(line: str) -> LoggedRequest | None:
    """Return None for a line without a request."""
    if MARK not in line:
        return None
    try:
        message, data = _fields(line)
        match = _MESSAGE.fullmatch(message)
        if match is None or match[1] == "linearizableReadLoop":
            return None  # the latter is no request, but a step for which all reads wait together
        ended = datetime.fromisoformat(data["end"]).timestamp() - time.time() + time.monotonic()
        step_began = began = ended - _seconds(data["duration"])
        steps = []
        for text in data["steps"] or ():
            step = _STEP.fullmatch(text)
            if step is not None:
                step_ended = min(step_began + _seconds(step[2]), ended)
                steps.append((step[1], step_began, step_ended))
                step_began = step_ended
    except (ValueError, KeyError, TypeError, RecursionError, OverflowError):
        return None
    return LoggedRequest(match[1], began, ended, tuple(steps))


def _fields(line: str) -> tuple[str, dict[str, str]]:
    if line.startswith("{"):
        data = json.loads(line)
        return data["msg"], data
    *_, message, fields = line.split("\t")
    return message, json.loads(fields)


def _seconds(text: str) -> float:
    """Read a duration as Go writes it: 1m2.5s, 109.8ms."""
    return sum(float(number) * _UNITS[unit] for number, unit in _DURATION.findall(text))


def parse_log_line(line: str) -> tuple[str, str] | None:
    """Return level, and message with its fields; None if the line is not JSON of etcd's log."""
    try:
        data = json.loads(line)
        level, text = _LEVELS[data["level"]], str(data["msg"])
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    fields = (f"{name}={value}" for name, value in data.items() if name not in _FIELDS_LEFT_OUT)
    return level, " ".join((text, *fields))
