"""The units of thresholds, and the percentages in messages."""

from __future__ import annotations

from enum import Enum, auto
from math import isfinite

from kvtop.util.formatting import duration_text, rounded_number, size_text


def percent(share: float) -> str:
    """Format a share (0..1) as a whole percentage, capped at 100%."""
    return f"{100 * min(1.0, share):.0f}%"


class Unit(Enum):
    """The unit of a threshold and of the value that is compared with it."""

    SHARE = auto()
    COUNT = auto()
    RATIO = auto()
    CORES = auto()
    SECONDS = auto()
    PER_SECOND = auto()
    BYTES = auto()
    BYTES_PER_SECOND = auto()

    def format(self, value: float) -> str:
        """Format a value of this unit. Shares keep their decimals and may exceed 100%."""
        if not isfinite(value):
            return "unbounded"
        texts = {
            Unit.SHARE: f"{round(100 * value, 1):g}%",
            Unit.COUNT: rounded_number(value),
            Unit.RATIO: f"{value:.3g}x",
            Unit.CORES: f"{rounded_number(value)} cores",
            Unit.SECONDS: duration_text(value),
            Unit.PER_SECOND: f"{rounded_number(value)}/s",
            Unit.BYTES: size_text(value),
            Unit.BYTES_PER_SECOND: f"{size_text(value)}/s",
        }
        return texts[self]
