"""``kvtop record``: saves a run to a file, with the command line of ``perf record``."""

from __future__ import annotations

import argparse

from kvtop.cli.targets import DEFAULT_RECORDING
from kvtop.config.settings import (
    DEMO_OPTIONS,
    LIVE_VIEW_OPTIONS,
    RUNNING_CLUSTER_OPTIONS,
    add_options,
)

_DESCRIPTION = f"""\
Record a command until it ends, and print a report. The file is {DEFAULT_RECORDING}, or
that of -o FILE. Without a target, record the whole machine until Ctrl-C.
An earlier {DEFAULT_RECORDING} is renamed, and never deleted.

  kvtop record -F 99 -g ./app
  kvtop record -p 4211 -- sleep 30     a running process, for 30 seconds
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop record [options] [COMMAND [ARG ...]]"
    add_options(
        parser,
        without=(*DEMO_OPTIONS, *LIVE_VIEW_OPTIONS, *RUNNING_CLUSTER_OPTIONS, "once"),
        has_operand=False,
    )
