"""A helper's end of its connection with kvtop: lines of JSON on standard input and output."""

from __future__ import annotations

import json
import sys
from functools import cache
from typing import Any


def send(value: object) -> None:
    """Write one line."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def receive() -> Any:
    """Read one line. Returns None once kvtop has closed the connection."""
    return json.loads(sys.stdin.readline() or "null")


@cache
def demangle(symbol: str) -> str:
    """Have kvtop demangle a symbol. Here, one hostile name would cost all lines of the object."""
    if not symbol.startswith("_"):
        return symbol
    send(symbol)
    return str(receive())
