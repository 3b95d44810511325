"""``kvtop report``: writes a recording or profile as a report, a flamegraph or another format."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from msgspec.structs import replace

from kvtop.cli.input_limits import with_input_limits
from kvtop.cli.inputs import add_input_arguments, given_filters, load_input
from kvtop.cli.streams import STDOUT, write_output
from kvtop.config.settings import UsageError
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.model import RecordedProfile, WriteOptions
from kvtop.formats.read import STDIN
from kvtop.formats.svg.write import SvgView
from kvtop.formats.url import is_clickhouse_url
from kvtop.formats.write import (
    KNOWN_SUFFIXES,
    OutputFormat,
    format_for_filename,
    preferred_suffix,
    render,
)
from kvtop.linux.output_files import unused_path
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.units import SAMPLES_UNIT, parse_unit, split_unit
from kvtop.report.loader import is_directory, locate
from kvtop.util.sanitize import safe_text

_DESCRIPTION = f"""\
Write a report (a self-contained HTML page, or Markdown), a flamegraph, or another profile format.
{INPUT_FORMATS_HELP}

  kvtop report out.kvtop                         writes out.html, or out_2.html if that exists
  kvtop report out.kvtop -o out.md -o out.svg
  kvtop report out.kvtop --start 0:20 --end 0:40 -o out.svg     part of a recording
  kvtop report out.kvtop --only 'malloc|free' -o malloc.speedscope.json
  kvtop report 'clickhouse://db1/kvtop?service=shop&from=22:00&to=06:00' -o night.html
