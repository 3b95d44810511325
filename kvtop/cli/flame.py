"""``kvtop flame``: converts a profile to SVG and other formats."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from math import inf
from typing import NamedTuple

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import STDOUT, write_output
from kvtop.config.settings import UsageError
from kvtop.config.values import InvalidValue, time_offset
from kvtop.events import Role, StackSample
from kvtop.formats.detect import INPUT_FORMATS_HELP, Format
from kvtop.formats.model import ReadOptions, RecordedProfile, SampleSink, WriteOptions
from kvtop.formats.read import STDIN, open_profile
from kvtop.formats.run import recorded_samples
from kvtop.formats.svg.write import SvgView
from kvtop.formats.url import is_clickhouse_url, is_url
from kvtop.formats.write import KNOWN_SUFFIXES, OutputFormat, format_for_filename, render
from kvtop.profile.model import Profile, Split
from kvtop.profile.ring import SampleRing
from kvtop.profile.units import SAMPLES_UNIT, parse_unit, split_unit
from kvtop.recording.reader import Recording
from kvtop.util.user_regex import Pattern, PatternError, UserPattern, smart_case_pattern

_DESCRIPTION = f"""\
Convert a profile to a flamegraph or another format.
{INPUT_FORMATS_HELP}

  perf script | kvtop flame > out.svg            replaces stackcollapse-perf.pl | flamegraph.pl
  kvtop flame perf.data -o out.svg -o out.folded
  kvtop flame out.kvtop --start 0:20 --end 0:40 -o out.svg     part of a recording
  kvtop flame out.kvtop -o out.trace.json        a timeline for ui.perfetto.dev
  kvtop flame out.svg --only 'malloc|free' -o malloc.speedscope.json
