"""``kvtop schema``: prints the JSON Schema of an output."""

from __future__ import annotations

import argparse
import sys

from kvtop.report.schemas import SCHEMAS

_DESCRIPTION = """\
Print the JSON Schema (draft 2020-12) of kvtop's JSON output. It covers --full too.

  kvtop schema report       for kvtop --json and kvtop --once --json
  kvtop schema diff         for kvtop diff --format json
  kvtop schema dump         for kvtop dump --json
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.add_argument("name", choices=list(SCHEMAS), help="the output to describe")


def run(arguments: argparse.Namespace) -> int:
    """Print the schema."""
    sys.stdout.write(SCHEMAS[arguments.name].text())
    return 0
