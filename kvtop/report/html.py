"""A report as one HTML page: styles, scripts and pictures inside, nothing fetched.

The page's Content-Security-Policy names the hash of each style and script in it, so that nothing
else can run or load, whatever a name in the profile looks like. Each flamegraph is a document of
its own (``srcdoc``, under the same policy): their ids and keys do not meet.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterator
from functools import cache, singledispatch
from hashlib import sha256
from html import escape
from importlib.resources import files

from kvtop.diagnosis.model import Diagnosis
from kvtop.report.blocks import (
    Chart,
    Code,
    Flame,
    Report,
    Section,
    Table,
    Text,
    no_finding_text,
    no_recommendation_text,
    recommendations,
)
from kvtop.report.plots import NARROW_PIXELS, WIDE_PIXELS, chart_svg, figures
from kvtop.util.sanitize import safe_text

_MAX_LENGTH_OF_CELL = 600
_FRAME_STYLE = (
    "body{margin:0;overflow-x:hidden}svg{display:block}"
    "@media print{svg{max-width:100%;height:auto}}"
)
_MARKS = "E election · K kill · P pause · C continued · R restart · X exit · G gap · N note"
_INLINE = re.compile(r"<(style|script)>(.*?)</\1>", re.DOTALL)
_HEIGHT = re.compile(r'<svg [^>]*?\bheight="(\d+)"')


def write_html(report: Report) -> str:
    body = "".join(_body(report))
    style, script = _resource("report.css"), _resource("report.js")
    blocks = [block for part in report.sections for block in part.blocks]
    frames = [block.svg for block in blocks if isinstance(block, Flame)]
    hashes = _hashes(
        [("style", style), ("script", script), ("style", _FRAME_STYLE)]
        + [inline for svg in frames for inline in _inline(svg)]
    )
    policy = (
        f"default-src 'none'; style-src {hashes['style']}; script-src {hashes['script']}; "
        "base-uri 'none'; form-action 'none'"
    )
    return (
        "<!doctype html>\n"
        '<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        '<meta name="referrer" content="no-referrer">\n'
        f"<title>{_text(report.title)} · kvtop report</title>\n"
        f"<style>{style}</style>\n</head>\n<body>\n{body}"
        f"<script>{script}</script>\n</body>\n</html>\n"
    )


def _inline(svg: str) -> list[tuple[str, str]]:
    """Kind and text of every style and script of a flamegraph, as a browser reads them."""
    return [
        (kind, text.removeprefix("<![CDATA[").removesuffix("]]>"))
        for kind, text in _INLINE.findall(svg)
    ]


def _hashes(inline: list[tuple[str, str]]) -> dict[str, str]:
    """The sources of a policy by kind: each text's SHA-256 once."""
    sources_by_kind: dict[str, dict[str, None]] = {"style": {}, "script": {}}
    for kind, text in inline:
        digest = b64encode(sha256(text.encode()).digest()).decode()
        sources_by_kind[kind][f"'sha256-{digest}'"] = None
    return {kind: " ".join(sources) for kind, sources in sources_by_kind.items()}


def _body(report: Report) -> Iterator[str]:
    yield f"<header>\n<h1>{_text(report.title)}</h1>\n"
    yield f'<p class="quiet">{_text(report.subtitle)}</p>\n'
    yield "</header>\n<main>\n"
    yield from _findings(report.diagnosis)
    yield '<dl class="tiles">'
    for tile in report.tiles:
        yield (
            f"<div><dt>{_text(tile.name)}</dt><dd>{_text(tile.value)}</dd>"
            f'<dd class="quiet">{_text(tile.note)}</dd></div>'
        )
    yield "</dl>\n"
    yield "".join(f'<p class="quiet">{_text(text)}</p>\n' for text in report.left_out)
    for part in report.sections:
        yield from _section(part)
    yield from _recommendations(report.diagnosis)
    yield f"</main>\n<footer><p>{_text(report.made)}</p></footer>\n"


def _findings(diagnosis: Diagnosis) -> Iterator[str]:
    yield '<section id="findings">\n<h2>Why it is slow</h2>\n<ol>'
    for finding in diagnosis.findings:
        lines = filter(None, (finding.headline, finding.detail))
        yield f"<li>{''.join(f'<p>{_text(line)}</p>' for line in lines)}</li>"
    yield "</ol>\n"
    if not diagnosis.findings:
        yield f"<p>{_text(no_finding_text(diagnosis))}</p>\n"
    yield "</section>\n"


