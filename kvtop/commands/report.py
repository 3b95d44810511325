"""``kvtop report``: writes a document about a recording or a profile."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from kvtop.cli.file_guard import check_conversion
from kvtop.cli.input_limits import with_input_limits
from kvtop.cli.inputs import add_input_arguments, load_input, reject_filters_of_recording
from kvtop.cli.loader import is_directory
from kvtop.cli.outputs import add_output_arguments, formats_by_path, write_files
from kvtop.cli.streams import STDOUT
from kvtop.config.settings import UsageError
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.model import RecordedProfile
from kvtop.formats.read import STDIN
from kvtop.formats.url import is_clickhouse_url
from kvtop.formats.write import OutputFormat, preferred_suffix
from kvtop.linux.output_files import unused_path
from kvtop.model.profile.model import Profile
from kvtop.util.garbage import rare_collections
lazy from kvtop.cli.report_input import report_input
lazy from kvtop.report.compose import compose
lazy from kvtop.report.html import write_html
lazy from kvtop.report.markdown import write_markdown

_DESCRIPTION = f"""\
Write a report: a self-contained HTML page, or Markdown.
{INPUT_FORMATS_HELP}

  kvtop report out.kvtop                         writes out.html, or out_2.html if that exists
  kvtop report out.kvtop -o out.md
  kvtop report 'clickhouse://db1/kvtop?service=shop&from=22:00&to=06:00' -o night.html

Filters such as --only are for profiles. The report of a recording covers all of it.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add_output_arguments(parser, "report", default_file="named after the input")


@with_input_limits
@rare_collections()
def run(arguments: argparse.Namespace) -> int:
    """Write the files and return the exit code. Raises UsageError for bad input."""
    paths = arguments.output or [_named_after_input(arguments)]
    formats = formats_by_path("report", paths, arguments.format)
    check_conversion(formats, [arguments.file])
    profile = load_input(arguments, is_for_report=True)
    reject_filters_of_recording(arguments, profile)
    # A recording's other notes are about --event, which its report lacks.
    for note in profile.recording.notes if isinstance(profile, RecordedProfile) else profile.notes:
        print(f"kvtop: {note}.", file=sys.stderr)
    contents = {path: _render(formats[path], profile, arguments) for path in formats}
    write_files(contents, are_named_by_user=bool(arguments.output))
    return 0


def _named_after_input(arguments: argparse.Namespace) -> str:
    name, suffix = arguments.file, preferred_suffix(arguments.format or OutputFormat.HTML)
    if name == STDIN:
        return STDOUT
    if is_clickhouse_url(name):
        stem = "fleet"
    elif is_directory(name):
        stem = Path(name).resolve().name or "watch"
    else:
        stem = name.removesuffix(Path(name).suffix)
    if stem + suffix == name:
        raise UsageError("the report would have the same name as the input; use -o FILE.")
    return str(unused_path(Path(stem), suffix))


def _render(output_format: OutputFormat, profile: Profile, arguments: argparse.Namespace) -> bytes:
    is_html = output_format is OutputFormat.HTML
    source = report_input(arguments.file, profile)
    report = compose(source, arguments.title or "", with_flamegraphs=is_html)
    return (write_html(report) if is_html else write_markdown(report)).encode()
