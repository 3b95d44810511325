"""Normalizes the units of weights, and converts fractional weights to integers.

A fractional weight is expressed in a smaller unit: 1.5 ``ms`` become 1,500,000 ``ns``, and 2.5
``samples`` become 2,500 ``samples/1000``. Integer weights keep their unit however large they are,
so that two runs of the same program can be compared.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from fractions import Fraction

NANOSECONDS_PER_UNIT = {"ns": 1, "us": 1_000, "ms": 1_000_000, "s": 1_000_000_000}
SAMPLES_UNIT = "samples"
"""The unit of plain sample counts. Weights in other units need a separate sample count to estimate
their noise."""
TIME_UNIT_NAMES = {"ns": "nanoseconds", "us": "microseconds", "ms": "milliseconds", "s": "seconds"}
"""How pprof and speedscope spell the units of time."""

_NAMES_FOR_SAMPLES = ("", "none", "count", "counts", "sample", "samples")
_SECONDS = re.compile(r"(n|nano|u|μ|micro|m|milli|)(?:s|secs?|seconds?)")
_TIME_UNIT_BY_PREFIX = {
    "n": "ns",
    "nano": "ns",
    "u": "us",
    "μ": "us",
    "micro": "us",
    "m": "ms",
    "milli": "ms",
    "": "s",
}
_LONGER_TIME = re.compile(r"mins?|minutes?|h|hrs?|hours?|days?")
_SECONDS_BY_INITIAL = {"m": 60, "h": 3600, "d": 86400}
_BYTES = re.compile(r"([kmgtp]i?|kilo|mega|giga|tera|peta|kibi|mebi|gibi|tebi|pebi|)(?:b|bytes?)")
_BYTES_BY_INITIAL = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40, "p": 1 << 50}
_MAX_TOTAL_WEIGHT = 1 << 62  # pprof stores weights as int64
_MAX_ROUNDING_ERROR = 1e-3  # as a share of the total weight
_MAX_DIVISOR = 10**18


def parse_unit(text: str) -> tuple[str, int]:
    """Return a unit's canonical name and the factor to convert to it: ("s", 60) for "minutes".

    An unknown unit is returned unchanged, with the factor 1.
    """
    name = text.strip().casefold()  # This also maps the micro sign to the Greek mu.
    if name in _NAMES_FOR_SAMPLES:
        return SAMPLES_UNIT, 1
    if seconds := _SECONDS.fullmatch(name):
        return _TIME_UNIT_BY_PREFIX[seconds[1]], 1
    if _LONGER_TIME.fullmatch(name):
        return "s", _SECONDS_BY_INITIAL[name[0]]
    if size := _BYTES.fullmatch(name):
        return "bytes", _BYTES_BY_INITIAL[size[1][:1]]
    return text.strip(), 1


def integer_weights[Key](
    groups: Mapping[Key, Mapping[int, float]], unit: str
) -> tuple[dict[Key, dict[int, int]], str]:
    """Convert stack weights to integers. Return them, and the unit that they are now in.

    Stacks whose weight rounds to 0 are dropped. Raises ValueError if the weights are too large.
    """
    unit, factor = parse_unit(unit)
    weights = [weight for counts in groups.values() for weight in counts.values()]
    if unit in NANOSECONDS_PER_UNIT and any(map(_is_fractional, weights)):
        unit, factor = "ns", factor * NANOSECONDS_PER_UNIT[unit]
    if sum(map(abs, weights)) * factor > _MAX_TOTAL_WEIGHT:
        raise ValueError("its weights are too large")
    divisor = _divisor_for([weight * factor for weight in weights])
    rounded_groups = {
        key: {
            stack: rounded
            for stack, weight in counts.items()
            if (rounded := round(weight * factor * divisor))
        }
        for key, counts in groups.items()
    }
    return rounded_groups, unit if divisor == 1 else f"{unit}/{divisor}"


def _is_fractional(weight: float) -> bool:
    return isinstance(weight, float) and not weight.is_integer()


def _divisor_for(weights: list[float]) -> int:
    max_error = _MAX_ROUNDING_ERROR * sum(map(abs, weights))
    divisor = 1
    while divisor < _MAX_DIVISOR:
        error = sum(abs(weight * divisor - round(weight * divisor)) for weight in weights) / divisor
        if error <= max_error:
            break
        divisor *= 1000
    return divisor


def apportion[Key](
    groups: Mapping[Key, Mapping[int, float]], total: int
) -> dict[Key, dict[int, int]]:
    """Scale positive stack weights to integers that add up to ``total``.

    Each rounding error is carried over to the next stack. Stacks that round to 0 are dropped.
    """
    weight_sum = sum(sum(weights.values()) for weights in groups.values()) or 1
    scaled: dict[Key, dict[int, int]] = {key: {} for key in groups}
    weight_so_far, given = 0.0, 0
    for key, weights in groups.items():
        for stack, weight in weights.items():
            weight_so_far += weight
            if part := round(total * weight_so_far / weight_sum) - given:
                scaled[key][stack] = part
                given += part
    return scaled


def split_unit(unit: str) -> tuple[str, int]:
    """Split a unit such as ``samples/1000`` into its name and divisor. The default divisor is 1."""
    name, _, divisor = unit.rpartition("/")
    if name and divisor.isdecimal() and int(divisor) > 0:
        return name, int(divisor)
    return unit, 1


def common_unit(units: Collection[str]) -> tuple[str, dict[str, int]] | None:
    """Return the finest of several units, and the factor that converts each of them to it.

    For ms and ns that is ``("ns", {"ms": 1000000, "ns": 1})``. Return None if the units measure
    different quantities.
    """
    sizes: dict[str, Fraction] = {}
    quantities = set()
    for unit in units:
        name, divisor = split_unit(unit)
        quantities.add("time" if name in NANOSECONDS_PER_UNIT else name)
        sizes[unit] = Fraction(NANOSECONDS_PER_UNIT.get(name, 1), divisor)
    if len(quantities) > 1:
        return None
    finest = min(sizes, key=sizes.__getitem__)
    return finest, {unit: int(size / sizes[finest]) for unit, size in sizes.items()}
