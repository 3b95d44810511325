"""Replaces characters that a terminal's encoding lacks, as with a Latin-1 locale.

Each replacement is as wide as the original, so tables and frames stay aligned.
"""

from __future__ import annotations

import codecs
import io
import unicodedata
from typing import TextIO

_ERROR_HANDLER = "kvtop.ascii_fallback"
_LOOKALIKES = {
    "╭╮╰╯┏┓┗┛┌┐└┘├": "+",
    "─╌╸–▁▂░": "-",
    "━▃▄▅": "=",
    "│┃‖▏▎▍▕": "|",
    "▆▇█▉▊▋▌▐▀": "#",
    "▲↑": "^",
    "▼▾↓": "v",
    "←": "<",
    "→▶▸›≥": ">",
    "▓": "%",
    "▒": "x",
    "░": "~",
    "★●◆": "*",
    "○": "o",
    "✓": "+",
    "✕": "x",
    "…": "~",
    "·": ".",
    "µ": "u",
    "\u00a0": " ",
}
_REPLACEMENTS = {
    character: replacement
    for characters, replacement in _LOOKALIKES.items()
    for character in characters
}
_BRAILLE = range(0x2800, 0x2900)
_MAX_DOTS_OF_LINE = 4


def replacement_for(character: str) -> str:
    """Return ASCII text that looks like a character and has its width in a terminal."""
    if character in _REPLACEMENTS:
        return _REPLACEMENTS[character]
    if ord(character) in _BRAILLE:
        dots = (ord(character) - _BRAILLE.start).bit_count()
        return "#" if dots > _MAX_DOTS_OF_LINE else "."
    if unicodedata.combining(character):
        return ""
    return "??" if unicodedata.east_asian_width(character) in "WF" else "?"


def use_for(stream: TextIO | None) -> None:
    """Make a stream write lookalikes for characters that its encoding lacks. UTF-8 lacks none."""
    if not isinstance(stream, io.TextIOWrapper):
        return
    if codecs.lookup(stream.encoding).name != "utf-8":
        codecs.register_error(_ERROR_HANDLER, _replace)
        stream.reconfigure(errors=_ERROR_HANDLER)


def _replace(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(replacement_for, error.object[error.start : error.end])), error.end
