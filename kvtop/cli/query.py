"""``kvtop query``: answers one question about a recording, without the UI."""

from __future__ import annotations

import argparse
import asyncio
import sys
from functools import partial
from math import inf

from msgspec.structs import replace

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.loading import loading
from kvtop.config.settings import Config, UsageError
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.loader import locate, open_recording
from kvtop.report.text import print_blocks

_DESCRIPTION = """\
Print the report of --once for a recording, or the details of one function or route.
The word query can be left out if one of these options, or --once, is given.

  kvtop run.kvtop --once                      the diagnosis, the routes and the functions
  kvtop run.kvtop --json                      the same for scripts
  kvtop run.kvtop --route 'GET /orders'       its outline, its table and its slowest requests
  kvtop run.kvtop --function build_csv        its callers, its callees and its lines

A function can be named as the outline does, also with its file: 'build_csv (shop.py:11)'.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add = parser.add_argument
    add("file", metavar="FILE", help="recording, or directory of kvtop watch for its newest one")
    add("--json", action="store_true", help="print the report as one JSON object")
    add("--full", action="store_true", help="add all measurements to the report")
    add("--explain", action="store_true", help="add each rule's measurements and thresholds")
    add_one = parser.add_mutually_exclusive_group().add_argument
    add_one("--function", metavar="NAME", help="print a function's callers, callees and lines")
    add_one("--route", metavar="NAME", help="print a route's table and slowest requests")
    add_limit_argument(parser)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Print the answer. Raises UsageError for a bad file or an unknown name."""
    flags = [name for name in ("json", "full", "explain") if getattr(arguments, name)]
    if flags and (arguments.function, arguments.route) != (None, None):
        raise UsageError(f"--{flags[0]} does not apply to one function or route; remove it.")
    recording = open_recording(locate(arguments.file), "a query")
    asyncio.run(_answer(recording, arguments))
    return 0


async def _answer(recording: Recording, arguments: argparse.Namespace) -> None:
    # Bad input is reported before these slow imports.
    from kvtop.cli.headless.printing import print_report
    from kvtop.report.once.data import make_report, run_outcome
    from kvtop.report.queries.function import function_blocks
    from kvtop.report.queries.route import route_blocks
    from kvtop.session.replay import ReplaySession

    config = Config(once=True, json=arguments.json, full=arguments.full, explain=arguments.explain)
    session = ReplaySession(config, recording, start=inf)
    try:
        with loading(recording):
            await session.start()
            if arguments.function is not None:
                show = partial(print_blocks, *function_blocks(session.state, arguments.function))
            elif arguments.route is not None:
                show = partial(print_blocks, *route_blocks(session.state, arguments.route))
            else:
                report = make_report(session, WHOLE_RUN, await session.final_diagnosis(WHOLE_RUN))
                seconds = session.player.end - session.player.start
                outcome = run_outcome(session.state, seconds, interrupted=False)
                show = partial(print_report, replace(report, outcome=outcome), config)
    finally:
        for note in recording.notes:  # They may also be why a name is unknown.
            print(f"kvtop: {note}.", file=sys.stderr)
    show()
