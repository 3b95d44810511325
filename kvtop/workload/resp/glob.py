"""Matches keys with the patterns of Redis: * ? [a-z] [^a], and \\ before a literal character.

A pattern becomes a regular expression: ``key*[0-9]?`` is ``key.*[0-9].``
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from kvtop.workload.resp.types import CommandError

MAX_PATTERN = 1024
_TOKEN = re.compile(
    rb"""(?P<stars> \*+ )
    | (?P<any> \? )
    | \[ (?P<not> \^? ) (?P<set> ( ( \\. | [^]] ) (-.)? )* ) \]?
    | \\? (?P<byte> . )""",
    re.DOTALL | re.VERBOSE,
)
_RANGE = re.compile(rb"\\?(.)(?:-(.))?", re.DOTALL)
"""A part of a set: one character, or two with a minus between them."""


def matcher(pattern: bytes) -> Callable[[bytes], re.Match[bytes] | None]:
    """Return a function that matches a key. Raises CommandError."""
    if len(pattern) > MAX_PATTERN:
        raise CommandError(f"ERR a pattern may have {MAX_PATTERN} bytes")
    return _compiled(pattern).fullmatch


@lru_cache(maxsize=64)
def _compiled(pattern: bytes) -> re.Pattern[bytes]:
    parts = [b""]
    """What is between the stars, as regular expressions."""
    for token in _TOKEN.finditer(pattern):
        if token["stars"]:
            parts.append(b"")
        else:
            parts[-1] += _one_byte(token)
    if len(parts) == 1:
        return re.compile(parts[0], re.DOTALL)
    # a*b*c is a(?>.*?b).*c: the group takes the first b, and never looks for another one. That
    # would be of no use, and with many stars it could take for ever.
    first, *middle, last = parts
    groups = b"".join(b"(?>.*?%b)" % part for part in middle)
    return re.compile(first + groups + b".*" + last, re.DOTALL)


def _one_byte(token: re.Match[bytes]) -> bytes:
    if token["byte"]:
        return re.escape(token["byte"])
    if token["any"] or (token["not"] and not token["set"]):
        return b"."
    if not token["set"]:
        return b"(?!)"  # nothing matches []
    ranges = b""
    for first, last in _RANGE.findall(token["set"]):
        low, high = sorted((first, last or first))
        ranges += re.escape(low) + b"-" + re.escape(high)
    return b"[%b%b]" % (token["not"], ranges)
