"""Compares the name that was asked for with those of a recording."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches
from fnmatch import fnmatchcase
from glob import escape

from kvtop.config.settings import UsageError
from kvtop.util.sanitize import safe_text

_MAX_SUGGESTIONS = 8
_MAX_CANDIDATES = 5000
_MAX_NAME_LENGTH = 200
"""Comparing two names takes quadratic time, and a recording can hold any."""


def is_name_of(given: str, name: str) -> bool:
    """Return whether ``given`` is a name, or that name as it is printed with parts left out."""
    if "…" not in given:
        return given == name
    return fnmatchcase(name, "*".join(map(escape, given.split("…"))))


def unknown_name(kind: str, name: str, known: Iterable[str]) -> UsageError:
    """Return the error that lists the closest names. ``known`` has the most important first."""
    name = safe_text(name, _MAX_NAME_LENGTH)
    names = list(dict.fromkeys(safe_text(known_name, _MAX_NAME_LENGTH) for known_name in known))
    if not names:
        return UsageError(f"the recording has no {kind}s; see what it has with --once.")
    containing = [known_name for known_name in names if name.lower() in known_name.lower()]
    similar = get_close_matches(name, names[:_MAX_CANDIDATES], _MAX_SUGGESTIONS)
    closest = list(dict.fromkeys(containing + similar))
    listed = "".join(f"\n  {suggestion}" for suggestion in (closest or names)[:_MAX_SUGGESTIONS])
    heading = "The closest are" if closest else "Those with the most time are"
    return UsageError(f"the recording has no {kind} {name!r}. {heading}:{listed}")