def _recommendations(diagnosis: Diagnosis) -> Iterator[str]:
    yield '<section id="recommendations">\n<h2>Recommendations</h2>\n<ol>'
    items = recommendations(diagnosis)
    for item in items:
        reasons = _text("; ".join(item.reasons))
        yield f"<li><p>{_text(item.action)}</p><p>Addresses: {reasons}.</p></li>"
    yield "</ol>\n"
    if not items:
        yield f"<p>{_text(no_recommendation_text(diagnosis))}</p>\n"
    yield "</section>\n"


def _section(part: Section) -> Iterator[str]:
    title = f"<h2>{_text(part.title)}</h2>"
    if part.closed:
        yield f'<details id="{part.id}">\n<summary>{title}</summary>\n'
    else:
        yield f'<section id="{part.id}">\n{title}\n'
    for block in part.blocks:
        yield _block(block)
        yield "\n"
    if any(isinstance(block, Chart) and block.marks for block in part.blocks):
        yield f'<p class="quiet">Marks on the charts: {_MARKS}.</p>\n'
    yield "</details>\n" if part.closed else "</section>\n"


def _text(raw: str, limit: int = _MAX_LENGTH_OF_CELL) -> str:
    """Return printable, escaped text."""
    return escape(safe_text(raw, limit))


@singledispatch
def _block(block: object) -> str:
    raise TypeError(f"no way to write a {type(block).__name__}")


@_block.register
def _(block: Text) -> str:
    kind = ' class="quiet"' if block.quiet else ""
    return f"<p{kind}>{_text(block.text)}</p>"


@_block.register
def _(block: Code) -> str:
    lines = "\n".join(_text(line, 4 * _MAX_LENGTH_OF_CELL) for line in block.lines)
    return f"<pre><code>{lines}</code></pre>"


@_block.register
def _(block: Table) -> str:
    caption = f"<caption>{_text(block.caption)}</caption>" if block.caption else ""
    heads = zip(block.head, block.align, strict=True)
    head = "".join(f'<th scope="col" class="{align}">{_text(text)}</th>' for text, align in heads)
    rows = []
    for row in block.rows:
        cells = []
        for text, align in zip(row, block.align, strict=True):
            shown = _text(text)
            shown = f"<code>{shown}</code>" if align == "c" and shown else shown  # c is code
            cells.append(f'<td class="{align}">{shown}</td>')
        rows.append(f"<tr>{''.join(cells)}</tr>")
    if not rows:
        return f'<p class="quiet">{_text(block.caption)}.</p>'
    body = "".join(rows)
    table = f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
    return f'<div class="wide" tabindex="0">{table}</div>'


@_block.register
def _(block: Chart) -> str:
    legend = []
    for number, line in enumerate(block.lines):
        values = figures(line)
        summary = ""
        if values is not None:
            low, middle, high = (_text(block.show(value)) for value in values)
            summary = f" <span>{low} to {high}, median {middle}</span>"
        legend.append(
            f'<li><svg width="18" height="10" aria-hidden="true"><line class="line c{number}" '
            f'x1="0" x2="18" y1="5" y2="5"/></svg><b>{_text(line.name, 60)}</b>{summary}</li>'
        )
    note = f'<p class="quiet">{_text(block.note)}</p>' if block.note else ""
    return (
        f'<figure class="chart"><figcaption>{_text(block.title)} '
        f"<span>{_text(block.quantity)}</span></figcaption>"
        f'<div class="on-wide">{chart_svg(block, WIDE_PIXELS)}</div>'
        f'<div class="on-narrow">{chart_svg(block, NARROW_PIXELS)}</div>'
        f'<ul class="legend">{"".join(legend)}</ul>{note}</figure>'
    )


@_block.register
def _(block: Flame) -> str:
    svg = block.svg.partition("?>")[2].lstrip()
    page = (
        '<!doctype html><html lang="en"><meta charset="utf-8">'
        '<meta name="color-scheme" content="light dark">'
        f"<style>{_FRAME_STYLE}</style><body>{svg}</body></html>"
    )
    # Between single quotes, because JSON's double ones would grow to six characters each.
    srcdoc = page.replace("&", "&amp;").replace("'", "&#39;")
    match = _HEIGHT.search(svg)
    height = match[1] if match else "600"
    return (
        f'<figure class="flame"><figcaption>{_text(block.title)}</figcaption>'
        f"<p>{_text(block.text)}</p>"
        f'<iframe title="{_text(block.title)}" height="{height}" srcdoc=\'{srcdoc}\'>'
        "</iframe></figure>"
    )


@cache
def _resource(name: str) -> str:
    return files("kvtop.report").joinpath(name).read_text("utf-8")
