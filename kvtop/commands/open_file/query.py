"""``kvtop FILE --once``: answers one question about a file, without the UI."""

from __future__ import annotations

import argparse
import asyncio
import sys
from functools import partial

from msgspec.structs import replace

from kvtop.cli.inputs import load_input, reject_filters_of_recording
from kvtop.cli.loader import open_recording
from kvtop.commands.open_file.loading import loading
from kvtop.config.settings import Config
from kvtop.formats.read import OpenInput
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.text import print_blocks
lazy from kvtop.cli.headless.printing import print_report
lazy from kvtop.cli.report_input import report_input
lazy from kvtop.report.compose import compose, summary_blocks
lazy from kvtop.report.once.data import make_report, run_outcome
lazy from kvtop.report.queries.function import function_blocks
lazy from kvtop.report.queries.route import route_blocks
lazy from kvtop.session.recorded import RecordedSession


def print_profile(arguments: argparse.Namespace, opened: OpenInput | None) -> None:
    """Print the diagnosis and tables of a profile, from one host or many. Raises UsageError."""
    profile = load_input(arguments, is_for_report=True, opened=opened)
    reject_filters_of_recording(arguments, profile)
    source = report_input(arguments.file, profile)
    print_blocks(*summary_blocks(compose(source, arguments.title or "", with_flamegraphs=False)))


def print_recording(arguments: argparse.Namespace, purpose: str) -> None:
    """Print a recording's report, or the details of one function or route.

    Raises UsageError for a bad file or name.
    """
    recording = open_recording(arguments.file, purpose)
    asyncio.run(_answer(recording, arguments))


async def _answer(recording: Recording, arguments: argparse.Namespace) -> None:
    config = Config(once=True, json=arguments.json, full=arguments.full, explain=arguments.explain)
    session = RecordedSession(config, recording)
    try:
        with loading(recording):
            await session.start()
            if arguments.function is not None:
                show = partial(print_blocks, *function_blocks(session.state, arguments.function))
            elif arguments.route is not None:
                show = partial(print_blocks, *route_blocks(session.state, arguments.route))
            else:
                report = make_report(session, WHOLE_RUN, await session.final_diagnosis(WHOLE_RUN))
                outcome = run_outcome(session.state, session.recorded_seconds, interrupted=False)
                show = partial(print_report, replace(report, outcome=outcome), config)
    finally:
        for note in recording.notes:  # The notes may also explain why a name is unknown.
            print(f"kvtop: {note}.", file=sys.stderr)
    show()
