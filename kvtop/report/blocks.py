"""The content of a report, independent of its format. Strings are raw: the writers escape them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum
from itertools import compress
from statistics import median

from msgspec import Struct
from msgspec.structs import replace

from kvtop.report.tables.rests import with_rests
from kvtop.util.formatting import listing
from kvtop.util.wrapping import wrap_text
lazy from kvtop.diagnosis.model import Diagnosis, Finding, OutlineRow

_MIN_WIDTH_OF_ROW = 20
_WIDTH_IN_DOCUMENT = 120

Points = tuple[tuple[float, float | None], ...]
"""Pairs of seconds since the start and a value, in time order. None is a gap."""


class Text(Struct, frozen=True):
    """A paragraph. A muted one is a side note, and an empty one is a blank line in plain text."""

    text: str
    muted: bool = False
    is_strong: bool = False


class Headline(Struct, frozen=True):
    """The result in one sentence, without a final period.

    In plain text it is never wrapped, so that scripts can read it as one line.
    """

    text: str


class Item(Struct, frozen=True):
    """An entry of a list. Its label is a rank, a status or a name: ``1.``, ``FAIL``, ``before``."""

    label: str
    text: str
    details: Sequence[str] = ()
    icon: str = ""
    """An emoji that precedes the label in Markdown."""


class Items(Struct, frozen=True):
    """A list."""

    items: Sequence[Item]


class Code(Struct, frozen=True):
    """Preformatted lines."""

    lines: Sequence[str]


class Tree(Struct, frozen=True):
    """A tree that shows where time goes, one row per node."""

    rows: Sequence[OutlineRow]

    def lines(self, width: int = _WIDTH_IN_DOCUMENT) -> list[str]:
        """Return the tree as text lines, wrapping long rows beside the branch characters."""
        lines = []
        for first, later, text in self.prefixed_rows:
            lines += wrap_text(text, max(width, len(later) + _MIN_WIDTH_OF_ROW), first, later)
        return lines

    @property
    def prefixed_rows(self) -> list[tuple[str, str, str]]:
        """For each row, the prefix of its first line, the prefix of further lines, and its text."""
        amounts = max((len(row.amount) for row in self.rows), default=0)
        return [
            (
                f"  {row.amount:>{amounts}}  {row.branch}",
                f"  {'':>{amounts}}  {row.branch.replace('├', '│').replace('└', ' ')}  ",
                row.text,
            )
            for row in self.rows
        ]


class CellStyle(StrEnum):
    """How a column is aligned and styled. The values are CSS classes."""

    TEXT = "text"
    NUMBER = "number"
    CODE = "code"


class Column(Struct, frozen=True):
    """A column of a table."""

    heading: str
    style: CellStyle


def text_columns(*headings: str) -> list[Column]:
    """Return left-aligned columns."""
    return [Column(heading, CellStyle.TEXT) for heading in headings]


def number_columns(*headings: str) -> list[Column]:
    """Return right-aligned columns."""
    return [Column(heading, CellStyle.NUMBER) for heading in headings]


def code_columns(*headings: str) -> list[Column]:
    """Return left-aligned, monospaced columns."""
    return [Column(heading, CellStyle.CODE) for heading in headings]


class Table(Struct, frozen=True):
    """Rows of formatted cells, one for each column."""

    columns: Sequence[Column]
    rows: Sequence[Sequence[str]]
    caption: str = ""

    @property
    def starts_with_numbers(self) -> bool:
        """Whether each row has its numbers first, and the name that they belong to last."""
        is_number = [column.style is CellStyle.NUMBER for column in self.columns]
        return is_number[:1] == [True] and not is_number[-1]

    def without_empty_columns(self) -> Table:
        """Return a copy without the columns that have no text in any row."""
        used = [any(cells) for cells in zip(*self.rows, strict=True)]
        rows = [list(compress(row, used)) for row in self.rows]
        return Table(list(compress(self.columns, used)), rows, self.caption)


class Line(Struct, frozen=True):
    """One series of a chart."""

    name: str
    points: Points

    @property
    def values(self) -> list[float]:
        """The values, without gaps."""
        return [value for _, value in self.points if value is not None]

    @property
    def summary(self) -> tuple[float, float, float] | None:
        """The minimum, median and maximum, or None if there are no values."""
        values = self.values
        return (min(values), median(values), max(values)) if values else None


class Mark(Struct, frozen=True):
    """An event, such as an election, that every chart marks with a letter."""

    time: float
    letter: str
    description: str
    kind: str = ""


class Chart(Struct, frozen=True):
    """A line chart over time, from ``start`` to ``end`` seconds."""

    title: str
    axis_label: str
    format: Callable[[float], str]
    lines: Sequence[Line]
    start: float
    end: float
    marks: Sequence[Mark] = ()
    log_scale: bool = False
    note: str = ""
    has_table: bool = False
    """Whether the chart's section already has a table of the same data, making `summary`
    redundant."""

    @property
    def summary(self) -> Table:
        """A table of each line's minimum, median and maximum, for text formats."""
        rows = [
            (line.name, *map(self.format, summary))
            for line in self.lines
            if (summary := line.summary)
        ]
        return Table(text_columns("") + number_columns("Min", "Median", "Max"), rows)


