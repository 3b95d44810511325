"""``kvtop diff``: compares two runs, optionally as a CI gate."""

from __future__ import annotations

import argparse
import os
import re
import sys
from enum import StrEnum
from pathlib import Path

from kvtop.cli.file_guard import check_conversion, file_identity
from kvtop.cli.gate_status import GateStatus
from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import STDOUT, write_output
from kvtop.commands.diff.comparison import Comparison, compare
from kvtop.commands.diff.fail_on import ConditionError, parse_condition
from kvtop.commands.diff.flamegraph import differential_flamegraph
from kvtop.commands.diff.functions import Basis
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.inputs import open_pair, require_fit_for_gate
from kvtop.commands.diff.json_output import write_json
from kvtop.commands.diff.model import Selection
from kvtop.commands.diff.text import comparison_blocks, verdict_text
from kvtop.config.settings import UsageError
from kvtop.config.values import InvalidValue, integer, seconds
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.read import STDIN
from kvtop.formats.url import URL_SCHEME, is_url
from kvtop.model.profile.statistics import DEFAULT_CONFIDENCE
from kvtop.report.markdown import write_markdown_blocks
from kvtop.report.text import MAX_WIDTH, stdout_width, write_text
from kvtop.util.sanitize import safe_text
lazy from kvtop.commands.diff.page import write_page

_DEFAULT_ROWS = 15
_MIN_CONFIDENCE_PERCENT = 50
_DESCRIPTION = f"""\
Compare two runs: failures, run time, latency, throughput, CPU time and functions.
{INPUT_FORMATS_HELP}
Comma-separated files (A1,A2,A3 B1,B2,B3) are repeated runs, whose variance measures the noise.

  kvtop diff before.kvtop after.kvtop
  kvtop diff before.kvtop after.kvtop --fail-on 'time>20%' --fail-on 'total:parse>100ms'
  kvtop diff before.kvtop after.kvtop --fail-on 'cpu/op>5%' --fail-on 'p99>10%'
  kvtop diff before.data after.data --fail-on 'self:build|render>5pp'
  kvtop diff before.kvtop after.kvtop -o diff.html      one page, with tables and a flamegraph
  kvtop diff before.kvtop after.kvtop -o diff.svg       red: more than before, blue: less
  kvtop diff before.kvtop after.kvtop --format markdown > comment.md

A condition is METRIC>N% or METRIC<-N%. METRIC is a row of --full (ops/s, p99, cpu/op), or
self:REGEX or total:REGEX for functions, which also accept pp (percentage points).
Times also accept s and ms: 'time>0.5s' fails if a command takes over 0.5 s longer than before.

Exit codes: 0 if all changes are within their limits; 1 if one is past its limit and significant;
2 if the runs are too noisy to tell (kvtop says how much longer to record), or on bad usage.
"""


class DiffFormat(StrEnum):
    """The values of ``--format``."""

    TEXT = "text"
    JSON = "json"
    MARKDOWN = "markdown"
    HTML = "html"
    SVG = "svg"


