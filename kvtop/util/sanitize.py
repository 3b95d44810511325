"""Makes untrusted text, such as symbols, thread names and log lines, safe to display."""

from __future__ import annotations

from zlib import crc32

from kvtop.util.path_text import decode_legacy_names

DEFAULT_LIMIT = 1024
_MAX_BYTES_PER_CHARACTER = 4


def safe_text(raw: str, limit: int = DEFAULT_LIMIT) -> str:
    r"""Return ``raw`` as one line of printable text of at most ``limit`` characters.

    First, any bytes of a path that are in the locale's encoding are decoded. Then every character
    that ``str.isprintable`` rejects is replaced by its escape, such as ``\x1b`` or ``\u202e``. That
    covers control characters (and so ANSI sequences), bidirectional and zero-width controls, line
    separators, lone surrogates and unusual spaces. Truncated text ends with ``…``.

    This does not escape terminal markup, HTML or XML.
    """
    if limit < 1:
        return ""
    text = raw[: limit + 1]
    if not text.isascii():
        text = decode_legacy_names(raw[: _MAX_BYTES_PER_CHARACTER * (limit + 1)])[: limit + 1]
    if not text.isprintable():
        escaped = (c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
        text = "".join(escaped)
    return text if len(text) <= limit else text[: limit - 1] + "…"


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
