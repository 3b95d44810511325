"""Format numbers for people: ``57%``, ``4.9 ms``, ``34 MB``.

The screens, the diagnosis and the reports share these formats. A few places keep the unit of their
source instead, such as the KiB of a kernel's limit, or the ``us`` of a profile's weights.
Functions that accept None show it as `MISSING`, because a value that was not measured is not 0.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

MISSING = "–"

_COUNT_UNITS = (("G", 1e9), ("M", 1e6), ("k", 1e3))
_SIZE_UNITS = (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3), ("B", 1.0))
_DURATION_UNITS = (("s", 1.0), ("ms", 1e-3), ("µs", 1e-6), ("ns", 1e-9))
_COARSER_UNIT = {
    "ns": ("us", 1000),
    "us": ("ms", 1000),
    "ms": ("s", 1000),
    "bytes": ("KiB", 1024),
    "KiB": ("MiB", 1024),
    "MiB": ("GiB", 1024),
}
_MAX_AMOUNT_PER_UNIT = 100_000
_MIN_AMOUNT_WITHOUT_DECIMALS = 98
"""The smallest amount that the largest weight can have after a change of unit: 100,000 / 1,024."""
_MAX_SPAN_IN_SECONDS = 120

# The smallest values that round up to the next power of ten, so that "1,000 ms" never appears.
_ROUNDS_TO_ONE = 0.9995
_ROUNDS_TO_TEN = 9.95
_ROUNDS_TO_HUNDRED = 99.95


def significant(value: float, digits: int) -> float:
    """Round to a number of significant digits."""
    return float(f"{value:.{digits}g}")


def number(value: float | None) -> str:
    """Format a number with at least three significant digits: 2,057, 12.3, 0.123."""
    if value is None:
        return MISSING
    magnitude = abs(value)
    if magnitude >= _ROUNDS_TO_HUNDRED or value == int(value):
        return f"{value:,.0f}"
    if magnitude >= _ROUNDS_TO_TEN:
        return f"{value:.1f}"
    return f"{value:.2f}" if magnitude >= _ROUNDS_TO_ONE else f"{value:.3g}"


def rounded_number(value: float) -> str:
    """Format a number with two significant digits below 10, and as an integer from there on."""
    return f"{value:.2g}" if abs(value) < _ROUNDS_TO_TEN else f"{value:,.0f}"


def integer_text(value: float | None) -> str:
    """Format a number without decimals: 1,234,567."""
    return MISSING if value is None else f"{value:,.0f}"


def count(value: float | None) -> str:
    """Format a count or a rate in at most five characters: 0.5, 999, 1.23k, 45.6M."""
    if value is None:
        return MISSING
    for suffix, scale in _COUNT_UNITS:
        if abs(value) >= scale * _ROUNDS_TO_ONE:
            return f"{significant(value / scale, 3):g}{suffix}"
    return f"{significant(round(value, 2), 3):g}"


def _in_largest_unit(value: float, units: Sequence[tuple[str, float]]) -> str:
    fitting = (unit for unit in units if abs(value) >= _ROUNDS_TO_ONE * unit[1])
    name, scale = next(fitting, units[-1])
    return f"{rounded_number(value / scale)} {name}"


def duration_text(seconds: float | None) -> str:
    """Format the duration of an operation: 850 µs, 4.9 ms, 203 ms, 1.2 s."""
    if seconds is None:
        return MISSING
    if abs(seconds) < _DURATION_UNITS[-1][1]:
        return "0 s"
    return _in_largest_unit(seconds, _DURATION_UNITS)


def size_text(byte_count: float | None) -> str:
    """Format a size in decimal units: 512 B, 1.5 kB, 34 MB."""
    return MISSING if byte_count is None else _in_largest_unit(byte_count, _SIZE_UNITS)


def percent_text(share: float | None, places: int = 1) -> str:
    """Format a fraction as a percentage: 0.123 becomes 12.3%."""
    return MISSING if share is None else f"{share:z.{places}%}"


def cores_text(cores: float | None) -> str:
    """Format a number of cores with two decimals, rounded to agree with `percent_text`."""
    return MISSING if cores is None else f"{round(100 * cores) / 100:.2f}"


def amount(weight: int, unit: str) -> str:
    """Format the weight of a profile: 1 sample, or 1,500 ms for 1,500,000,000 ns.

    A unit may have a divisor: 1,500 ``samples/1000`` are 1.5 samples.
    """
    return amounts([weight], unit)


def amounts(weights: Sequence[int], unit: str) -> str:
    """Format successive weights as `amount` does, in the unit of the largest: 47.7 → 2,341 ms."""
    base_unit, _, divisor = unit.rpartition("/")
    if base_unit and divisor.isdecimal():
        return f"{' → '.join(f'{weight / int(divisor):,.12g}' for weight in weights)} {base_unit}"
    largest, scale = max(map(abs, weights)), 1
    while largest >= _MAX_AMOUNT_PER_UNIT * scale and unit in _COARSER_UNIT:
        unit, step = _COARSER_UNIT[unit]
        scale *= step
    if list(weights) == [1] and unit == "samples":
        return "1 sample"
    return f"{' → '.join(_scaled_weight(weight, scale) for weight in weights)} {unit}"


def _scaled_weight(weight: int, scale: int) -> str:
    rounded = (weight + scale // 2) // scale
    if abs(rounded) >= _MIN_AMOUNT_WITHOUT_DECIMALS:
        return f"{rounded:,}"
    return f"{significant(weight / scale, 3):.12f}".rstrip("0").removesuffix(".")


def span_text(seconds: float) -> str:
    """Format the length of a run or a time window: 9.5 s, 60 s, 2 min 5 s, 1 h 3 min."""
    if seconds < _MAX_SPAN_IN_SECONDS:
        return f"{significant(seconds, 3):g} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s" if rest else f"{minutes} min"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if minutes else f"{hours} h"


def clock(unix_time: float) -> str:
    """Format a Unix time as the local time of day."""
    return time.strftime("%H:%M:%S", time.localtime(unix_time))


def moment(seconds: float, places: int = 0) -> str:
    """Format the time since a recording began: +0:32, +1:02:03."""
    minutes, rest = divmod(round(max(0.0, seconds), places), 60)
    hours, minutes = divmod(int(minutes), 60)
    width = 3 + places if places else 2
    seconds_text = f"{rest:0{width}.{places}f}"
    return f"+{hours}:{minutes:02d}:{seconds_text}" if hours else f"+{minutes}:{seconds_text}"


def plural(count: int, singular: str, plural_form: str = "") -> str:
    """Format a count with its noun: 1 kill, 2 kills, no kills."""
    noun = singular if count == 1 else plural_form or f"{singular}s"
    return f"{count:,} {noun}" if count else f"no {noun}"


def as_sentence(message: str) -> str:
    """Capitalize an error message and end it with a full stop."""
    return f"{message[:1].upper()}{message[1:]}."


def listing(parts: Sequence[str]) -> str:
    """Join words as a sentence does: a, b and c."""
    if len(parts) < 2:
        return "".join(parts)
    return f"{', '.join(parts[:-1])} and {parts[-1]}"


def address_text(host: str, port: int) -> str:
    """Format a host and a port as in a URL: 10.0.0.1:2379, or [::1]:2379."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def slowest_text(share: float) -> str:
    """Return a label for the slowest requests: "slowest 5%", or "slowest few" below 1%."""
    return f"slowest {share:.0%}" if share >= 0.01 else "slowest few"
