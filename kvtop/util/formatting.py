"""Figures as text.

``digits3`` to ``span`` write short text for the columns of tables: its width is bounded, so that
they do not jump from tick to tick. What follows ``clock`` is for sentences and reports, with a
space before the unit.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

MISSING = "–"

_SI = (("G", 1e9), ("M", 1e6), ("k", 1e3))
_BINARY = (("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10))
_NO_BREAK_SPACE = "\u00a0"


def digits3(value: float) -> str:
    """Three significant digits below 1000, at most four characters: 0.12, 1.23, 12.3, 123."""
    size = abs(value)
    if size < 0.0005:
        return "0"
    if size < 9.995:
        return f"{value:.2f}"
    return f"{value:.1f}" if size < 99.95 else f"{value:.0f}"


def count(value: float | None) -> str:
    """A count or rate: 0, 12.3, 999, 1.23k, 45.6M; at most five characters plus sign."""
    if value is None:
        return MISSING
    for suffix, unit in _SI:
        if abs(value) >= unit * 0.9995:
            return digits3(value / unit) + suffix
    return str(int(value)) if value == int(value) else digits3(value)


def whole(value: int | None) -> str:
    """An exact count, such as a term or a log index."""
    return MISSING if value is None else str(value)


def size(value: float | None) -> str:
    """Bytes in powers of 1024: 512, 12.3K, 1.50G."""
    if value is None:
        return MISSING
    for suffix, unit in _BINARY:
        if value >= unit:
            return digits3(value / unit) + suffix
    return str(int(value))


def in_bytes(value: float | None) -> str:
    """Bytes in powers of 1024 with their unit: 512B, 12.3KB."""
    return MISSING if value is None else f"{size(value)}B"


def duration(seconds: float | None) -> str:
    """A latency with its unit: 12.3µs, 1.23ms, 4.56s; at most six characters."""
    if seconds is None:
        return MISSING
    if abs(seconds) < 0.0009995:
        return digits3(seconds * 1e6) + "µs" if seconds else "0s"
    if abs(seconds) < 0.9995:
        return digits3(seconds * 1e3) + "ms"
    return digits3(seconds) + "s"


def percent(value: float | None, places: int = 1) -> str:
    """A percentage without its sign: 0.1, 12.3, 100.0."""
    return MISSING if value is None else f"{value:.{places}f}"


_COARSER = {
    "ns": ("us", 1000),
    "us": ("ms", 1000),
    "ms": ("s", 1000),
    "bytes": ("KiB", 1024),
    "KiB": ("MiB", 1024),
    "MiB": ("GiB", 1024),
}


def amount(weight: int, unit: str) -> str:
    """The weight of a profile: 1 sample, or 1,500 ms for 1,500,000,000 ns.

    A unit may have a divisor: 1,500 ``samples/1000`` are 1.5 samples.
    """
    base_unit, _, divisor = unit.rpartition("/")
    if base_unit and divisor.isdecimal():
        return f"{weight / int(divisor):,.12g} {base_unit}"
    while abs(weight) >= 100_000 and unit in _COARSER:
        unit, step = _COARSER[unit]
        weight = (weight + step // 2) // step
    return f"{weight:,} {'sample' if weight == 1 and unit == 'samples' else unit}"


def span(seconds: float) -> str:
    """A length of time as people say it: 30s, 5m, 1h30m."""
    whole_seconds = round(seconds)
    if whole_seconds < 60:
        return f"{seconds:g}s" if seconds < 10 else f"{whole_seconds}s"
    minutes, rest = divmod(whole_seconds, 60)
    if minutes < 60:
        return f"{minutes}m{rest:02d}s" if rest else f"{minutes}m"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02d}m" if minutes else f"{hours}h"


def clock(wall: float, seconds: bool = True) -> str:
    """Local time of day of a Unix time."""
    return time.strftime("%H:%M:%S" if seconds else "%H:%M", time.localtime(wall))


def number(value: float | None) -> str:
    """1,234,567, 2,057, 12.3, 0.123; three significant digits below 1,000."""
    if value is None:
        return MISSING
    size = abs(value)
    if size >= 99.95 or value == int(value):
        return f"{value:,.0f}"
    if size >= 9.995:
        return f"{value:.1f}"
    return f"{value:.2f}" if size >= 0.9995 else f"{value:.3g}"


def whole_text(value: float | None) -> str:
    return MISSING if value is None else f"{value:,.0f}"


def latency(seconds: float | None) -> str:
    """A duration of an operation: 899 µs, 12.3 ms, 1.23 s."""
    if seconds is None:
        return MISSING
    for unit, scale in (("s", 1.0), ("ms", 1e-3)):
        if seconds >= scale * 0.9995:
            return f"{number(seconds / scale)}{_NO_BREAK_SPACE}{unit}"
    return f"{number(seconds * 1e6)}{_NO_BREAK_SPACE}µs" if seconds else f"0{_NO_BREAK_SPACE}s"


def significant(value: float, digits: int) -> float:
    """Round to a number of significant digits."""
    return float(f"{value:.{digits}g}")


def duration_text(seconds: float) -> str:
    """Format a duration for a message: 850 µs, 4.9 ms, 40 ms, 203 ms, 1.2 s."""
    for unit, scale in (("s", 1.0), ("ms", 1e-3), ("µs", 1e-6)):
        value = seconds / scale
        if value >= 9.95:
            return f"{value:,.0f} {unit}"
        if value >= 0.9995:
            return f"{significant(value, 2):g} {unit}"
    return "0 s"


def percent_text(share: float | None, places: int = 1) -> str:
    """A share (0..1): 12.3 %."""
    return MISSING if share is None else f"{100 * share:.{places}f}{_NO_BREAK_SPACE}%"


def size_text(value: float | None) -> str:
    """Bytes: 12.3 MiB."""
    if value is None:
        return MISSING
    for unit, scale in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= scale:
            return f"{number(value / scale)}{_NO_BREAK_SPACE}{unit}"
    return f"{number(value)}{_NO_BREAK_SPACE}B"


def span_text(seconds: float) -> str:
    """A length of time: 9.5 s, 60 s, 2 min 5 s, 1 h 3 min."""
    if seconds < 120:
        return f"{number(seconds)}{_NO_BREAK_SPACE}s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}{_NO_BREAK_SPACE}min" + (f" {rest}{_NO_BREAK_SPACE}s" if rest else "")
    hours, minutes = divmod(minutes, 60)
    return f"{hours}{_NO_BREAK_SPACE}h" + (f" {minutes}{_NO_BREAK_SPACE}min" if minutes else "")


def moment(seconds: float, places: int = 0) -> str:
    """A time since the recording began: +0:32, +1:02:03."""
    seconds = round(max(0.0, seconds), places)
    minutes, rest = divmod(seconds, 60)
    hours, minutes = divmod(int(minutes), 60)
    wide = 3 + places if places else 2
    tail = f"{rest:0{wide}.{places}f}"
    return f"+{hours}:{minutes:02d}:{tail}" if hours else f"+{minutes}:{tail}"


def plural(count: int, one: str, more: str = "") -> str:
    """1 kill, 2 kills, no kills."""
    word = one if count == 1 else more or f"{one}s"
    return f"{count:,} {word}" if count else f"no {word}"


def listing(parts: Sequence[str]) -> str:
    """a, b and c."""
    if len(parts) < 2:
        return "".join(parts)
    return f"{', '.join(parts[:-1])} and {parts[-1]}"
