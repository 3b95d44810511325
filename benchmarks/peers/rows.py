"""Formats table rows that compare kvtop's measurements with another tool's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.tables import Line


class Quantity(NamedTuple):
    """A measured quantity's name, and the format string for its values."""

    name: str
    template: str


def compare(
    case: str,
    quantities: Sequence[Quantity],
    ours: Sequence[float],
    peer: str,
    theirs: Sequence[float],
) -> Line:
    """Return a table row that compares kvtop's values (``ours``) with another tool's.

    ``ours`` and ``theirs`` have one value for each quantity.
    """

    def cell(values: Sequence[float]) -> str:
        pairs = zip(quantities, values, strict=True)
        return ", ".join(quantity.template.format(value) for quantity, value in pairs)

    return {
        "case": case,
        "measured": ", ".join(quantity.name for quantity in quantities),
        "kvtop": cell(ours),
        "peer": peer,
        "the_peer's": cell(theirs),
        "kvtop_/_peer": ", ".join(map(_ratio_text, ours, theirs, strict=False)),
    }


def _ratio_text(ours: float, theirs: float) -> str:
    if theirs <= 0:  # The peer's cost is below the noise.
        return "-"
    ratio = ours / theirs
    return f"{ratio:.2f}×" if ratio < 1 else f"{ratio:.1f}×"
