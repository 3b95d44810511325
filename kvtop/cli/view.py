"""``kvtop view``: opens a profile as a flamegraph in the terminal."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
from typing import TYPE_CHECKING

from kvtop.cli.flame import add_input_arguments, open_input
from kvtop.cli.input_limits import with_input_limits
from kvtop.cli.shutdown import Shutdown, print_saved_paths
from kvtop.cli.streams import is_dumb_terminal
from kvtop.config.settings import UsageError, add_options, load
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.read import STDIN

if TYPE_CHECKING:
    from kvtop.app.view_app import ViewApp

_UI_OPTIONS = ("theme", "no_mouse")
_DESCRIPTION = f"""\
Open a profile as a flamegraph in the terminal: search, zoom, group, save as SVG.
{INPUT_FORMATS_HELP}

  kvtop view perf.data
  kvtop view out.kvtop --start 0:20 --end 0:40
  kvtop view 'http://localhost:6060/debug/pprof/profile?seconds=10'
  perf script | kvtop view -
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add_options(parser, _UI_OPTIONS)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Load the profile and run the flamegraph UI on it."""
    config = load(argparse.Namespace(**{key: getattr(arguments, key) for key in _UI_OPTIONS}))
    if not sys.stderr.isatty() or is_dumb_terminal():
        raise UsageError("kvtop view needs a terminal; kvtop flame converts without one.")
    profile = open_input(arguments)
    if arguments.file == STDIN:
        _reopen_stdin_as_terminal()
    elif not sys.stdin.isatty():
        raise UsageError("kvtop view needs a terminal on standard input, to read keys.")
    from kvtop.app.view_app import ViewApp  # Report bad input before this slow import.

    # The many stacks and frames live as long as the UI: the garbage collector can skip them.
    gc.freeze()
    return asyncio.run(_show(ViewApp(profile, theme=config.theme), mouse=not config.no_mouse))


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
