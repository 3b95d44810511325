"""``kvtop report``: writes an HTML or Markdown report of a recording or profile."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import STDOUT, write_output
from kvtop.config.layer_rules import load_rules
from kvtop.config.settings import UsageError
from kvtop.formats.read import STDIN
from kvtop.formats.url import endpoint_name, is_clickhouse_url, is_url
from kvtop.linux.output_files import unused_path
from kvtop.report.blocks import Report
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.source import open_input
from kvtop.util.sanitize import safe_text

_DESCRIPTION = """\
Write a report: a self-contained HTML page, or Markdown for a pull request.
FILE is a recording (kvtop run --record FILE) or, with less detail, any profile that kvtop flame
reads. A clickhouse:// URL reports on the hosts of kvtop watch --push.

  kvtop report out.kvtop                  writes out.html, or out_2.html if that exists
  kvtop report out.kvtop -o out.md
  kvtop report perf.data -o - > perf.html
  kvtop report 'clickhouse://db1/kvtop?service=shop&from=22:00&to=06:00' -o night.html
"""


class _Format(NamedTuple):
    suffixes: tuple[str, ...]
    write: Callable[[Report], str]
    has_flamegraphs: bool


_HTML = _Format((".html", ".htm"), write_html, has_flamegraphs=True)
_MARKDOWN = _Format((".md", ".markdown"), write_markdown, has_flamegraphs=False)
_FORMATS = {"html": _HTML, "markdown": _MARKDOWN}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add = parser.add_argument
    add("file", metavar="FILE", help="the recording, profile or clickhouse:// URL")
    add("-o", "--output", metavar="FILE", help="output file, or - (default: named after the input)")
    add("--format", choices=list(_FORMATS), help="output format (default: from -o, or html)")
    add("--title", help="title of the report")
    add("--layers", type=Path, metavar="FILE", help="layer rules for your code")
    add_limit_argument(parser)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Write the report. Raises UsageError for bad input."""
    report_format = _FORMATS.get(arguments.format) or _format_from_suffix(arguments.output)
    output = arguments.output or _default_output(arguments.file, report_format)
    source = open_input(arguments.file, load_rules(arguments.layers))
    for note in source.notes:
        print(f"kvtop: {note}.", file=sys.stderr)
    report = compose(source, arguments.title or "", report_format.has_flamegraphs)
    content = report_format.write(report).encode()
    if not write_output(output, content, may_replace=bool(arguments.output)):
        return 1
    if output != STDOUT and sys.stderr.isatty():
        print(f"kvtop: wrote {safe_text(output)}.", file=sys.stderr)
    return 0


def _format_from_suffix(output: str | None) -> _Format:
    if output is None or output == STDOUT:
        return _HTML
    for report_format in _FORMATS.values():
        if Path(output).suffix.lower() in report_format.suffixes:
            return report_format
    raise UsageError(f"{output!r} must end in .html or .md, or add --format.")


def _default_output(input_path: str, report_format: _Format) -> str:
    if input_path == STDIN:
        return STDOUT
    if is_clickhouse_url(input_path):
        return str(unused_path(Path("fleet"), report_format.suffixes[0]))
    if is_url(input_path):
        return str(unused_path(Path(endpoint_name(input_path)), report_format.suffixes[0]))
    stem, suffix = input_path.removesuffix(Path(input_path).suffix), report_format.suffixes[0]
    if stem + suffix == input_path:
        raise UsageError("the report would have the same name as the input; use -o FILE.")
    return str(unused_path(Path(stem), suffix))
