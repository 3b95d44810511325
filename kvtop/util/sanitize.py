"""Makes untrusted text, such as symbols, thread names and log lines, safe to display."""

from __future__ import annotations

import re
from zlib import crc32

DEFAULT_LIMIT = 1024
_ESCAPE = re.compile(r"\\(?:x[89a-f][0-9a-f]|udc[89a-f][0-9a-f]|u(?!00|d[89a-f])[0-9a-f]{4})")
"""Matches the escape that `safe_text` writes for an undecoded byte, or for an unprintable character
outside ASCII."""


def safe_text(raw: str, limit: int = DEFAULT_LIMIT) -> str:
    r"""Return ``raw`` as one line of printable text of at most ``limit`` characters.

    Every character that ``str.isprintable`` rejects is replaced by its escape, such as ``\x1b`` or
    ``\u202e``. That covers control characters (and so ANSI sequences), bidirectional and zero-width
    controls, line separators, unusual spaces, and the lone surrogates with which `os.fsdecode`
    keeps the bytes of a path that are not UTF-8. Truncated text ends with ``…``.

    This does not escape terminal markup, HTML or XML.
    """
    if limit < 1:
        return ""
    text = raw[: limit + 1]
    if not text.isprintable():
        escaped = (c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
        text = "".join(escaped)
    return text if len(text) <= limit else text[: limit - 1] + "…"


def path_shown_as(shown: str) -> str:
    """Return the path that `safe_text` has turned into ``shown``, for opening a frame's source."""
    return _ESCAPE.sub(_unescape, shown)


def _unescape(escape: re.Match[str]) -> str:
    character = chr(int(escape[0][2:], 16))
    return escape[0] if character.isprintable() else character


def safe_name(raw: str) -> str:
    """Return `safe_text` of a name that identifies something, such as a function or its file.

    A truncated name ends with a checksum of the whole, as in ``Parser<… [1c291ca3]``, so that names
    which differ only near the end stay different.
    """
    text = safe_text(raw, DEFAULT_LIMIT + 1)
    if len(text) <= DEFAULT_LIMIT:
        return text
    suffix = f"… [{crc32(raw.encode('utf-8', 'backslashreplace')):08x}]"
    return text[: DEFAULT_LIMIT - len(suffix)] + suffix
