"""What a report consists of, whatever it is written as. All texts are raw: writers escape them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvtop.diagnosis.model import Diagnosis

Points = tuple[tuple[float, float | None], ...]
"""(seconds since the report's beginning, figure), in time order; None is a gap."""


@dataclass(frozen=True, slots=True)
class Text:
    text: str
    quiet: bool = False


@dataclass(frozen=True, slots=True)
class Code:
    lines: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Table:
    """Rows of text; ``align`` has a letter per column: l, r, or c for code, on the left."""

    head: tuple[str, ...]
    align: str
    rows: tuple[tuple[str, ...], ...]
    caption: str = ""


@dataclass(frozen=True, slots=True)
class Line:
    name: str
    points: Points


@dataclass(frozen=True, slots=True)
class Mark:
    """A moment that every chart marks, with a letter."""

    time: float
    letter: str
    text: str


@dataclass(frozen=True, slots=True)
class Chart:
    """Lines over time, from ``start`` to ``end`` seconds; ``show`` writes a figure with its unit.

    ``quantity`` says what the axis has; ``log`` gives it a logarithmic scale.
    """

    title: str
    quantity: str
    show: Callable[[float], str]
    lines: tuple[Line, ...]
    start: float
    end: float
    marks: tuple[Mark, ...] = ()
    log: bool = False
    note: str = ""


@dataclass(frozen=True, slots=True)
class Flame:
    title: str
    text: str
    svg: str


Block = Text | Code | Table | Chart | Flame


@dataclass(frozen=True, slots=True)
class Section:
    """A heading and what stands under it; ``id`` is its anchor, letters only."""

    id: str
    title: str
    blocks: tuple[Block, ...]
    closed: bool = True
    """Whether it is folded: a reader opens it."""


@dataclass(frozen=True, slots=True)
class Tile:
    name: str
    value: str
    note: str


@dataclass(frozen=True, slots=True)
class Report:
    title: str
    subtitle: str
    diagnosis: Diagnosis
    tiles: tuple[Tile, ...]
    sections: tuple[Section, ...]
    made: str
    """The last line of the page: the version of kvtop and the file."""
    left_out: tuple[str, ...] = ()
    """One sentence for each part of a report that this file has no data for."""


@dataclass(frozen=True, slots=True)
class Recommendation:
    """An action to take, as a sentence, and the headlines of the findings that call for it."""

    action: str
    reasons: tuple[str, ...]


def recommendations(diagnosis: Diagnosis) -> list[Recommendation]:
    """Return the recommendations of all findings, most important first and without duplicates."""
    reasons: dict[str, list[str]] = {}
    for finding in diagnosis.findings:
        if advice := finding.recommendation:
            reasons.setdefault(f"{advice[0].upper()}{advice[1:]}.", []).append(finding.headline)
    return [Recommendation(action, tuple(headlines)) for action, headlines in reasons.items()]


def no_recommendation_text(diagnosis: Diagnosis) -> str:
    """Explain why a report has no recommendations."""
    if diagnosis.findings:
        return "No specific fix is known. Start with the first finding above."
    if diagnosis.summary is not None:
        return "None: the diagnosis found no problem."
    return f"None. {no_finding_text(diagnosis)}"


def no_finding_text(diagnosis: Diagnosis) -> str:
    """Return where the time goes in a healthy program, or why that is unknown."""
    text = diagnosis.summary.text if diagnosis.summary else diagnosis.pending
    return f"{text.removesuffix('.')}."
