"""Spells one path in any number of ways, so that a cache can tell apart the files that have it.

``/.//bin/app``, ``/././bin/app`` and ``/././/bin/app`` all lead to ``/bin/app``, and to the debug
files beside it. The kernel never reports such a path, so no process can claim an alias.
"""

from __future__ import annotations

import re

_PREFIX = re.compile(r"\A/\./(?:\./|/)*+")


def alias(path: str, number: int) -> str:
    """Return a spelling of an absolute path that differs for each number from 0 up."""
    return "/./" + f"{number:b}".replace("0", "/").replace("1", "./") + path[1:]


def without_alias(path: str) -> str:
    """Return the usual spelling of a path."""
    return _PREFIX.sub("/", path)
