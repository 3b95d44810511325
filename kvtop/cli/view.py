"""``kvtop view``: opens a profile as a flamegraph in the terminal."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
from typing import TYPE_CHECKING

from kvtop.cli.ending import Ending, print_saved_paths
from kvtop.cli.flame import add_input_arguments, open_input
from kvtop.cli.input_limits import with_input_limits
from kvtop.config.settings import UsageError, add_options, load
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.read import STDIN

if TYPE_CHECKING:
    from kvtop.app.view_app import ViewApp

SCREEN_OPTIONS = ("theme", "no_mouse")
_DESCRIPTION = f"""\
Open a profile as a flamegraph in the terminal: search, zoom, group, save as SVG.
{INPUT_FORMATS_HELP}

  kvtop view perf.data
  kvtop view out.kvtop --start 0:20 --end 0:40
  perf script | kvtop view -
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    add_input_arguments(parser)
    add_options(parser, SCREEN_OPTIONS)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    name = arguments.file or STDIN
    config = load(argparse.Namespace(**{key: getattr(arguments, key) for key in SCREEN_OPTIONS}))
    if not sys.stderr.isatty() or os.environ.get("TERM", "dumb") == "dumb":
        raise UsageError("kvtop view needs a terminal; kvtop flame converts without one.")
    profile = open_input(arguments)
    if name == STDIN:
        _keys_from_terminal()
    elif not sys.stdin.isatty():
        raise UsageError("kvtop view needs its standard input to be the terminal, for the keys.")
    from kvtop.app.view_app import ViewApp

    # The many stacks and frames live as long as the screen: the garbage collector can skip them.
    gc.freeze()
    return asyncio.run(_show(ViewApp(profile, theme=config.theme), mouse=not config.no_mouse))


async def _show(app: ViewApp, mouse: bool) -> int:
    ending = Ending()
    try:
        return await ending.run(app, mouse)
    finally:
        ending.ignore_signals()
        print_saved_paths(app.saved_paths)


def _keys_from_terminal() -> None:
    """Read keys from the terminal: standard input is the pipe that the profile came through."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError as error:
        raise UsageError("there is no terminal for the keys: give a FILE instead of -.") from error
    os.dup2(terminal, 0)
    os.close(terminal)
