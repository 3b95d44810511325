"""A report as Markdown (GitHub's): tables, lists and closed details, for a pull request."""

from __future__ import annotations

import re
from collections.abc import Iterator
from html import escape

from kvtop.report.blocks import (
    Block,
    Chart,
    Code,
    Report,
    Table,
    Text,
    no_finding_text,
    no_recommendation_text,
    recommendations,
)
from kvtop.report.plots import figures
from kvtop.util.sanitize import safe_text

_MAX_LENGTH = 300
_SPECIAL = re.compile(r"([\\`*_\[\]<>|#~&!])")


def write_markdown(report: Report) -> str:
    return "\n".join(_lines(report)).rstrip() + "\n"


def _lines(report: Report) -> Iterator[str]:
    yield from (f"# {text(report.title)}", "", f"{text(report.subtitle)}", "")
    yield from ("## Why it is slow", "")
    for number, finding in enumerate(report.diagnosis.findings, 1):
        yield f"{number}. **{text(finding.headline)}.** {text(finding.detail)}".rstrip()
    if not report.diagnosis.findings:
        yield text(no_finding_text(report.diagnosis))
    yield ""
    for sentence in report.left_out:
        yield from (f"*{text(sentence)}*", "")
    tiles = [(tile.name, tile.value, tile.note) for tile in report.tiles]
    yield from _table(("Figure", "Value", ""), "lrl", tuple(tiles))
    yield ""
    for part in report.sections:
        if part.closed:
            yield from (f"<details><summary>{escape(safe_text(part.title))}</summary>", "")
        else:
            yield from (f"## {text(part.title)}", "")
        for block in part.blocks:
            lines = list(_block(block))
            if lines:
                yield from (*lines, "")
        if part.closed:
            yield from ("</details>", "")
    yield from _recommendations(report)
    yield f"*{text(report.made)}*"


def _recommendations(report: Report) -> Iterator[str]:
    yield from ("## Recommendations", "")
    items = recommendations(report.diagnosis)
    for number, item in enumerate(items, 1):
        yield f"{number}. **{text(item.action)}** Addresses: {text('; '.join(item.reasons))}."
    if not items:
        yield text(no_recommendation_text(report.diagnosis))
    yield ""


def text(raw: str, limit: int = _MAX_LENGTH) -> str:
    """Printable text in which nothing is markup."""
    return _SPECIAL.sub(r"\\\1", safe_text(raw, limit))


def code(raw: str) -> str:
    """A code span; a bar ends a table's cell even inside one, unless it is escaped."""
    shown = safe_text(raw, _MAX_LENGTH)
    if not shown or "\\|" in shown:
        # Viewers differ in how they read a backslash before an escaped bar.
        return text(raw)
    fence = "`" * (max((len(run) for run in re.findall("`+", shown)), default=0) + 1)
    pad = " " if shown.startswith("`") or shown.endswith("`") else ""
    return f"{fence}{pad}{shown}{pad}{fence}".replace("|", "\\|")


def _table(head: tuple[str, ...], align: str, rows: tuple[tuple[str, ...], ...]) -> Iterator[str]:
    yield f"| {' | '.join(map(text, head))} |"
    yield f"| {' | '.join('---:' if kind == 'r' else ':---' for kind in align)} |"
    for row in rows:
        cells = [
            code(cell) if kind == "c" else text(cell) for cell, kind in zip(row, align, strict=True)
        ]
        yield f"| {' | '.join(cells)} |"


def _block(block: Block) -> Iterator[str]:
    """The lines of a block; a flamegraph has none, as it is drawn in the HTML report only."""
    match block:
        case Text():
            yield f"*{text(block.text, 1000)}*" if block.quiet else text(block.text, 1000)
        case Code():
            lines = [safe_text(line, 10 * _MAX_LENGTH) for line in block.lines]
            longest = max((len(run) for line in lines for run in re.findall("`+", line)), default=0)
            fence = "`" * max(3, longest + 1)
            yield from (f"{fence}sh", *lines, fence)
        case Table():
            if block.caption:
                yield from (f"**{text(block.caption)}**", "")
            if block.rows:
                yield from _table(block.head, block.align, block.rows)
        case Chart():
            rows = []
            for line in block.lines:
                values = figures(line)
                if values is not None:
                    rows.append((line.name, *map(block.show, values)))
            yield from (f"**{text(block.title)}** ({text(block.quantity)})", "")
            yield from _table(("", "Least", "Median", "Most"), "lrrr", tuple(rows))
