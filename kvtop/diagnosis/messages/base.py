"""The texts of a rule."""

from __future__ import annotations

from msgspec import Struct

MAX_HEADLINE_LENGTH = 72
"""Fits 80 columns together with a pane's frame and an icon."""


class Message(Struct, frozen=True):
    """What a rule says. `kvtop.diagnosis.render` adds the outline."""

    headline: str = ""
    """Without a final period."""
    detail: str = ""
    """Measured facts that no outline shows, in full sentences."""
    recommendation: str = ""
    """An imperative in lower case, which reads well after "Try: "."""


def first_that_fits(*headlines: str) -> str:
    """Return the first headline that is short enough, or else the last one, truncated.

    Names of endpoints and hosts can have any length.
    """
    for headline in headlines:
        if len(headline) <= MAX_HEADLINE_LENGTH:
            return headline
    return headlines[-1][: MAX_HEADLINE_LENGTH - 1] + "…"
