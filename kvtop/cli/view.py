"""``kvtop view``: shows a profile as a flamegraph in the terminal, or replays a recording."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from kvtop.cli.input_limits import with_input_limits
from kvtop.cli.inputs import (
    add_input_arguments,
    given_filters,
    load_input,
)
from kvtop.cli.loading import loading
from kvtop.cli.shutdown import Shutdown, print_saved_paths
from kvtop.cli.streams import is_dumb_terminal
from kvtop.config.settings import Config, UsageError, add_options, load
from kvtop.config.values import time_of_day
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.model import RecordedProfile
from kvtop.formats.read import STDIN
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.loader import locate, open_recording

if TYPE_CHECKING:
    from kvtop.app.view_app import ViewApp

_UI_OPTIONS = ("theme", "no_mouse", "refresh", "window", "output_dir")
_DESCRIPTION = f"""\
Open a profile as a flamegraph in the terminal: search, zoom, group, save as SVG.
With --replay, play a recording in the dashboard.
{INPUT_FORMATS_HELP}

  kvtop view perf.data
  kvtop view out.kvtop --start 0:20 --end 0:40
  kvtop view out.kvtop --replay
  kvtop view /var/lib/kvtop --at 03:12           a directory of kvtop watch
  curl -fsS 'http://localhost:6060/debug/pprof/profile?seconds=10' | kvtop view -
  perf script | kvtop view -
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add = parser.add_argument_group("replay").add_argument
    add("--replay", action="store_true", help="play a recording in the dashboard, from --start")
    add("--at", type=time_of_day, metavar="TIME", help="replay from this time of day: 03:12")
    add("--to-end", action="store_true", help="show the whole run, unless a time is given")
    add_options(parser, _UI_OPTIONS)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Open the input and run the UI on it."""
    config = load(argparse.Namespace(**{key: getattr(arguments, key) for key in _UI_OPTIONS}))
    if arguments.replay or arguments.at or arguments.to_end:
        return _replay(arguments, config)
    return _show_flamegraph(arguments, config)


def _replay(arguments: argparse.Namespace, config: Config) -> int:
    if filters := [flag for flag in given_filters(arguments) if flag != "--start"]:
        raise UsageError(f"{filters[0]} does not apply to a replay; remove it.")
    location = locate(arguments.file, arguments.at)
    recording = open_recording(location, "a replay")
    if not (sys.stdin.isatty() and sys.stderr.isatty()) or is_dumb_terminal():
        raise UsageError("a replay needs a terminal; use kvtop report without one.")
    # Bad input is reported before these slow imports.
    from kvtop.app.replay_app import ReplayApp
    from kvtop.cli.start import show
    from kvtop.session.replay import ReplaySession

    config = replace(config, no_stress=True, record=None)
    start = inf if arguments.to_end and not arguments.start else arguments.start
    session = ReplaySession(config, recording, start, location.at, location.following)

    async def prepare() -> None:
        with loading(recording):
            await session.start()
            if session.whole_run is not None:  # Later, the screen would be blank meanwhile.
                session.diagnosis(WHOLE_RUN.limited_to(session.whole_run))

    return asyncio.run(show(session, prepare(), ReplayApp))


def _show_flamegraph(arguments: argparse.Namespace, config: Config) -> int:
    if not sys.stderr.isatty() or is_dumb_terminal():
        raise UsageError("kvtop view needs a terminal; kvtop report writes files without one.")
    can_replay = arguments.file != STDIN and not given_filters(arguments)
    profile = load_input(arguments, needs_samples=not can_replay)
    if isinstance(profile, RecordedProfile) and not profile.total:
        return _replay(arguments, config)  # It has no flamegraph, but may have requests and waits.
    if arguments.file == STDIN:
        _reopen_stdin_as_terminal()
    elif not sys.stdin.isatty():
        raise UsageError("kvtop view needs a terminal on standard input, to read keys.")
    from kvtop.app.view_app import ViewApp  # Report bad input before this slow import.

    # The many stacks and frames live as long as the UI: the garbage collector can skip them.
    gc.freeze()
    app = ViewApp(profile, config.output_dir, theme=config.theme)
    return asyncio.run(_show(app, mouse=not config.no_mouse))


async def _show(app: ViewApp, mouse: bool) -> int:
    shutdown = Shutdown()
    try:
        return await shutdown.run_app(app, mouse)
    finally:
        shutdown.ignore_signals()
        print_saved_paths(app.saved_paths)


def _reopen_stdin_as_terminal() -> None:
    """Read keys from the terminal: standard input is the pipe that the profile came through."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError as error:
        raise UsageError(
            "cannot open a terminal to read keys from; pass a FILE instead of -."
        ) from error
    os.dup2(terminal, 0)
    os.close(terminal)
