"""``kvtop flame``: converts a profile, without a screen."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from math import inf

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import write_output
from kvtop.config.settings import UsageError
from kvtop.config.values import time_offset
from kvtop.events import Role, StackSample
from kvtop.formats.detect import INPUT_FORMATS_HELP, Format
from kvtop.formats.model import ExportData, Profile, ReadOptions, SampleSink, Split
from kvtop.formats.read import STDIN, open_profile
from kvtop.formats.run import recorded_samples
from kvtop.formats.svg.write import SvgView
from kvtop.formats.units import SAMPLES_UNIT, parse_unit, split_unit
from kvtop.formats.write import KNOWN_SUFFIXES, OutputFormat, format_for_filename, render
from kvtop.profile.ring import SampleRing
from kvtop.recording.reader import Recording
from kvtop.util.user_regex import Pattern, PatternError, UserPattern, smart_case_pattern

_DESCRIPTION = f"""\
Convert a profile without opening a screen.
{INPUT_FORMATS_HELP}

  perf script | kvtop flame > out.svg            in place of stackcollapse-perf.pl | flamegraph.pl
  kvtop flame perf.data -o out.svg -o out.folded
  kvtop flame out.kvtop --start 0:20 --end 0:40 -o out.svg     a part of a recording
  kvtop flame out.kvtop -o out.trace.json      its timeline, for ui.perfetto.dev
  kvtop flame out.svg --only 'malloc|free' -o malloc.speedscope.json
"""


def add_input_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", nargs="?", metavar="FILE", help="the profile (standard input)")
    parser.add_argument(
        "--format",
        type=Format,
        metavar="FORMAT",
        help=f"input format: {', '.join(Format)} (by content)",
    )
    parser.add_argument("--event", help="event to show, if several were recorded")
    parser.add_argument(
        "--weight",
        choices=("samples", "period"),
        default="samples",
        help="count samples, or their periods (samples)",
    )
    parser.add_argument(
        "--start",
        type=time_offset,
        default=0.0,
        metavar="TIME",
        help="start of the time range: seconds, M:SS or H:MM:SS (0)",
    )
    parser.add_argument(
        "--end",
        type=time_offset,
        default=inf,
        metavar="TIME",
        help="end of the time range (the end)",
    )
    parser.add_argument("--title", help="title (the file's name)")
    parser.add_argument("--only", type=pattern, metavar="REGEX", help="only stacks that match")
    parser.add_argument("--exclude", type=pattern, metavar="REGEX", help="no stacks that match")
    add_limit_argument(parser)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add = parser.add_argument
    add(
        "-o",
        "--output",
        action="append",
        metavar="FILE",
        help=f"output, repeatable; the name decides: {KNOWN_SUFFIXES} (standard output)",
    )
    add(
        "--to",
        type=OutputFormat,
        metavar="FORMAT",
        help=f"output format: {', '.join(OutputFormat)} (by name, or svg)",
    )
    add(
        "--split",
        type=Split,
        default=Split.COMMAND,
        metavar="BY",
        help=(
            "boxes at the root: command (of a recording: target), process, thread, host, none "
            "(command)"
        ),
    )
    add("--count-name", "--countname", metavar="NAME", help="unit of the weights (samples)")
    add("--inverted", action="store_true", help="SVG: root at the top")
    add("--reverse", action="store_true", help="SVG: start from leaf functions, callers above")
    add("--glue", action="store_true", help="SVG: show start-up and interpreter frames")


def pattern(text: str) -> UserPattern:
    """Compile a regex; it ignores case unless it has capital letters."""
    try:
        return smart_case_pattern(text)
    except PatternError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is no regular expression: {error}") from None


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Convert a profile; return the exit code. UsageError says what is wrong with the input."""
    targets = _targets(arguments)
    traces = [name for name, form in targets if form is OutputFormat.TRACE]
    if traces:
        data = _trace(arguments)
        done = all(write_output(name, data) for name in traces)
        targets = [(name, form) for name, form in targets if form is not OutputFormat.TRACE]
        if not done or not targets:
            return 0 if done else 1
    samples: list[StackSample] = []
    needs_times = any(form is OutputFormat.FIREFOX for _, form in targets)
    profile = open_input(arguments, samples.extend if needs_times else None)
    if needs_times and profile.state is not None:
        samples = recorded_samples(profile, _read_options(arguments))
    _print_notes(profile, [form for _, form in targets])
    view = SvgView(
        inverted=arguments.inverted,
        callers=arguments.reverse,
        show_interpreter=arguments.glue,
        show_runtime=arguments.glue,
    )
    files = _render(targets, profile, samples, arguments.split, view)
    return 0 if all(write_output(name, data) for name, data in files) else 1


