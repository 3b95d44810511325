"""``kvtop report``: a recording, or a profile, as a report."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import write_output
from kvtop.config.layer_rules import load_rules
from kvtop.config.settings import UsageError
from kvtop.linux.output_files import unused_path
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.report.source import open_material
from kvtop.util.sanitize import safe_text

_DESCRIPTION = """\
Write a report: one HTML page that needs nothing else, or Markdown for a pull request.
FILE is a recording (kvtop run --record FILE), or any profile that kvtop flame reads, of which
there is less to tell.

  kvtop report out.kvtop                  writes out.html, or out_2.html if that exists
  kvtop report out.kvtop -o out.md
  kvtop report perf.data -o - > perf.html
"""
FORMATS = ("html", "markdown")
_ENDS = {".html": "html", ".htm": "html", ".md": "markdown", ".markdown": "markdown"}
_STDOUT = "-"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    add = parser.add_argument
    add("file", metavar="FILE", help="the recording or profile")
    add("-o", "--output", metavar="FILE", help="output, - for standard output (named after FILE)")
    add("--format", choices=FORMATS, help="output format (by name, or html)")
    add("--title", help="title of the report")
    add("--layers", type=Path, metavar="FILE", help="layer rules for your code")
    add_limit_argument(parser)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    output, form = _target(arguments)
    material = open_material(arguments.file, load_rules(arguments.layers))
    for note in material.notes:
        print(f"kvtop: {note}.", file=sys.stderr)
    html = form == "html"
    report = compose(material, arguments.title or "", flames=html)
    text = write_html(report) if html else write_markdown(report)
    if not write_output(output, text.encode(), may_replace=arguments.output is not None):
        return 1
    if output != _STDOUT and sys.stderr.isatty():
        print(f"kvtop: wrote {safe_text(output)}.", file=sys.stderr)
    return 0


def _target(arguments: argparse.Namespace) -> tuple[str, str]:
    output, form = arguments.output, arguments.format
    if output is None:
        form = form or "html"
        if arguments.file == _STDOUT:
            return _STDOUT, form
        stem = arguments.file.removesuffix(Path(arguments.file).suffix)
        suffix = ".html" if form == "html" else ".md"
        if stem + suffix == arguments.file:
            raise UsageError("name the report with -o FILE: its name would be that of the input.")
        return str(unused_path(Path(stem), suffix)), form
    form = form or ("html" if output == _STDOUT else _ENDS.get(Path(output).suffix.lower()))
    if form is None:
        raise UsageError(f"{output!r} must end in .html or .md, or add --format.")
    return output, form
