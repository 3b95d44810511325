"""Units of weights: one name for each of them, and whole numbers in place of fractions.

``parse_unit`` makes ``ms`` of the names that programs have for it, such as "msecs". A weight with a
fraction becomes a whole number of a smaller unit: 1.5 ms are 1,500,000 ``ns``, and 2.5 samples are
2,500 of the unit ``samples/1000``. Weights without fractions keep their unit, however large they
are: two runs of one program have the same.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from fractions import Fraction
from typing import TypeVar

TIMES = {"ns": 1, "us": 1_000, "ms": 1_000_000, "s": 1_000_000_000}
"""How many nanoseconds each unit is."""
SAMPLES_UNIT = "samples"
"""Only of weights in this unit it is known what is noise: see ``compare`` and ``svg_diff``."""
_NAMES_OF_COUNTS = ("", "none", "count", "counts", "sample", "samples")
_TIME = re.compile(r"(n|nano|u|μ|micro|m|milli|)(?:s|secs?|seconds?)")
_TIME_OF_PREFIX = {
    "n": "ns", "nano": "ns", "u": "us", "μ": "us", "micro": "us", "m": "ms", "milli": "ms", "": "s",
}  # fmt: skip
_LONG_TIME = re.compile(r"mins?|minutes?|h|hrs?|hours?|days?")
_SECONDS = {"m": 60, "h": 3600, "d": 86400}
_SIZE = re.compile(r"([kmgtp]i?|kilo|mega|giga|tera|peta|kibi|mebi|gibi|tebi|pebi|)(?:b|bytes?)")
_MAX_WEIGHT_IN_PPROF = 1 << 62
_Key = TypeVar("_Key")


def parse_unit(text: str) -> tuple[str, int]:
    """Return the usual name of a unit, and how many of it one is: ("s", 60) for "minutes"."""
    # casefold makes one letter of the two signs for micro.
    name = text.strip().casefold()
    if name in _NAMES_OF_COUNTS:
        return SAMPLES_UNIT, 1
    if time := _TIME.fullmatch(name):
        return _TIME_OF_PREFIX[time[1]], 1
    if _LONG_TIME.fullmatch(name):
        return "s", _SECONDS[name[0]]
    if size := _SIZE.fullmatch(name):
        return "bytes", 1024 ** (" kmgtp".index(size[1][0]) if size[1] else 0)
    return text.strip(), 1


def integer_weights(
    groups: Mapping[_Key, Mapping[int, float]], text: str
) -> tuple[dict[_Key, dict[int, int]], str]:
    """Round the weights of folds, given in the unit ``text``; return them with their new unit.

    Stacks without weight are left out.
    """
    unit, factor = parse_unit(text)
    weights = [weight for fold in groups.values() for weight in fold.values()]
    if unit in TIMES and any(isinstance(w, float) and not w.is_integer() for w in weights):
        unit, factor = "ns", factor * TIMES[unit]
    if sum(map(abs, weights)) * factor > _MAX_WEIGHT_IN_PPROF:
        raise ValueError("its weights are too large")
    divisor = _divisor([weight * factor for weight in weights])
    folds = {
        name: {stack: n for stack, w in fold.items() if (n := round(w * factor * divisor))}
        for name, fold in groups.items()
    }
    return folds, unit if divisor == 1 else f"{unit}/{divisor}"


def _divisor(weights: list[float]) -> int:
    """Into how many parts to divide a unit (1, 1000, 1000000 ...), so that rounding to whole parts
    changes the weights by less than a thousandth."""
    divisor = 1
    while divisor < 10**18:
        lost = sum(abs(w * divisor - round(w * divisor)) for w in weights) / divisor
        if lost <= 1e-3 * sum(map(abs, weights)):
            break
        divisor *= 1000
    return divisor


def split_unit(unit: str) -> tuple[str, int]:
    """Split ``samples/1000`` into its name and the number that makes one."""
    name, _, divisor = unit.rpartition("/")
    return (name, int(divisor)) if name and divisor.isdecimal() and int(divisor) else (unit, 1)


def common_unit(units: Collection[str]) -> tuple[str, dict[str, int]] | None:
    """The finest of some units, and how many of it each of them is; None where they count
    different things.

    Of ms and ns it is ns, with ``{"ms": 1000000, "ns": 1}``.
    """
    sizes: dict[str, Fraction] = {}
    things = set()
    for unit in units:
        name, divisor = split_unit(unit)
        things.add("time" if name in TIMES else name)
        sizes[unit] = Fraction(TIMES.get(name, 1), divisor)
    if len(things) > 1:
        return None
    finest = min(sizes, key=sizes.__getitem__)
    return finest, {unit: int(size / sizes[finest]) for unit, size in sizes.items()}
