"""The timeline of a build's or script's child commands, for ``--once`` and for reports."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.outline.model import InChildren
from kvtop.diagnosis.wording.command import MAX_COMMAND_LENGTH, commands_text
from kvtop.report.blocks import Block, Table, code_columns, text_columns

_BAR_CELLS = 20


def children_blocks(account: RunAccount) -> Iterator[Block]:
    """Yield a timeline of the child commands, if there are several and they dominate the run."""
    if account.is_mostly_children and len(account.children) > 1:
        children = sorted(account.children, key=lambda child: min(child.spans))
        rows = [[_time_bar(child, account.seconds), _name(child)] for child in children]
        yield Table(code_columns("When it ran") + text_columns(""), rows)


def _is_in_parallel(children: InChildren) -> bool:
    return children.seconds < children.lifetime_seconds / 2


def _name(children: InChildren) -> str:
    name = commands_text(children, MAX_COMMAND_LENGTH)
    return f"{name}, in parallel" if _is_in_parallel(children) else name


def _time_bar(children: InChildren, run_seconds: float) -> str:
    cells_per_second, mark = _BAR_CELLS / run_seconds, "░" if _is_in_parallel(children) else "█"
    marked: set[int] = set()
    for start, end in children.spans:
        marked.update(range(int(start * cells_per_second), ceil(end * cells_per_second)))
    return "".join(mark if cell in marked else "·" for cell in range(_BAR_CELLS))
