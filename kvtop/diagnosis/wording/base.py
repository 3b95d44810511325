"""The texts of a finding that is not about a subject."""

from __future__ import annotations

from msgspec import Struct

from kvtop.diagnosis.model import NARROW_HEADLINE_LENGTH
from kvtop.util.sanitize import safe_text


class Message(Struct, frozen=True):
    """What is said about the slowest requests to a cluster."""

    headline: str = ""
    """Without a final period."""
    detail: str = ""
    """Measured facts, in full sentences."""
    recommendation: str = ""
    """An imperative in lower case, which reads well after "Try: "."""


def narrow_headline(*forms: str) -> str:
    """Return the first form that fits a narrow screen, or else the last one, truncated."""
    fitting = (form for form in map(safe_text, forms) if len(form) <= NARROW_HEADLINE_LENGTH)
    return next(fitting, None) or safe_text(forms[-1], NARROW_HEADLINE_LENGTH)
