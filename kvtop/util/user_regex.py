"""Regular expressions that come from a user or from a file.

They run on RE2, which matches in linear time. No pattern can hang kvtop, whatever names the target
chooses. RE2 has no lookaround and no backreferences; the rest of its syntax is close to Python's
(https://github.com/google/re2/wiki/Syntax).
"""

from __future__ import annotations

import re
from typing import Protocol

lazy import re2

_ESCAPE_SEQUENCE = re.compile(r"\\.")
_MAX_MEMORY_BYTES = 1 << 20
"""RE2's memory limit for a compiled pattern, which also bounds the matching time per character."""


class PatternError(ValueError):
    """RE2 cannot compile a pattern. The message says why."""


class Match(Protocol):
    """The part of RE2's match object that kvtop uses."""

    def start(self) -> int:
        """Return the index of the match's first character."""

    def groupdict(self) -> dict[str, str | None]:
        """Return the text of each named group, or None for a group that did not match."""


class UserPattern:
    """A regular expression compiled by RE2. Raises PatternError if it is invalid.

    With ``is_literal``, no character has a special meaning.
    """

    def __init__(self, pattern: str, ignore_case: bool = False, is_literal: bool = False) -> None:
        options = re2.Options()
        options.case_sensitive = not ignore_case
        options.literal = is_literal
        options.log_errors = False
        options.max_mem = _MAX_MEMORY_BYTES
        self.pattern = pattern
        try:
            self._regex = re2.compile(_encodable(pattern), options)
        except re2.error as error:
            raise PatternError(error.args[0].decode(errors="replace")) from None

    @property
    def group_names(self) -> set[str]:
        """The names of the groups such as ``(?P<name>...)``."""
        return set(self._regex.groupindex)

    def search(self, text: str) -> Match | None:
        """Return the first match in the text, or None."""
        match: Match | None = self._regex.search(_encodable(text))
        return match

    def matches_whole(self, text: str) -> bool:
        """Return whether the pattern matches the text from its start to its end."""
        return self._regex.fullmatch(_encodable(text)) is not None


Pattern = re.Pattern[str] | UserPattern


def smart_case_pattern(pattern: str) -> UserPattern:
    r"""Compile a pattern that ignores case unless it contains a capital letter.

    Escape sequences such as ``\S`` do not count as capital letters. Raises PatternError.
    """
    literal_text = _ESCAPE_SEQUENCE.sub("", pattern)
    return UserPattern(pattern, ignore_case=literal_text == literal_text.lower())


def _encodable(text: str) -> str:
    """Replace the surrogates that stand for invalid bytes, because RE2 works on UTF-8."""
    return text if text.isascii() else text.encode(errors="replace").decode()
