"""``kvtop run``: an alias of ``kvtop --once`` that has no time limit by default."""

from __future__ import annotations

import argparse
from dataclasses import replace
from math import inf

from kvtop.cli import start
from kvtop.cli.global_options import apply_global_options
from kvtop.cli.targets import require_services
from kvtop.config.settings import add_options, load

TAKES_TARGET = True
_UNSUPPORTED_OPTIONS = (
    "theme", "no_mouse", "layers", "output_dir", "batch", "once", "count",
)  # fmt: skip
_DESCRIPTION = """\
The same as kvtop --once, but without a default time limit.
Profile without the UI until --duration is over, the targets exit, or SIGINT or SIGTERM arrives.
Then print a report on standard output: as text, or as one JSON object with --json.
A command keeps its standard streams, so the text goes to standard error. kvtop exits with
the command's status.

  kvtop run --duration 30 --record out.kvtop
  kvtop run --duration 30 --json --attach 4211
  kvtop run --record out.kvtop -- python app.py
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop run [options] [PID | NAME | :PORT | ./PROGRAM ARGS | -- COMMAND ARGS]"
    add_options(parser, without=_UNSUPPORTED_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Run the session. Returns 1 if it or its recording failed."""
    config = replace(load(arguments), once=True)
    apply_global_options(config)
    config = require_services(config, arguments)
    return start.run(replace(config, duration=config.duration or inf))
