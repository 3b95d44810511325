"""``kvtop flame``: writes a profile as a flamegraph, or in the format of another tool."""

from __future__ import annotations

import argparse
import sys

from kvtop.cli.file_guard import check_conversion
from kvtop.cli.input_limits import with_input_limits
from kvtop.cli.inputs import add_input_arguments, load_input
from kvtop.cli.outputs import add_output_arguments, formats_by_path, write_files
from kvtop.cli.streams import STDOUT
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.model import WriteOptions
from kvtop.formats.svg.write import SvgView
from kvtop.formats.write import OutputFormat, render
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.units import SAMPLES_UNIT, split_unit
from kvtop.util.garbage import rare_collections

_DESCRIPTION = f"""\
Write a profile as an SVG flamegraph, as folded stacks, or for speedscope or pprof.
{INPUT_FORMATS_HELP}

  perf script | kvtop flame > out.svg            replaces stackcollapse-perf.pl | flamegraph.pl
  kvtop flame perf.data -o out.svg -o out.folded
  kvtop flame out.kvtop --start 0:20 --end 0:40 -o out.svg     part of a recording
  kvtop flame perf.data --only 'malloc|free' -o malloc.speedscope.json
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add_output_arguments(parser, "flame", default_file=STDOUT)
    add = parser.add_argument
    add(
        "--split",
        type=Split,
        metavar="BY",
        help=f"root frames: {', '.join(Split)} (default: command; in a recording, the target; "
        "in the SVG of a cluster that kvtop started, role)",
    )
    add("--inverted", action="store_true", help="SVG: draw the root at the top (icicle graph)")
    add("--reverse", action="store_true", help="SVG: merge stacks from the leaf, to show callers")
    add(
        "--all-frames",
        action="store_true",
        help="SVG: show start-up, interpreter and wrapper frames; other formats always have them",
    )


@with_input_limits
@rare_collections()
def run(arguments: argparse.Namespace) -> int:
    """Write the files and return the exit code. Raises UsageError for bad input."""
    formats = formats_by_path("flame", arguments.output or [STDOUT], arguments.format)
    check_conversion(formats, [arguments.file])
    contents = _render(arguments, set(formats.values()))
    write_files({path: contents[formats[path]] for path in formats}, are_named_by_user=True)
    return 0


def _render(arguments: argparse.Namespace, formats: set[OutputFormat]) -> dict[OutputFormat, bytes]:
    profile = load_input(arguments)
    _print_notes(profile, formats)
    view = SvgView(
        inverted=arguments.inverted,
        callers=arguments.reverse,
        all_frames=arguments.all_frames,
    )
    options = WriteOptions(arguments.split, view)
    return {output_format: render(output_format, profile, options) for output_format in formats}


def _print_notes(profile: Profile, formats: set[OutputFormat]) -> None:
    notes = list(profile.notes)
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
