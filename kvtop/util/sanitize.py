"""Text from outside (symbols, thread names, file names, log lines) made safe to show."""

from __future__ import annotations

DEFAULT_LIMIT = 1024


def safe_text(raw: str, limit: int = DEFAULT_LIMIT) -> str:
    """Return ``raw`` as one line of printable text of at most ``limit`` characters.

    Every character that ``str.isprintable`` refuses (control characters and so ANSI sequences,
    bidirectional and zero-width controls, line separators, lone surrogates, spaces other than
    U+0020) becomes its visible escape, ``\\x1b`` or ``\\u202e``. What is cut off shows as ``…``.
    Terminal markup and XML have their own escapes; this one knows nothing of them.
    """
    if limit < 1:
        return ""
    text = raw[: limit + 1]
    if not text.isprintable():
        escaped = (c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
        text = "".join(escaped)
    return text if len(text) <= limit else text[: limit - 1] + "…"
