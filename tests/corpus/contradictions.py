"""Finds statements in a written report that cannot all be true."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from kvtop.model.profile.model import Split
from kvtop.report.blocks import Report, Table, Text
from kvtop.report.inputs import ReportInput

UNITS = {"%": 0.01, "ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1, "min": 60}
ORDERED_COLUMNS = [
    ("Mean", "Max"),
    ("Mean CPU", "Peak CPU"),
    ("p50", "Max"),
    ("p50", "p99"),
    ("p99", "Max"),
    ("Self", "Total"),
    ("Max", "Total"),
]
"""Pairs of columns in which the first never exceeds the second."""
ROUNDING = 0.08
"""By what fraction a sum of figures with two digits can miss their total."""


def value_of(cell: str) -> float | None:
    match = re.fullmatch(r"([\d,.]+) ?(\S+)", cell)
    return float(match[1].replace(",", "")) * UNITS[match[2]] if match else None


def misordered_rows(table: Table) -> Iterator[str]:
    for row in table.rows:
        cells = dict(zip((column.heading for column in table.columns), row, strict=True))
        pairs = ([value_of(cells.get(name, "")) for name in names] for names in ORDERED_COLUMNS)
        if any(low is not None and high is not None and low > high for low, high in pairs):
            yield " | ".join(row)


def unbalanced_rows(rows: Sequence[tuple[int, float, str]]) -> Iterator[str]:
    """Yield each (depth, amount, text) of a tree whose children do not add up to it."""
    for index, (depth, amount, text) in enumerate(rows):
        children = []
        for later_depth, later_amount, _ in rows[index + 1 :]:
            if later_depth <= depth:
                break
            if later_depth == depth + 1:
                children.append(later_amount)
        is_divided = any(child is not None for child in children)  # None is an unknown amount.
        if is_divided and abs(sum(children) - amount) > ROUNDING * amount:
            yield f"{text}: {amount} is not the sum of {children}"


def contradictions(source: ReportInput, report: Report) -> Iterator[str]:
    blocks = [block for section in report.sections for block in section.blocks]
    tables = [block for block in blocks if isinstance(block, Table)]
    text = " ".join(block.text for block in blocks if isinstance(block, Text))
    breakdowns = [table for table in tables if table.caption.startswith("Time per request")]
    for table in tables:
        yield from misordered_rows(table)
    for finding in report.shown_findings:
        yield from unbalanced_rows([(row.depth, row.share, row.text) for row in finding.outline])
    for table in breakdowns:
        for column in (0, 1):
            yield from unbalanced_rows(
                [
                    (len(re.match("([│·├└] )*", row[2])[0]) // 2, value_of(row[column]), row[2])
                    for row in table.rows
                ]
            )
    slowest = re.search(
        r"The slowest request (?:that was examined )?(?:took|has waited) (.*?s)\b", text
    )
    for table in breakdowns if slowest else ():
        if value_of(table.rows[-1][1]) > value_of(slowest[1]):
            yield f"{table.caption}: the tail's mean is above {slowest[1]}"
    if "timed by the clients" in text and "traced in the kernel" in text:
        yield "requests were measured in two ways"
    if "no problem" in report.no_recommendations_text:
        yield "the recommendations deny the diagnosis"
    yield from (name for name in source.profile.groups(Split.COMMAND) if name.startswith(":"))