_FORMAT_BY_SUFFIX = {
    ".html": DiffFormat.HTML,
    ".json": DiffFormat.JSON,
    ".md": DiffFormat.MARKDOWN,
    ".svg": DiffFormat.SVG,
    ".txt": DiffFormat.TEXT,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add = parser.add_argument
    add("before", metavar="FILE", help="the baseline: one file, or several separated by commas")
    add("after", metavar="FILE", help="the new version, likewise")
    add(
        "--format",
        type=DiffFormat,
        choices=list(DiffFormat),
        help="output format (default: from the suffix of -o, or text)",
    )
    add(
        "--full", action="store_true", help="show all metrics and routes, and in JSON all functions"
    )
    add(
        "-o",
        "--output",
        action="append",
        metavar="FILE",
        help="output file; repeatable (default: stdout)",
    )
    add(
        "--fail-on",
        action="append",
        default=[],
        metavar="CONDITION",
        help="fail if a change is past this limit, such as 'cpu/op>5%%'; repeatable",
    )
    add(
        "--confidence",
        type=_confidence,
        default=DEFAULT_CONFIDENCE,
        metavar="PERCENT",
        help=f"confidence level (default: {100 * DEFAULT_CONFIDENCE:g})",
    )
    add(
        "--by",
        type=Basis,
        choices=list(Basis),
        help="compare time per run, operation or second, or shares (default: the first possible)",
    )
    add(
        "--skip",
        type=seconds(0, 1e9),
        default=0.0,
        metavar="SECONDS",
        help="ignore the start of each run",
    )
    add(
        "--target",
        action="append",
        default=[],
        metavar="GLOB",
        help="include only processes with this label, such as node*; repeatable",
    )
    add("--event", help="event to compare, if several were sampled")
    add(
        "--everything",
        action="store_true",
        help="compare perf's native stacks, with system libraries, the kernel and the "
        "interpreter, instead of Python, Java or JavaScript functions",
    )
    add(
        "--rows",
        type=integer(1, 1_000_000),
        metavar="N",
        help=f"functions per table (default: {_DEFAULT_ROWS}; all with --full)",
    )
    add_limit_argument(parser)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Write the comparison and return the gate's exit code. Raises UsageError for bad input."""
    formats_by_path = {
        path: arguments.format or _format_from_suffix(path) for path in arguments.output or [STDOUT]
    }
    before, after = _split_paths(arguments.before), _split_paths(arguments.after)
    if STDIN in before and STDIN in after:
        raise UsageError("only one of the files can be standard input.")
    check_conversion(formats_by_path, [*before, *after])
    try:
        conditions = [parse_condition(text) for text in arguments.fail_on]
    except ConditionError as error:
        raise UsageError(f"--fail-on {error}.") from error
    per_run = None if arguments.by is None else arguments.by is Basis.RUN
    selection = Selection(
        tuple(arguments.target), arguments.skip, arguments.event, arguments.everything, per_run
    )
    pair = open_pair(before, after, selection)
    if conditions:
        require_fit_for_gate(pair)
    comparison = compare(pair, conditions, arguments.confidence, arguments.by)

    for path, output_format in formats_by_path.items():
        width = stdout_width() if path == STDOUT else MAX_WIDTH
        text = _render(comparison, output_format, arguments.rows, arguments.full, width)
        if path == STDOUT:
            sys.stdout.write(text)
        else:
            write_output(path, text.encode())
    if comparison.status is GateStatus.INCONCLUSIVE:
        _explain_inconclusive(comparison)
    return comparison.status.exit_code


def _explain_inconclusive(comparison: Comparison) -> None:
    """Give the reason for exit code 2 on stderr, because stdout is often redirected."""
    for verdict in comparison.verdicts:
        if verdict.status is GateStatus.INCONCLUSIVE:
            condition = safe_text(verdict.condition.text)
            print(
                f"kvtop: '{condition}' is inconclusive: {verdict_text(verdict)}.", file=sys.stderr
            )


def _split_paths(argument: str) -> list[str]:
    """Split a comma-separated list of inputs.

    URLs may contain commas, so after a URL, only a comma that precedes another URL is a separator.
    """
    if os.path.lexists(argument):
        return [argument]
    paths: list[str] = []
    for part in re.split(f"(?i),(?={URL_SCHEME.pattern})", argument):
        paths += [part] if is_url(part) else part.split(",")
    # A URL may contain a password.
    shown = ",".join("URL" if is_url(path) else path for path in paths)
    if not all(paths):
        raise UsageError(f"{shown!r} contains an empty file name; remove the extra comma.")
    if len({path if is_url(path) else file_identity(path) for path in paths}) < len(paths):
        raise UsageError(f"{shown!r} lists a file twice; each run can only count once.")
    return paths


def _format_from_suffix(output: str) -> DiffFormat:
    if output == STDOUT:
        return DiffFormat.TEXT
    suffix = Path(output).suffix.lower()
    if suffix not in _FORMAT_BY_SUFFIX:
        raise UsageError(f"{output!r} must end in {', '.join(_FORMAT_BY_SUFFIX)}, or add --format.")
    return _FORMAT_BY_SUFFIX[suffix]


def _confidence(text: str) -> float:
    confidence = float(text.rstrip("% ")) / 100
    if not _MIN_CONFIDENCE_PERCENT / 100 <= confidence < 1:
        raise InvalidValue(f"must be at least {_MIN_CONFIDENCE_PERCENT} and less than 100")
    return confidence


def _render(
    comparison: Comparison, output_format: DiffFormat, rows: int | None, is_full: bool, width: int
) -> str:
    blocks = comparison_blocks(comparison, rows or _DEFAULT_ROWS, is_full)
    match output_format:
        case DiffFormat.TEXT:
            return write_text(blocks, width)
        case DiffFormat.MARKDOWN:
            return write_markdown_blocks(blocks)
        case DiffFormat.JSON:
            return write_json(comparison, is_full, rows)
        case DiffFormat.HTML:
            return write_page(comparison, rows or _DEFAULT_ROWS, is_full)
        case DiffFormat.SVG:
            if not all(comparison.pair.whole_stacks):
                raise UsageError("cannot draw a flamegraph: one side has no samples.")
            return differential_flamegraph(comparison, headline(comparison))