def _print_notes(profile: Profile, forms: list[OutputFormat]) -> None:
    for note in profile.notes:
        print(f"kvtop: {note}.", file=sys.stderr)
    if profile.is_difference and OutputFormat.SPEEDSCOPE in forms:
        print(
            "kvtop: speedscope has no weights below 0, so its file is no difference: it holds a "
            "profile of what is less and one of what is more.",
            file=sys.stderr,
        )
    thing, _ = split_unit(profile.meta.unit)
    if thing != SAMPLES_UNIT and OutputFormat.FOLDED in forms:
        # The format has no room for a unit.
        print(f"kvtop: the folded stacks count {thing}.", file=sys.stderr)


def _trace(arguments: argparse.Namespace) -> bytes:
    from kvtop.formats.chrome_trace import write_chrome_trace

    name = arguments.file or STDIN
    if name == STDIN:
        raise UsageError("a trace is made of a recording of kvtop: name its FILE.")
    recording = Recording.open(name)
    return write_chrome_trace(recording, arguments.start, arguments.end).encode()


def _render(
    targets: list[tuple[str, OutputFormat]],
    profile: Profile,
    samples: list[StackSample],
    split: Split,
    view: SvgView,
) -> list[tuple[str, bytes]]:
    content = ExportData(
        profile.groups(split),
        profile.table,
        profile.meta,
        view,
        ring=_ring(profile, samples),
        start=profile.start,
        duration=profile.duration,
        period=profile.period,
    )
    return [(name, render(form, content)) for name, form in targets]


def open_input(arguments: argparse.Namespace, sink: SampleSink | None = None) -> Profile:
    """Open the profile that the options of `add_input_arguments` name. Raises UsageError."""
    name = arguments.file or STDIN
    if name == STDIN and sys.stdin.isatty():
        raise UsageError("name a FILE, or pipe a profile in, such as the text of perf script.")
    if arguments.start >= arguments.end:
        raise UsageError("--start must be before --end.")
    profile = open_profile(name, _read_options(arguments), sink)
    if arguments.title:
        profile.meta = replace(profile.meta, title=arguments.title)
    if getattr(arguments, "count_name", None):
        unit, factor = parse_unit(arguments.count_name)
        profile.meta = replace(profile.meta, unit=unit if factor == 1 else arguments.count_name)
    _narrow(profile, arguments.only, arguments.exclude)
    return profile


def _read_options(arguments: argparse.Namespace) -> ReadOptions:
    by_period = arguments.weight == "period"
    return ReadOptions(arguments.format, arguments.event, by_period, arguments.start, arguments.end)


def _targets(arguments: argparse.Namespace) -> list[tuple[str, OutputFormat]]:
    names: list[str] = arguments.output or [STDIN]
    if STDIN in names and sys.stdout.isatty() and arguments.to is not OutputFormat.FOLDED:
        raise UsageError("name a file to write, as in -o out.svg, or redirect standard output.")
    targets = []
    for name in names:
        form = arguments.to or (OutputFormat.SVG if name == STDIN else format_for_filename(name))
        if form is None:
            raise UsageError(
                f"{name!r} does not say what to write: end it in {KNOWN_SUFFIXES}, or add --to."
            )
        targets.append((name, form))
    return targets


def _narrow(profile: Profile, only: Pattern | None, exclude: Pattern | None) -> None:
    """Keep only the stacks that are wanted. A stack matches if one of its frames does."""
    table = profile.table
    for regex, wanted in ((only, True), (exclude, False)):
        if regex is None:
            continue
        stacks = {stack for counts in profile.counts_by_thread.values() for stack in counts}
        frames = {frame for stack in stacks for frame in table.frames(stack)}
        found = {frame for frame in frames if regex.search(table.frame(frame).symbol)}
        matching = {s for s in stacks if not found.isdisjoint(table.frames(s))}
        kept = matching if wanted else stacks - matching
        if not kept:
            option = "--only" if wanted else "--exclude"
            raise UsageError(f"{option} {regex.pattern!r} leaves no stack: loosen it.")
        profile.counts_by_thread = {
            thread: left
            for thread, counts in profile.counts_by_thread.items()
            if (left := {stack: n for stack, n in counts.items() if stack in kept})
        }


def _ring(profile: Profile, samples: list[StackSample]) -> SampleRing | None:
    """The shown samples with their times; None where the file has no times."""
    if not samples:
        return None
    ring = SampleRing(profile.table, inf, len(samples))
    names = profile.process_names
    shown = {stack for counts in profile.counts_by_thread.values() for stack in counts}
    for sample in samples:
        if sample.event == profile.meta.event and sample.stack in shown:
            ring.append(sample, f"{names[sample.pid]} ({sample.pid})", Role.OTHER)
    return ring
