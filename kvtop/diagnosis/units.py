"""Number formats of the diagnosis: ``57%``, ``1,500``, ``34 MB``."""

from __future__ import annotations

from enum import Enum, auto
from math import isfinite

from kvtop.util.formatting import duration_text

_SIZE_UNITS = (("GB", 1e9), ("MB", 1e6), ("kB", 1e3), ("B", 1.0))
_ROUNDS_UP_TO_ONE = 0.9995
_ROUNDS_UP_TO_TEN = 9.95


def percent(share: float) -> str:
    """Format a share (0..1) as a whole percentage, capped at 100%."""
    return f"{100 * min(1.0, share):.0f}%"


def number(value: float) -> str:
    """Format a number with two significant digits below 10, and as an integer from there on."""
    return f"{value:.2g}" if abs(value) < _ROUNDS_UP_TO_TEN else f"{value:,.0f}"


def size(byte_count: float) -> str:
    """Format a size in the largest decimal unit that fits."""
    fitting = (unit for unit in _SIZE_UNITS if abs(byte_count) >= _ROUNDS_UP_TO_ONE * unit[1])
    name, scale = next(fitting, _SIZE_UNITS[-1])
    return f"{number(byte_count / scale)} {name}"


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
            Unit.COUNT: number(value),
            Unit.RATIO: f"{value:.3g}x",
            Unit.CORES: f"{number(value)} cores",
            Unit.SECONDS: duration_text(value),
            Unit.PER_SECOND: f"{number(value)}/s",
            Unit.BYTES: size(value),
            Unit.BYTES_PER_SECOND: f"{size(value)}/s",
        }
        return texts[self]
