"""Decodes the text files that users type or save: settings and profiles."""

from __future__ import annotations

import io
import json
from errno import EFBIG, EILSEQ
from pathlib import Path
from typing import IO, Any
lazy import tomllib

MAX_SETTINGS_BYTES = 1_000_000
"""The size limit of a settings file. The largest real ones have a few kilobytes."""


def as_text(file: IO[bytes], head: bytes, errors: str = "surrogateescape") -> IO[str]:
    """Return ``file`` as text whose lines end in LF. ``head`` is a copy of its first bytes.

    The encoding is UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Bytes that are not
    valid UTF-8 are kept, as in a path. Reading damaged UTF-16 raises UnicodeDecodeError.
    """
    return io.TextIOWrapper(file, json.detect_encoding(head), errors)


def read_settings(path: Path) -> str:
    """Return the text of a settings file. Raises OSError."""
    with path.open("rb") as file:
        data = file.read(MAX_SETTINGS_BYTES + 1)
    if len(data) > MAX_SETTINGS_BYTES:
        raise OSError(EFBIG, f"a settings file may have at most {MAX_SETTINGS_BYTES / 1e6:g} MB")
    try:
        return as_text(io.BytesIO(data), data).read()
    except UnicodeDecodeError:
        raise OSError(EILSEQ, "it is not a text file") from None


def parse_toml_text(text: str) -> dict[str, Any]:
    """Parse TOML. Raises ValueError, whose message has the line of a syntax error."""
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("its values are nested too deeply") from None
