"""Writes a report as GitHub-flavoured Markdown, for a pull request or an issue.

Outside a code span, GitHub turns text into links, mentions, emoji and formulas, even if it is
escaped. So every name goes into a code span. In a sentence, a name is one that the report's tables
or findings list, or any word that is not plain English or a number.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from html import escape

from kvtop.diagnosis.model import OutlineRow
from kvtop.report.blocks import (
    Block,
    CellStyle,
    Chart,
    Code,
    Column,
    EmbeddedSvg,
    Headline,
    Item,
    Items,
    Report,
    Section,
    Table,
    Text,
    Tree,
    number_columns,
    text_columns,
)
from kvtop.report.sections.findings import finding_blocks
from kvtop.util.sanitize import safe_text

_MAX_CELL_LENGTH = 300
_MAX_PARAGRAPH_LENGTH = 1000
_MAX_CODE_LINE_LENGTH = 3000
_SPECIAL = re.compile(r"([\\`*_\[\]<>|#~&@!$])")
"""Matches the characters to escape between code spans."""
_HEADINGS_OF_NAMES = (
    *("Node", "From", "To", "Process", "Service", "Container", "Host"),
    *("Location", "Object", "Value"),
)
"""The text columns whose cells are names."""
_WORD = re.compile(r"(?:\(?(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) (?=/))?\S++")
_QUOTATION = re.compile(r"""(?<![^\s(])(["'])(.+?)\1(?![^\s).,;:])""")
"""Matches a quoted query, command or message, in group 2."""
_PLAIN_WORD = re.compile(
    r"(?:[A-Z]?[a-zµ]++|[A-Z]++s?)(?>[-'/](?:[A-Z]?[a-z]++|[A-Z]++s?))*+"
    r"|[~<>≥≤±+−-]?+\d[\d,.:-]*+(?:%|×|e-?\d+|[a-zµ]{1,2})?|p\d[\d.]*+|[kKMGT]i?B(?:/s)?|Hz|N\+1|[^\w:@#$`]{0,3}"
)
_BRACKETS = {"(": ")", "[": "]"}


def write_markdown(report: Report) -> str:
    """Return the Markdown document. It has no flamegraphs, and tables instead of charts."""
    return "\n\n".join(filter(None, _paragraphs(report))) + "\n"


def write_markdown_blocks(blocks: Iterable[Block]) -> str:
    """Render blocks as a Markdown fragment, such as a comment on a pull request."""
    blocks = list(blocks)
    names = set(_names_in(blocks))
    return "\n\n".join(part for block in blocks for part in _block(block, names) if part) + "\n"


def _paragraphs(report: Report) -> Iterator[str]:
    names = _names_of(report)
    yield f"# {_text(report.title, names)}"
    yield _text(report.subtitle, names)

    yield "## Diagnosis"
    for block in finding_blocks(report.shown_findings, with_advice=False):
        yield from _block(block, names)
    if not report.diagnosis.shown:
        yield _text(report.no_findings_text)
    for caveat in report.caveats:
        yield f"*{_text(caveat)}*"

    yield "## Recommendations"
    advice = [
        f"{number}. **{_text(advice.action, names)}** {_text(advice.reason)}".rstrip()
        for number, advice in enumerate(report.recommendations, 1)
    ]
    yield "\n".join(advice) or _text(report.no_recommendations_text, names)

    for section in report.open_sections:
        yield from _section(section, names)

    yield "## Details"
    columns = text_columns("Metric") + number_columns("Value") + text_columns("")
    yield _table(Table(columns, [(tile.name, tile.value, tile.note) for tile in report.tiles]), ())
    for section in report.collapsed_sections:
        # Their sentences are kvtop's own, in which "time" does not mean a function of that name.
        yield from _section(section, ())
    yield f"*{_text(report.footer)}*"


def _names_of(report: Report) -> set[str]:
    names = {name for section in report.sections for name in _names_in(section.blocks)}
    for finding in report.diagnosis.shown:
        names.update(_functions_in(finding.outline), [finding.route or ""])
        if finding.function is not None:
            names.add(finding.function.frame.symbol)
    return names


def _names_in(blocks: Iterable[Block]) -> Iterator[str]:
    for block in blocks:
        if isinstance(block, Tree):
            yield from _functions_in(block.rows)
        elif isinstance(block, Table):
            for index, column in enumerate(block.columns):
                if _holds_names(column):
                    yield from (row[index].strip() for row in block.rows)


def _functions_in(rows: Iterable[OutlineRow]) -> Iterator[str]:
    return (row.function.frame.symbol for row in rows if row.function is not None)


def _holds_names(column: Column) -> bool:
    is_text = column.style is CellStyle.TEXT
    return column.style is CellStyle.CODE or (is_text and column.heading in _HEADINGS_OF_NAMES)


def _section(section: Section, names: Collection[str]) -> Iterator[str]:
    if section.collapsed:
        yield f"<details><summary>{escape(safe_text(section.title))}</summary>"
    else:
        yield f"## {_text(section.title)}"
    for block in section.blocks:
        yield from _block(block, names)
    if section.collapsed:
        yield "</details>"


def _block(block: Block, names: Collection[str]) -> Iterator[str]:
    match block:
        case Headline():
            yield f"### {_text(block.text, names)}"
        case Items():
            yield "\n".join(line for item in block.items for line in _item(item, names))
        case Text():
            emphasis = "**" if block.is_strong else "*" if block.muted else ""
            yield f"{emphasis}{_text(block.text, () if block.muted else names)}{emphasis}"
        case Code():
            yield _fenced(block.lines, "sh")
        case Tree():
            yield _fenced(block.lines(), "text") if block.rows else ""
        case Table():
            if block.caption and block.rows:
                yield f"**{_text(block.caption)}**"
            yield _table(block, names)
        case Chart(has_table=False):
            yield f"**{_text(block.title)}** ({_text(block.axis_label)})"
            yield _table(block.summary, names)
        case Chart() | EmbeddedSvg():
            return


def _fenced(lines: Iterable[str], language: str) -> str:
    code = "\n".join(safe_text(line, _MAX_CODE_LINE_LENGTH) for line in lines)
    fence = _fence(code, min_length=3)
    return f"{fence}{language}\n{code}\n{fence}"


def _item(item: Item, names: Collection[str]) -> Iterator[str]:
    label = f"{item.icon} {_text(item.label)}".lstrip()
    yield f"- **{label}** {_text(item.text, names)}"
    for detail in item.details:
        yield f"  - {_text(detail, names)}"


def _table(table: Table, names: Collection[str]) -> str:
    if not table.rows:
        return ""
    rows = [
        [_text(column.heading, in_table=True) for column in table.columns],
        ["---:" if column.style is CellStyle.NUMBER else ":---" for column in table.columns],
    ]
    for row in table.rows:
        cells = zip(row, table.columns, strict=True)
        rows.append([_cell(cell, column, names) for cell, column in cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _cell(raw: str, column: Column, names: Collection[str]) -> str:
    if _holds_names(column):
        return _code_span(safe_text(raw, _MAX_CELL_LENGTH), in_table=True)
    return _text(raw, names if column.style is CellStyle.TEXT else (), in_table=True)


def _text(raw: str, names: Collection[str] = (), in_table: bool = False) -> str:
    """Return a sentence with its names in code spans, and the rest escaped."""
    text = safe_text(raw, _MAX_CELL_LENGTH if in_table else _MAX_PARAGRAPH_LENGTH)
    spans: list[tuple[int, int]] = []
    for start, end in sorted((*_listed_names(text, names), *_unusual_words(text))):
        if spans and start <= spans[-1][1]:
            spans[-1] = spans[-1][0], max(end, spans[-1][1])
        else:
            spans.append((start, end))
    parts: list[str] = []
    position = 0
    for start, end in spans:
        parts += _SPECIAL.sub(r"\\\1", text[position:start]), _code_span(text[start:end], in_table)
        position = end
    return "".join(parts) + _SPECIAL.sub(r"\\\1", text[position:])


def _listed_names(text: str, names: Collection[str]) -> Iterator[tuple[int, int]]:
    for name in names:
        if name in text and any(map(str.isalpha, name)):
            whole_words = rf"(?<![\w/-]){re.escape(name)}(?![\w/-])"
            yield from (match.span() for match in re.finditer(whole_words, text))


def _unusual_words(text: str) -> Iterator[tuple[int, int]]:
    yield from (quotation.span(2) for quotation in _QUOTATION.finditer(text))
    for match in _WORD.finditer(text):
        word = match[0].lstrip("([\"'")
        start = match.end() - len(word)
        word = _without_final_punctuation(word)
        if not _PLAIN_WORD.fullmatch(word):
            yield start, start + len(word)


def _without_final_punctuation(word: str) -> str:
    """Strip the sentence's punctuation, but keep the word's own brackets, as in ``nginx(42)``."""
    word = word.rstrip(".,;:?").removesuffix("'s").rstrip("\"'")
    for opening, closing in _BRACKETS.items():
        if word.count(closing) > word.count(opening):
            word = word.removesuffix(closing)
    return word


def _code_span(raw: str, in_table: bool = False) -> str:
    code = safe_text(raw, _MAX_PARAGRAPH_LENGTH)
    if not code.strip():
        return ""
    if in_table:
        # Pipes must be escaped even in code. Renderers disagree about a backslash before that.
        code = code.replace("\\|", "\\ |").replace("|", "\\|")
    fence = _fence(code, min_length=1)
    padding = " " if code.startswith("`") or code.endswith(("`", "\\")) else ""
    return f"{fence}{padding}{code}{padding}{fence}"


def _fence(code: str, min_length: int) -> str:
    longest = max(map(len, re.findall("`+", code)), default=0)
    return "`" * max(min_length, longest + 1)