"""


class _Output(NamedTuple):
    path: str
    format: OutputFormat


def add_input_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments that `open_input` reads. ``kvtop view`` shares them."""
    add = parser.add_argument
    add("file", nargs="?", default=STDIN, metavar="FILE", help="the profile (default: stdin)")
    add(
        "--format",
        type=Format,
        metavar="FORMAT",
        help=f"input format: {', '.join(Format)} (default: detected)",
    )
    add("--event", help="event to show, if several were recorded")
    add(
        "--weight",
        choices=("samples", "period"),
        default="samples",
        help="count samples, or sum their periods (default: %(default)s)",
    )
    add(
        "--start",
        type=time_offset,
        default=0.0,
        metavar="TIME",
        help="start of the time range: seconds, M:SS or H:MM:SS",
    )
    add("--end", type=time_offset, default=inf, metavar="TIME", help="end of the time range")
    add("--title", help="title (default: the file name)")
    add("--only", type=_pattern, metavar="REGEX", help="keep only stacks with a matching frame")
    add("--exclude", type=_pattern, metavar="REGEX", help="drop stacks with a matching frame")
    add_limit_argument(parser)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add = parser.add_argument
    add(
        "-o",
        "--output",
        action="append",
        metavar="FILE",
        help=f"output file, ending in {KNOWN_SUFFIXES}; repeatable (default: stdout)",
    )
    add(
        "--to",
        type=OutputFormat,
        metavar="FORMAT",
        help=f"output format: {', '.join(OutputFormat)} (default: from the suffix, or svg)",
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
    """Convert a profile and return the exit code. Raises UsageError for bad input."""
    if arguments.split is Split.HOST and is_clickhouse_url(arguments.file):
        raise UsageError(
            "--split host does not apply to ClickHouse, which merges the hosts; select one with "
            "&host=NAME in the URL. kvtop report lists the busiest."
        )
    outputs = _outputs(arguments)
    traces = [output for output in outputs if output.format is OutputFormat.TRACE]
    profiles = [output for output in outputs if output.format is not OutputFormat.TRACE]

    # Render everything first, so that bad input overwrites nothing.
    files = []
    if traces:
        timeline = _render_trace(arguments)
        files += [(output.path, timeline) for output in traces]
    if profiles:
        profile, options = _export_data(arguments, {output.format for output in profiles})
        files += [(output.path, render(output.format, profile, options)) for output in profiles]
    return 0 if all(write_output(path, content) for path, content in files) else 1


def open_input(arguments: argparse.Namespace, sink: SampleSink | None = None) -> Profile:
    """Open and filter the profile, as `add_input_arguments` specifies. Raises UsageError."""
    if arguments.file == STDIN and sys.stdin.isatty():
        raise UsageError(
            "no input; pass a FILE, or pipe in a profile such as perf script's output."
        )
    if arguments.start >= arguments.end:
        raise UsageError("--start must be before --end.")
    profile = _read_profile(arguments.file, _read_options(arguments), sink)
    if arguments.title:
        profile.meta = replace(profile.meta, title=arguments.title)
    if arguments.only is not None:
        matching = _matching_stacks(profile, arguments.only)
        profile = _keep_stacks(profile, matching, f"--only {arguments.only.pattern!r}")
    if arguments.exclude is not None:
        others = profile.stacks - _matching_stacks(profile, arguments.exclude)
        profile = _keep_stacks(profile, others, f"--exclude {arguments.exclude.pattern!r}")
    return profile


def _read_profile(name: str, options: ReadOptions, sink: SampleSink | None) -> Profile:
    if not is_clickhouse_url(name):
        return open_profile(name, options, sink)
    from kvtop.fleet.clickhouse.read import open_fleet  # slower to import than most files to read

    return open_fleet(name, options).profile()


def _pattern(text: str) -> UserPattern:
    try:
        return smart_case_pattern(text)
    except PatternError as error:
        raise InvalidValue(f"{text!r} is not a valid regular expression: {error}") from None


def _read_options(arguments: argparse.Namespace) -> ReadOptions:
    by_period = arguments.weight == "period"
    return ReadOptions(arguments.format, arguments.event, by_period, arguments.start, arguments.end)


def _outputs(arguments: argparse.Namespace) -> list[_Output]:
    paths: list[str] = arguments.output or [STDOUT]
    writes_to_terminal = STDOUT in paths and sys.stdout.isatty()
    if writes_to_terminal and arguments.to is not OutputFormat.FOLDED:
        raise UsageError("refusing to write to a terminal; use -o out.svg, or redirect the output.")
    outputs = []
    for path in paths:
        default_format = OutputFormat.SVG if path == STDOUT else format_for_filename(path)
        output_format = arguments.to or default_format
        if output_format is None:
            raise UsageError(f"{path!r} must end in {KNOWN_SUFFIXES}, or add --to.")
        outputs.append(_Output(path, output_format))
    return outputs


def _render_trace(arguments: argparse.Namespace) -> bytes:
    from kvtop.formats.chrome_trace import write_chrome_trace  # slow to import, and rarely used

    if arguments.file == STDIN or is_url(arguments.file):
        raise UsageError("a trace needs a kvtop recording; pass its FILE.")
    recording = Recording.open(arguments.file)
    return write_chrome_trace(recording, arguments.start, arguments.end).encode()


def _export_data(
    arguments: argparse.Namespace, formats: set[OutputFormat]
) -> tuple[Profile, WriteOptions]:
    samples: list[StackSample] = []
    needs_timestamps = OutputFormat.FIREFOX in formats
    profile = open_input(arguments, samples.extend if needs_timestamps else None)
    if needs_timestamps and isinstance(profile, RecordedProfile):
        samples = recorded_samples(profile, _read_options(arguments))
    if arguments.count_name:
        unit, factor = parse_unit(arguments.count_name)
        profile.meta = replace(profile.meta, unit=unit if factor == 1 else arguments.count_name)
        profile.nanoseconds_by_thread = {}
    _print_notes(profile, formats)
    view = SvgView(
        inverted=arguments.inverted,
        callers=arguments.reverse,
        show_interpreter=arguments.all_frames,
        show_runtime=arguments.all_frames,
    )
    return profile, WriteOptions(arguments.split, view, _timed_samples(profile, samples))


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


def _matching_stacks(profile: Profile, pattern: Pattern) -> set[int]:
    table, stacks = profile.table, profile.stacks
    frames = {frame for stack in stacks for frame in table.frames(stack)}
    matching = {frame for frame in frames if pattern.search(table.frame(frame).symbol)}
    return {stack for stack in stacks if not matching.isdisjoint(table.frames(stack))}


def _keep_stacks(profile: Profile, kept: set[int], option: str) -> Profile:
    if not kept:
        raise UsageError(f"{option} leaves no stacks; change the pattern.")
    return profile.with_only(kept)


def _timed_samples(profile: Profile, samples: list[StackSample]) -> SampleRing | None:
    """Return the samples that passed the filters, or None if the input has no timestamps."""
    if not samples:
        return None
    ring = SampleRing(profile.table, inf, len(samples))
    names, kept = profile.process_names, profile.stacks
    for sample in samples:
        if sample.event == profile.meta.event and sample.stack in kept:
            ring.append(sample, f"{names[sample.pid]} ({sample.pid})", Role.OTHER)
    return ring
