r"""Redis's glob patterns, as used by KEYS, SCAN and CONFIG GET.

The syntax is ``*``, ``?``, ``[a-z]`` and ``[^a]``, with ``\`` to escape a character. A pattern is
translated into a regular expression: ``key*[0-9]?`` becomes ``key.*[0-9].``
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from kvtop.workload.resp.types import CommandError

MAX_PATTERN_BYTES = 1024
_TOKEN = re.compile(
    rb"""(?P<stars> \*+ )
    | (?P<any> \? )
    | \[ (?P<negation> \^? ) (?P<set> ( ( \\. | [^]] ) (-.)? )* ) \]?
    | \\? (?P<literal> . )""",
    re.DOTALL | re.VERBOSE,
)
_SET_ITEM = re.compile(rb"\\?(.)(?:-(.))?", re.DOTALL)
"""A single character or a range, such as ``a-z``."""


def matcher(pattern: bytes) -> Callable[[bytes], re.Match[bytes] | None]:
    """Return a function that matches a whole key. Raises CommandError for an overlong pattern."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise CommandError(f"ERR a pattern may have at most {MAX_PATTERN_BYTES} bytes")
    return _compile(pattern).fullmatch


@lru_cache(maxsize=64)
def _compile(pattern: bytes) -> re.Pattern[bytes]:
    segments = [b""]  # the regular expressions for the text between the stars
    for token in _TOKEN.finditer(pattern):
        if token["stars"]:
            segments.append(b"")
        else:
            segments[-1] += _translate_token(token)
    if len(segments) == 1:
        return re.compile(segments[0], re.DOTALL)
    # a*b*c becomes a(?>.*?b).*c. The atomic group commits to the first b. A later b could not match
    # where the first one fails, and backtracking over many stars would take exponential time.
    first, *middle, last = segments
    groups = b"".join(b"(?>.*?%b)" % segment for segment in middle)
    return re.compile(first + groups + b".*" + last, re.DOTALL)


def _translate_token(token: re.Match[bytes]) -> bytes:
    """Translate a token that matches exactly one byte."""
    if token["literal"]:
        return re.escape(token["literal"])
    if token["any"]:
        return b"."
    if not token["set"]:
        # [^] matches any byte, and [] matches none.
        return b"." if token["negation"] else b"(?!)"
    ranges = b""
    for first, last in _SET_ITEM.findall(token["set"]):
        low, high = sorted((first, last or first))  # Redis accepts [z-a].
        ranges += re.escape(low) + b"-" + re.escape(high)
    return b"[%b%b]" % (token["negation"], ranges)
