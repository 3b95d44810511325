"""Shows a profile as a flamegraph in the terminal, or replays a recording."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
from dataclasses import replace
from math import inf

from kvtop.cli.inputs import load_input
from kvtop.cli.loader import is_directory, locate, open_recording
from kvtop.cli.shutdown import Shutdown, print_saved_paths
from kvtop.cli.streams import is_dumb_terminal
from kvtop.commands.open_file.loading import loading
from kvtop.config.settings import Config, UsageError
from kvtop.formats.read import STDIN, OpenInput
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.util.sanitize import safe_text
lazy from kvtop.app.replay_app import ReplayApp
lazy from kvtop.app.view_app import ViewApp
lazy from kvtop.cli.start import show
lazy from kvtop.session.replay import ReplaySession

_MAX_SECONDS_OF_SHORT_RUN = 60.0
"""A recording up to this length is analyzed before the dashboard opens, which takes about a second.
A longer one first shows its profile and rates."""


def replay(arguments: argparse.Namespace, config: Config) -> int:
    """Play a recording from the ``--start`` or ``--at`` time, or else show the whole run."""
    location = locate(arguments.file, arguments.at)
    recording = open_recording(location.name, "a replay")
    if not (sys.stdin.isatty() and sys.stderr.isatty()) or is_dumb_terminal():
        raise UsageError("a replay needs a terminal; without one, use --once or kvtop report.")
    if is_directory(arguments.file) and not arguments.at:
        print(
            f"kvtop: replaying the newest recording, {safe_text(recording.path.name)}; "
            "--at TIME plays another, and --once reports on all.",
            file=sys.stderr,
        )
    config = replace(config, no_stress=True, record=None)
    start = inf if arguments.start is None else arguments.start
    session = ReplaySession(config, recording, start, location.at, location.following)

    async def prepare() -> None:
        with loading(recording):
            await session.start()
            if session.whole_run is not None:
                session.postpones_analysis = session.recorded_seconds > _MAX_SECONDS_OF_SHORT_RUN
                # Diagnose a short run now, or the UI would start with a blank screen.
                session.diagnosis(WHOLE_RUN.limited_to(session.whole_run))

    return asyncio.run(show(session, prepare(), ReplayApp))


def show_flamegraph(arguments: argparse.Namespace, config: Config, opened: OpenInput | None) -> int:
    """Show the input's filtered stacks as a flamegraph in the terminal."""
    if not sys.stderr.isatty() or is_dumb_terminal():
        raise UsageError("the UI needs a terminal; without one, use --once or kvtop flame.")
    profile = load_input(arguments, opened=opened)
    if arguments.file == STDIN:
        reopen_stdin_as_terminal()
    elif not sys.stdin.isatty():
        raise UsageError("the UI needs a terminal on standard input, to read keys.")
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


def reopen_stdin_as_terminal() -> None:
    """Replace standard input with /dev/tty, so that keys work after reading piped input."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError as error:
        raise UsageError(
            "cannot open a terminal to read keys from; pass a FILE instead of -."
        ) from error
    os.dup2(terminal, 0)
    os.close(terminal)
