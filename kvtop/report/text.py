"""Writes blocks as plain text, for a terminal or a log.

Rich's tables would cut a long symbol at its end, which is the part that names the function.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from kvtop.model.profile.labels import shorten
from kvtop.model.profile.request_labels import is_request, shorten_request
from kvtop.report.blocks import (
    Block,
    CellStyle,
    Chart,
    Code,
    EmbeddedSvg,
    Headline,
    Items,
    Table,
    Text,
    Tree,
)
from kvtop.util.sanitize import safe_text
from kvtop.util.wrapping import wrap_text

MAX_WIDTH = 100
"""Maximum width of the output, in columns. Longer lines are hard to read. Files and pipes always
get this width."""
_MIN_WIDTH = 40
_MIN_COLUMN_WIDTH = 12
"""Names in tables are not cut below this many characters, because they would become unreadable. The
table overflows instead.
"""
_MAX_WORD_LENGTH = 30
"""In a table cell, words with more characters than this may be split to make room for other
columns. Shorter words, such as a typical ``file:line``, are split only as a last resort.
"""
_GAP = "  "
_BEFORE_REMARK = re.compile(r"^[^(\[]*")


def stdout_width() -> int:
    """Return the width for text on standard output."""
    columns = os.get_terminal_size(sys.stdout.fileno()).columns if sys.stdout.isatty() else 0
    return min(max(columns, _MIN_WIDTH), MAX_WIDTH) if columns else MAX_WIDTH


def print_blocks(*blocks: Block) -> None:
    """Write blocks to standard output."""
    sys.stdout.write(write_text(blocks, stdout_width()))


def write_text(blocks: Iterable[Block], width: int = MAX_WIDTH) -> str:
    """Render blocks as text that fits ``width``, with blank lines around tables and code."""
    lines: list[str] = []
    was_set_apart = False
    for block in blocks:
        if block_lines := list(_lines(block, width)):
            is_set_apart = isinstance(block, Table | Chart | Code | Tree)
            if lines and block_lines[0] and (is_set_apart or was_set_apart):
                lines.append("")
            lines += block_lines
            was_set_apart = is_set_apart
    return "".join(f"{line.rstrip()}\n" for line in lines)


def _lines(block: Block, width: int) -> Iterator[str]:
    match block:
        case Headline():
            yield f"{safe_text(block.text)}."
        case Text():
            yield from _wrap(block.text, width)
        case Items():
            yield from _items(block, width)
        case Code():
            for line in block.lines:
                yield from _wrap(line, width)
        case Tree():
            yield from block.lines(width)
        case Table():
            yield from _table(block, width)
        case Chart():
            yield from _wrap(f"{block.title} ({block.axis_label})", width)
            yield from _table(block.summary, width)
        case EmbeddedSvg():
            return


def _wrap(raw: str, width: int, first: str = "", rest: str = _GAP) -> list[str]:
    text = safe_text(raw)
    if len(first) + len(text) <= width:
        return [first + text]
    return wrap_text(text, width, first, rest)


def _items(block: Items, width: int) -> Iterator[str]:
    labels = [safe_text(item.label, width // 2) for item in block.items]
    labels = [label + (" " if label.endswith(".") else _GAP) for label in labels]
    indent = " " * max(map(len, labels), default=0)
    for label, item in zip(labels, block.items, strict=True):
        yield from _wrap(item.text, width, label.ljust(len(indent)), indent)
        for detail in item.details:
            yield from _wrap(detail, width, indent, indent)


def _table(table: Table, width: int) -> Iterator[str]:
    if not table.rows:
        return
    if table.caption:
        yield from _wrap(_heading(table.caption), width)
    rows = [[safe_text(cell) for cell in row] for row in table.rows]
    if any(column.heading for column in table.columns):
        rows.insert(0, [_heading(column.heading) for column in table.columns])
    styles = [column.style for column in table.columns]
    widths = _column_widths(rows, styles, width)
    for row in rows:
        for parts in zip_longest(
            *map(_cell_lines, row, styles, widths, strict=False), fillvalue=""
        ):
            yield _GAP.join(filter(None, map(str.ljust, parts, widths, strict=False)))


def _heading(raw: str) -> str:
    """Uppercase a heading up to its first bracket, to preserve units: SELF TIME (µs/op)."""
    return _BEFORE_REMARK.sub(lambda match: match[0].upper(), safe_text(raw))


def _column_widths(
    rows: Sequence[Sequence[str]], styles: Sequence[CellStyle], width: int
) -> list[int]:
    columns = list(zip(*rows, strict=True))
    widths = [max(map(len, cells)) for cells in columns]
    available = width - len(_GAP) * (len(widths) - widths.count(0) - 1)
    for longest_word in _MAX_WORD_LENGTH, _MIN_COLUMN_WIDTH:
        minimums = [
            _min_width(cells, style, longest_word)
            for cells, style in zip(columns, styles, strict=True)
        ]
        while sum(widths) > available:
            flexible = [index for index, minimum in enumerate(minimums) if widths[index] > minimum]
            if not flexible:
                break
            widths[max(flexible, key=widths.__getitem__)] -= 1
    return widths


def _min_width(cells: Sequence[str], style: CellStyle, longest_word: int) -> int:
    match style:
        case CellStyle.NUMBER:
            return max(map(len, cells))
        case CellStyle.CODE:
            return _MIN_COLUMN_WIDTH
        case CellStyle.TEXT:
            return min(max(map(len, " ".join(cells).split()), default=1), longest_word)


def _cell_lines(cell: str, style: CellStyle, width: int) -> list[str]:
    match style:
        case CellStyle.NUMBER:
            return [cell.rjust(width)]
        case CellStyle.CODE:
            return [(shorten_request if is_request(cell) else shorten)(cell, width)]
        case CellStyle.TEXT:
            return _wrap(cell, width, rest="")
