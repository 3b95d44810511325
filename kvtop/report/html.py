"""Writes a report as one self-contained HTML page.

The page's Content-Security-Policy lists the hash of every style and script in it, so nothing else
can run or load, whatever the names in the profile contain. Each flamegraph is a separate document
(``srcdoc``, under the same policy), which keeps their element IDs and key bindings apart.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable
from hashlib import sha256

from markupsafe import Markup

from kvtop.report.blocks import Document, EmbeddedSvg, Report, Section, Tree
from kvtop.report.charts import chart_svg
from kvtop.report.templating import render, static_file

_INLINE_SOURCE = re.compile(r"<(style|script)>(?:<!\[CDATA\[)?(.*?)(?:\]\]>)?</\1>", re.DOTALL)
_SVG_HEIGHT = re.compile(r'<svg [^>]*?\bheight="(\d+)"')
_DEFAULT_FRAME_HEIGHT = 600


def write_html(report: Report) -> str:
    """Return the HTML page of a report."""
    return _write_page("report.html.j2", report, report.sections)


def write_html_document(document: Document) -> str:
    """Return the HTML page of a document, which looks and is protected like a report."""
    return _write_page("page.html.j2", document, document.open_sections)


def _write_page(template: str, report: Report | Document, sections: Iterable[Section]) -> str:
    style, script = static_file("report.css"), static_file("report.js")
    inline_sources: dict[str, list[str]] = {"style": [style], "script": [script]}
    blocks = (block for section in sections for block in section.blocks)
    for flamegraph in (block for block in blocks if isinstance(block, EmbeddedSvg)):
        for tag, source in _INLINE_SOURCE.findall(_frame_document(flamegraph)):
            inline_sources[tag].append(source)
    page = render(
        template,
        report=report,
        style=style,
        script=script,
        style_hashes=_csp_hashes(inline_sources["style"]),
        script_hashes=_csp_hashes(inline_sources["script"]),
        block_type=lambda block: type(block).__name__,
        tree_of=Tree,
        chart_svg=chart_svg,
        frame_height=_frame_height,
        srcdoc=_srcdoc,
    )
    return str(page)


def _csp_hashes(sources: Iterable[str]) -> list[str]:
    digests = (sha256(source.encode()).digest() for source in sources)
    return list(dict.fromkeys(b64encode(digest).decode() for digest in digests))


def _frame_document(flamegraph: EmbeddedSvg) -> str:
    _xml_declaration, _, svg = flamegraph.svg.partition("?>")
    return str(render("flamegraph.html.j2", svg=Markup(svg.lstrip())))


def _srcdoc(flamegraph: EmbeddedSvg) -> Markup:
    """Escape an iframe's document for a single-quoted attribute.

    Only ampersands and single quotes are special there. Full escaping would turn each of the many
    double quotes in the embedded JSON into five characters.
    """
    return Markup(_frame_document(flamegraph).replace("&", "&amp;").replace("'", "&#39;"))


def _frame_height(flamegraph: EmbeddedSvg) -> int:
    match = _SVG_HEIGHT.search(flamegraph.svg)
    return int(match[1]) if match else _DEFAULT_FRAME_HEIGHT
