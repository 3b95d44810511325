"""The units that may follow a number in an option, a settings file or a condition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping


class Units(Mapping[str, float]):
    """The size of each unit, by any of its spellings and in any case.

    Iterating gives only the first spelling of each unit, for error messages.
    """

    def __init__(self, name: str, sizes: Mapping[str, float]) -> None:
        """``name`` is the unit of size 1. A key of ``sizes`` has spellings with spaces between."""
        self.name = name
        self._first_spellings = [spellings.split()[0] for spellings in sizes]
        self._sizes = {
            spelling.casefold(): size
            for spellings, size in sizes.items()
            for spelling in spellings.split()
        }

    def __getitem__(self, unit: str) -> float:
        if unit == "M" and "min" in self._sizes:
            raise KeyError(unit)  # It could mean a month.
        return self._sizes[unit.casefold()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._first_spellings)

    def __len__(self) -> int:
        return len(self._first_spellings)


_SECONDS = {
    "us µs usec": 1e-6,
    "ms msec": 1e-3,
    "s sec secs second seconds": 1.0,
    "min m mins minute minutes": 60.0,
    "h hr hour hours": 3600.0,
    "d day days": 86400.0,
    "w week weeks": 604800.0,
}
UNIT_SECONDS = Units("seconds", _SECONDS)
MILLISECONDS = Units("ms", {spellings: 1000 * size for spellings, size in _SECONDS.items()})
UNIT_BYTES = Units(
    "bytes",
    {"B byte bytes": 1.0}
    | {f"{prefix}B {prefix}": 1000.0**power for power, prefix in enumerate("KMGT", 1)}
    | {f"{prefix}iB {prefix}i": 1024.0**power for power, prefix in enumerate("KMGT", 1)},
)
COUNTS = Units("", {"k": 1e3, "M": 1e6})
HERTZ = Units("Hz", {"Hz": 1.0, "kHz k": 1e3})
PERCENT = Units("percent", {"%": 1.0})
