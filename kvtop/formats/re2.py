r"""Translates regular expressions of Go (RE2's syntax) for Python's own engine.

A few parts differ: the plain text ``\Qa.b\E`` becomes ``a\.b``, the character ``\x{e9}`` becomes
``é``, and the set ``[[:digit:]_]`` becomes ``[0-9_]``.
"""

from __future__ import annotations

import re

# The parts that may differ: plain text, the code of a character, any escape, a set of characters.
_TOKEN = re.compile(
    r"\\Q(?P<text>.*?)(?:\\E|\Z)|\\x\{(?P<code>[0-9a-fA-F]{1,6})\}|(?P<escape>\\.)"
    r"|(?P<set>\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]\\])*\])",
    re.DOTALL,
)
_IN_SET = re.compile(r"\[:(?P<name>\^?\w+):\]|\\x\{(?P<code>[0-9a-fA-F]{1,6})\}|\\.|\[", re.DOTALL)
# Python may search for ever with a quantified group, or with many quantifiers in a row.
_ENDLESS = re.compile(r"\)[*+{]|([*+{][^|*+{]*){4}")
_SETS = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "ascii": r"\x00-\x7f",
    "blank": r"\t ",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r"\t-\r ",
    "upper": "A-Z",
    "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}


def compile_re2(text: str) -> re.Pattern[str]:
    """Compile a regex of RE2; ValueError where Python has no such thing, or could take for ever."""
    if _ENDLESS.search(_TOKEN.sub("x", text)):
        raise ValueError("it may take for ever")
    try:
        return re.compile(_TOKEN.sub(_translated, text), re.ASCII)
    except (re.error, KeyError, OverflowError, RecursionError) as error:
        raise ValueError("it is not understood") from error


def _translated(token: re.Match[str]) -> str:
    if token["text"] is not None:
        return re.escape(token["text"])
    if token["code"]:
        return re.escape(chr(int(token["code"], 16)))
    if token["set"]:
        # Without the bracket that opens the set.
        return "[" + _IN_SET.sub(_in_set, token["set"][1:])
    return r"\Z" if token["escape"] == r"\z" else token["escape"]


def _in_set(token: re.Match[str]) -> str:
    if token["name"]:
        return _SETS[token["name"]]
    if token["code"]:
        return re.escape(chr(int(token["code"], 16)))
    return r"\[" if token[0] == "[" else token[0]
