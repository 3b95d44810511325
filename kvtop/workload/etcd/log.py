"""Parses the lines of etcd's JSON log."""

from __future__ import annotations

import json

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


def parse_log_line(line: str) -> tuple[str, str] | None:
    """Return the level and the text of a JSON log line, or None for any other line.

    The text is the message, followed by its fields as ``name=value``.
    """
    try:
        record = json.loads(line)
        level, message = _LOG_LEVELS[record["level"]], str(record["msg"])
    except ValueError, KeyError, TypeError, RecursionError:
        return None
    fields = (f"{name}={value}" for name, value in record.items() if name not in _HIDDEN_FIELDS)
    return level, " ".join((message, *fields))