"""
_DOCUMENTS = frozenset((OutputFormat.HTML, OutputFormat.MARKDOWN))
_FOR_TERMINALS = _DOCUMENTS | {OutputFormat.FOLDED}


def add_arguments(
    parser: argparse.ArgumentParser,
    format_flag: str = "--format",
    default_format: OutputFormat = OutputFormat.HTML,
    default_output: str | None = None,
) -> None:
    """Declare the command's arguments. ``kvtop flame`` has other defaults."""
    parser.description = _DESCRIPTION
    parser.set_defaults(
        format_flag=format_flag, default_format=default_format, default_output=default_output
    )
    add_input_arguments(parser)
    add = parser.add_argument
    add(
        "-o",
        "--output",
        action="append",
        metavar="FILE",
        help=f"output file, ending in {KNOWN_SUFFIXES}, or - for stdout; repeatable "
        f"(default: {default_output or 'named after the input'})",
    )
    add(
        format_flag,
        dest="format",
        type=OutputFormat,
        choices=list(OutputFormat),
        metavar="FORMAT",
        help=f"output format: {', '.join(OutputFormat)} (default: from -o, or {default_format})",
    )
    add(
        "--split",
        type=Split,
        default=Split.COMMAND,
        metavar="BY",
        help=f"root frames: {', '.join(Split)} (default: %(default)s; in a recording, the target)",
    )
    add("--count-name", "--countname", metavar="NAME", help="unit of the weights, such as ms")
    add("--inverted", action="store_true", help="SVG: draw the root at the top (icicle graph)")
    add("--reverse", action="store_true", help="SVG: merge stacks from the leaf, to show callers")
    add("--all-frames", action="store_true", help="SVG: show start-up and interpreter frames")


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Write the files and return the exit code. Raises UsageError for bad input."""
    paths = arguments.output or [arguments.default_output or _named_after_input(arguments)]
    formats = {path: _format_of(path, arguments) for path in paths}
    # Render everything first, so that bad input overwrites nothing.
    contents = _render(arguments, set(formats.values()))
    for path, output_format in formats.items():
        if not write_output(path, contents[output_format], may_replace=bool(arguments.output)):
            return 1
        # A name that kvtop chose is news even to a script.
        if path != STDOUT and (sys.stderr.isatty() or not arguments.output):
            print(f"kvtop: wrote {safe_text(path)}.", file=sys.stderr)
    return 0


def _named_after_input(arguments: argparse.Namespace) -> str:
    name, suffix = arguments.file, preferred_suffix(arguments.format or arguments.default_format)
    if name == STDIN:
        return STDOUT
    if is_clickhouse_url(name):
        stem = "fleet"
    elif is_directory(name):
        stem = Path(locate(name).name).stem
    else:
        stem = name.removesuffix(Path(name).suffix)
    if stem + suffix == name:
        raise UsageError("the report would have the same name as the input; use -o FILE.")
    return str(unused_path(Path(stem), suffix))


def _format_of(path: str, arguments: argparse.Namespace) -> OutputFormat:
    implied = arguments.default_format if path == STDOUT else format_for_filename(path)
    output_format: OutputFormat | None = arguments.format or implied
    if output_format is None:
        raise UsageError(f"{path!r} must end in {KNOWN_SUFFIXES}, or add {arguments.format_flag}.")
    if path == STDOUT and sys.stdout.isatty() and output_format not in _FOR_TERMINALS:
        raise UsageError("refusing to write to a terminal; use -o out.svg, or redirect the output.")
    return output_format


def _render(arguments: argparse.Namespace, formats: set[OutputFormat]) -> dict[OutputFormat, bytes]:
    contents = {}
    documents, profiles = formats & _DOCUMENTS, formats - _DOCUMENTS
    profile, options = _load(arguments, profiles)
    _print_notes(profile, profiles)
    for output_format in profiles:
        contents[output_format] = render(output_format, profile, options)
    for output_format in documents:
        contents[output_format] = _render_document(output_format, profile, arguments)
    return contents


def _render_document(
    output_format: OutputFormat, profile: Profile, arguments: argparse.Namespace
) -> bytes:
    # Importing the diagnosis takes longer than converting most profiles.
    from kvtop.report.compose import compose
    from kvtop.report.html import write_html
    from kvtop.report.markdown import write_markdown
    from kvtop.report.source import report_input

    filters = given_filters(arguments) + (["--count-name"] if arguments.count_name else [])
    if filters and isinstance(profile, RecordedProfile):
        raise UsageError(
            f"the report of a recording covers all of it; remove {filters[0]}, or use -o out.svg."
        )
    is_html = output_format is OutputFormat.HTML
    source = report_input(arguments.file, profile)
    report = compose(source, arguments.title or "", with_flamegraphs=is_html)
    return (write_html(report) if is_html else write_markdown(report)).encode()


def _load(
    arguments: argparse.Namespace, formats: set[OutputFormat]
) -> tuple[Profile, WriteOptions]:
    profile = load_input(arguments, needs_samples=bool(formats))
    if arguments.count_name:
        unit, factor = parse_unit(arguments.count_name)
        profile.meta = replace(profile.meta, unit=unit if factor == 1 else arguments.count_name)
        profile.nanoseconds_by_thread = {}
    view = SvgView(
        inverted=arguments.inverted,
        callers=arguments.reverse,
        show_interpreter=arguments.all_frames,
        show_runtime=arguments.all_frames,
    )
    return profile, WriteOptions(arguments.split, view)


def _print_notes(profile: Profile, formats: set[OutputFormat]) -> None:
    notes = list(profile.notes)
    if not formats and isinstance(profile, RecordedProfile):
        notes = profile.recording.notes  # The others are about --event, which a report lacks.
    if profile.is_difference and OutputFormat.SPEEDSCOPE in formats:
        notes.append(
            "speedscope does not support negative weights, so its file has one profile of the "
            "decreases and one of the increases"
        )
    unit, _ = split_unit(profile.meta.unit)
    if unit != SAMPLES_UNIT and OutputFormat.FOLDED in formats:
        notes.append(f"the folded stacks count {unit}")  # Other tools assume samples.
    for note in notes:
        print(f"kvtop: {note}.", file=sys.stderr)
