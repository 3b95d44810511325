"""``kvtop diff``: compares two runs, and fails where a condition does."""

from __future__ import annotations

import argparse
import sys
from enum import StrEnum
from pathlib import Path

from kvtop import __version__
from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import write_output
from kvtop.compare.comparison import Comparison, compare
from kvtop.compare.data import write_json
from kvtop.compare.functions import Basis
from kvtop.compare.gate import ConditionError, parse_condition
from kvtop.compare.inputs import open_pair
from kvtop.compare.model import Choice
from kvtop.compare.text import condition_text, write_markdown, write_text
from kvtop.config.settings import UsageError
from kvtop.config.values import integer, number
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.read import STDIN
from kvtop.formats.svg.diff import DiffMeta, write_svg_diff
from kvtop.formats.svg.write import SvgMeta
from kvtop.util.sanitize import safe_text

ROWS = 15
_DESCRIPTION = f"""\
Compare two runs: throughput, latency, counters, and which functions gained or lost.
{INPUT_FORMATS_HELP}
Several files a side, A1,A2,A3 and B1,B2,B3, are repeated runs; their variance is used.

  kvtop diff before.kvtop after.kvtop
  kvtop diff before.kvtop after.kvtop --fail-on 'cpu/op>5%' --fail-on 'p99>10%'
  kvtop diff before.data after.data --fail-on 'self:build|render>2pp'
  kvtop diff before.kvtop after.kvtop -o diff.svg       red: more than before, blue: less
  kvtop diff before.kvtop after.kvtop --format markdown > comment.md

A condition is FIGURE>N% or FIGURE<-N%; FIGURE is one of the table (ops/s, p99, cpu/op), or
self:REGEX or total:REGEX for functions, which take pp (points of share) as well. A change
past N never passes. Exit codes: 0 within all limits, 1 significantly past a limit, 2 past a
limit but possibly noise (kvtop says how much longer to record), or bad usage.
"""


class Form(StrEnum):
    TEXT = "text"
    JSON = "json"
    MARKDOWN = "markdown"
    SVG = "svg"


_SUFFIXES = {".json": Form.JSON, ".md": Form.MARKDOWN, ".svg": Form.SVG, ".txt": Form.TEXT}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    add = parser.add_argument
    add("before", metavar="FILE", help="before: one file, or several with commas")
    add("after", metavar="FILE", help="after: the same")
    add(
        "--format", type=Form, choices=list(Form), help="output format (by the name of -o, or text)"
    )
    add("-o", "--output", metavar="FILE", help="output (standard output)")
    add(
        "--fail-on",
        action="append",
        default=[],
        metavar="CONDITION",
        help="exit with 1 if this is significant: 'cpu/op>5%%'; repeatable",
    )
    add(
        "--confidence",
        type=_confidence,
        default=0.99,
        metavar="PERCENT",
        help="confidence level (99)",
    )
    add(
        "--by",
        type=Basis,
        choices=list(Basis),
        help="compare functions per operation, per second or by share (operation, or share)",
    )
    add(
        "--skip",
        type=number(0, 1e9),
        default=0.0,
        metavar="SECONDS",
        help="skip the start of each run",
    )
    add(
        "--target",
        action="append",
        default=[],
        metavar="GLOB",
        help="only processes with this label, such as node*; repeatable",
    )
    add("--event", help="event to compare, if several were sampled")
    add(
        "--everything",
        action="store_true",
        help="functions of libraries, C, the kernel and the interpreter too",
    )
    add(
        "--rows",
        type=integer(1, 1_000_000),
        metavar="N",
        help=f"functions per table ({ROWS}; JSON: all)",
    )
    add_limit_argument(parser)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Compare two profiles; return the exit code. UsageError says what is wrong with the input."""
    form = _form(arguments)
    before, after = arguments.before.split(","), arguments.after.split(",")
    if not all((*before, *after)):
        raise UsageError("a file's name is empty: write A1,A2 without a comma at the end.")
    if any(len(set(side)) < len(side) for side in (before, after)):
        raise UsageError("a file is named twice on one side: each run counts once.")
    if [*before, *after].count(STDIN) > 1:
        raise UsageError("only one of the files can be standard input.")
    try:
        conditions = [parse_condition(text) for text in arguments.fail_on]
        choice = Choice(
            tuple(arguments.target), arguments.skip, arguments.event, arguments.everything
        )
        pair = open_pair(before, after, choice)
        comparison = compare(pair, conditions, arguments.confidence, arguments.by)
        text = _written(form, comparison, arguments.rows)
    except ConditionError as error:
        raise UsageError(f"--fail-on {error}.") from error
    if (arguments.output or STDIN) == STDIN:
        sys.stdout.write(text)
    elif not write_output(arguments.output, text.encode()):
        return 2  # 1 would say that a condition fails.
    return _exit_code(comparison)


def _exit_code(comparison: Comparison) -> int:
    """Return 1 if a condition fails, 2 if one is inconclusive, and otherwise 0."""
    if comparison.fails:
        return 1
    for verdict in comparison.verdicts:
        if verdict.is_inconclusive:
            condition = safe_text(verdict.condition.text)
            print(
                f"kvtop: '{condition}' is inconclusive: {condition_text(verdict)}.", file=sys.stderr
            )
    return 2 if comparison.is_inconclusive else 0


def _written(form: Form, comparison: Comparison, rows: int | None) -> str:
    match form:
        case Form.TEXT:
            return write_text(comparison, rows or ROWS)
        case Form.MARKDOWN:
            return write_markdown(comparison, rows or ROWS)
        case Form.JSON:
            return write_json(comparison, rows)
        case Form.SVG:
            return write_picture(comparison)


def _form(arguments: argparse.Namespace) -> Form:
    if arguments.format is not None:
        return Form(arguments.format)
    name: str = arguments.output or STDIN
    if name == STDIN:
        return Form.TEXT
    suffix = Path(name).suffix.lower()
    if suffix not in _SUFFIXES:
        raise UsageError(f"{name!r} must end in {', '.join(_SUFFIXES)}, or add --format.")
    return _SUFFIXES[suffix]


def _confidence(text: str) -> float:
    value = float(text.rstrip("% "))
    if not 50 <= value < 100:
        raise argparse.ArgumentTypeError("it must be from 50 to less than 100 percent")
    return value / 100


def write_picture(comparison: Comparison) -> str:
    """The difference as a page; its colours allow for the noise of counting only."""
    pair = comparison.pair
    before, after = pair.whole(pair.before), pair.whole(pair.after)
    if not before or not after:
        raise UsageError("one of the sides has no samples, so there is no flamegraph.")
    names = tuple(", ".join(run.name for run in side) for side in pair.sides)
    old, new = pair.before[0], pair.after[0]
    meta = SvgMeta(
        title=" → ".join(names),
        host=new.host,
        kernel=new.kernel,
        event=new.event if old.event == new.event else f"{old.event} → {new.event}",
        version=__version__,
        unit=new.unit,
    )
    seconds = (sum(r.seconds for r in pair.before), sum(r.seconds for r in pair.after))
    diff = DiffMeta(names[0], names[1], seconds, sampling=pair.sampling or 1.0)
    return write_svg_diff({"": before}, {"": after}, pair.table, meta, diff)