class EmbeddedSvg(Struct, frozen=True):
    """An interactive flamegraph. ``svg`` is a complete document that is already escaped."""

    title: str
    caption: str
    svg: str


Block = Headline | Text | Items | Code | Tree | Table | Chart | EmbeddedSvg


class Section(Struct, frozen=True):
    """A heading and its content. ``id`` is the HTML anchor."""

    id: str
    title: str
    blocks: Sequence[Block]
    collapsed: bool = True

    @property
    def mark_legend(self) -> dict[str, str]:
        """The meaning of each letter on the section's charts."""
        charts = (block for block in self.blocks if isinstance(block, Chart))
        return {mark.letter: mark.kind for chart in charts for mark in chart.marks}


class Document(Struct, frozen=True):
    """A page without a diagnosis, such as a comparison."""

    title: str
    lead: str
    """The result, in one sentence below the title."""
    open_sections: Sequence[Section]
    footer: str


class Tile(Struct, frozen=True):
    """A key metric, which is shown even while the section of metrics is collapsed."""

    name: str
    value: str
    note: str


class Recommendation(Struct, frozen=True):
    """An action to take, as a sentence, and the numbers of the findings that call for it."""

    action: str
    reason: str
    """Which findings the advice is for, such as "For findings 1 and 3."; empty if there is only one
    finding."""


class Report(Struct, frozen=True):
    """A whole report."""

    title: str
    subtitle: str
    diagnosis: Diagnosis
    tiles: Sequence[Tile]
    sections: Sequence[Section]
    footer: str
    caveats: Sequence[str] = ()
    """One sentence for each problem with the input, such as data that it lacks."""
    hotspot: str = ""
    """A sentence about the function that dominates the CPU time. Empty if no function does, or if
    the diagnosis found a problem.
    """

    @property
    def shown_findings(self) -> list[Finding]:
        """The findings to show, with the rows that make their outlines add up."""
        return [
            replace(finding, outline=with_rests(finding.outline))
            for finding in self.diagnosis.shown
        ]

    @property
    def open_sections(self) -> list[Section]:
        """The expanded sections, which follow the recommendations."""
        return [section for section in self.sections if not section.collapsed]

    @property
    def collapsed_sections(self) -> list[Section]:
        """The collapsed sections, which end the report."""
        return [section for section in self.sections if section.collapsed]

    @property
    def no_findings_text(self) -> str:
        """The sentence that explains why the diagnosis has neither findings nor a summary."""
        return f"{self.diagnosis.pending.removesuffix('.')}."

    @property
    def recommendations(self) -> list[Recommendation]:
        """The recommendations of all findings, most important first and without duplicates."""
        findings = self.diagnosis.findings
        ranks_by_action: dict[str, list[str]] = {}
        for rank, finding in enumerate(findings, 1):
            if advice := finding.recommendation:
                action = f"{advice[0].upper()}{advice[1:]}."
                ranks_by_action.setdefault(action, []).append(str(rank))
        return [
            Recommendation(action, _reason(ranks) if len(findings) > 1 else "")
            for action, ranks in ranks_by_action.items()
        ]

    @property
    def no_recommendations_text(self) -> str:
        """The text to show when there are no recommendations."""
        if self.diagnosis.findings:
            return "No specific fix is known. Start with the first finding above."
        if self.hotspot:
            return f"To save CPU time, start here: {self.hotspot}."
        if self.diagnosis.summary is not None:
            return "None. The diagnosis above says where the time goes."
        return f"None. {self.no_findings_text}"


def _reason(ranks: Sequence[str]) -> str:
    return f"For {'findings' if len(ranks) > 1 else 'finding'} {listing(ranks)}."
