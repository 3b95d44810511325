"""Adds the rows that make the trees of a written report add up.

A screen leaves out the small parts of a row for lack of room. A report has the room::

    204 ms  151 calls to postgres
    154 ms  ├ between the calls
     31 ms  ├ waiting for postgres
     19 ms  └ other
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from kvtop.diagnosis.model import OutlineRow
from kvtop.diagnosis.units import percent
from kvtop.util.formatting import duration_text

REST = "other"
MIN_SHARE_OF_REST = 0.02
"""The fraction of a row that its children must leave over for that time to get a row. Less than
this disappears in the rounding."""


def with_rests(rows: Sequence[OutlineRow]) -> tuple[OutlineRow, ...]:
    """Return an outline in which an "other" row makes each row's children add up to it."""
    return tuple(row for subtree in _subtrees(rows) for row in _completed(subtree))


def _subtrees(rows: Sequence[OutlineRow]) -> list[list[OutlineRow]]:
    """Split the rows of some siblings and their descendants into one list for each sibling."""
    subtrees: list[list[OutlineRow]] = []
    for row in rows:
        if row.depth <= rows[0].depth:
            subtrees.append([])
        subtrees[-1].append(row)
    return subtrees


def _completed(subtree: Sequence[OutlineRow]) -> Iterator[OutlineRow]:
    parent, *descendants = subtree
    yield parent
    children = [list(_completed(child)) for child in _subtrees(descendants)]
    if children and (rest := _rest_of(parent, [child[0] for child in children])):
        if children[-1][0].texts == (REST,):
            children.pop()
        column = len(rest.branch) - 2
        children = [[_continued(row, column) for row in child] for child in children] + [[rest]]
    for child in children:
        yield from child


def _rest_of(parent: OutlineRow, children: Sequence[OutlineRow]) -> OutlineRow | None:
    """Return a last child with the time that the others lack, or None if that is negligible."""
    named = [child for child in children if child.texts != (REST,)]
    share = parent.share - sum(child.share for child in named)
    seconds = _minus(parent.seconds, [child.seconds for child in named])
    before = _minus(parent.seconds_before, [child.seconds_before for child in named])
    if not parent.share or share < MIN_SHARE_OF_REST * parent.share:
        return None
    amount = percent(share) if seconds is None else duration_text(seconds)
    if before is not None:
        width_of_after = len(parent.amount.partition(" → ")[2])
        amount = f"{duration_text(before)} → {amount:>{width_of_after}}"
    branch = children[-1].branch[:-2] + "└ "
    return OutlineRow(amount, branch, (REST,), None, share, seconds, before, is_rest=True)


def _minus(whole: float | None, parts: Sequence[float | None]) -> float | None:
    return None if whole is None else max(0.0, whole - sum(part or 0.0 for part in parts))


def _continued(row: OutlineRow, column: int) -> OutlineRow:
    """Return a row whose vertical line at ``column`` leads on to a further sibling."""
    mark = "├" if len(row.branch) == column + 2 else "│"
    return replace(row, branch=row.branch[:column] + mark + row.branch[column + 1 :])
